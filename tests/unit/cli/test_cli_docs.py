"""The commands and messages that the documentation quotes are real."""

from __future__ import annotations

import ast
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

from tests.support.spark_processes import ROOT, environment


@pytest.mark.long
def test_troubleshooting_quotes_only_messages_from_the_package() -> None:
    messages = []
    for path in (ROOT / "sparkdl").rglob("*.py"):
        nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
        docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
        for node in nodes:
            if isinstance(node, ast.JoinedStr):
                messages.append("".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values))
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
                messages.append(node.value)
    quotes = re.findall(r"^\| `([^`]+)`", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    assert len(quotes) >= 10
    text = "\n".join(messages)
    assert [quote for quote in quotes if not re.search(".*".join(map(re.escape, quote.split("..."))), text)] == []


@pytest.mark.long
def test_quickstart_commands_run(tmp_path: Path) -> None:
    """Runs in one process, so that all commands share one JVM."""
    text = (ROOT / "docs/quickstart.md").read_text()
    lines = [f"assert main({shlex.split(line)}) == 0" for line in re.findall(r"^sparkdl (.*)", text, re.MULTILINE)]
    script = "\n".join(["from sparkdl.__main__ import main", *lines, *re.findall(r"(?s)```python\n(.*?)```", text)])
    (tmp_path / "data").symlink_to(ROOT / "data")
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, env=environment(), check=True, timeout=800)
    assert len(pd.read_csv(tmp_path / "out/predictions.csv")) == 2000
    assert (tmp_path / "out/model/report.html").exists()
