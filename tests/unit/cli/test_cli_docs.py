"""The commands and messages that the documentation quotes are real."""

from __future__ import annotations

import ast
import functools
import json
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

from docs.flag_reference import render_flags
from sparkdl.__main__ import main
from sparkdl.cli.commands import COMMANDS
from tests.support.commands import require_success
from tests.support.spark_processes import ROOT, environment


@functools.cache
def extract_messages(source: str) -> str:
    """Return the strings of a module other than docstrings, one per line, with "{}" for each formatted value."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    messages = []
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            messages.append("".join(part.value if isinstance(part, ast.Constant) else "{}" for part in node.values))
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings:
            messages.append(node.value)
    return "\n".join(messages)


@pytest.mark.long
def test_troubleshooting_quotes_only_messages_from_the_package() -> None:
    sources = [path.read_text("utf-8") for path in (ROOT / "sparkdl").rglob("*.py")]

    def is_message(quote: str) -> bool:
        parts = quote.split("...")
        pattern = ".*".join(map(re.escape, parts))
        # Parsing is slow, so the modules that contain the most parts of the quote come first.
        ranked = sorted(sources, key=lambda source: -sum(len(part) for part in parts if part in source))
        return any(re.search(pattern, extract_messages(source)) for source in ranked)

    quotes = re.findall(r"^\| `([^`]+)`", (ROOT / "docs/troubleshooting.md").read_text(), re.MULTILINE)
    assert len(quotes) >= 10
    assert [quote for quote in quotes if not is_message(quote)] == []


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


def list_local_commands(page: str) -> list[list[str]]:
    """List the arguments of a page's `sparkdl` commands and local `spark-submit` jobs."""
    text = (ROOT / page).read_text(encoding="utf-8")
    text = re.sub(r"(?m)^spark-submit --master 'local\[2\]' jobs/(\w+)\.py", r"sparkdl \1", text)
    lines = "".join(re.findall(r"(?s)```bash\n(.*?)```", text)).splitlines()
    return [shlex.split(line)[1:] for line in lines if line.startswith("sparkdl ") and "spark://" not in line]


@pytest.mark.long
@pytest.mark.usefixtures("spark")
@pytest.mark.parametrize(
    ("page", "outputs"),
    [
        ("README.md", ["digits-ring/model/report.html", "registry/delays/versions/000001"]),
        ("docs/distributed.md", ["digits-allreduce/model/report.html", "checkpoints"]),
    ],
)
def test_commands_run_on_the_shared_session(
    page: str, outputs: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "data").symlink_to(ROOT / "data")
    shutil.copytree(ROOT / "conf", tmp_path / "conf")  # outputs are relative to the configuration file
    monkeypatch.chdir(tmp_path)
    tested_without_spark = list_local_commands("docs/quickstart.md")
    for arguments in list_local_commands(page):
        if arguments not in tested_without_spark:
            printed = require_success(*arguments)
            if arguments[0] == "retrain":
                assert "predicts the same label" not in printed
    assert [path for path in outputs if not (tmp_path / "out" / path).exists()] == []
    for path in tmp_path.glob("out/registry/*/nights/*.json"):
        evaluation = json.loads(path.read_text())["evaluation"]
        assert evaluation["score"]["challenger"] < 0.9 * evaluation["baseline"]
        assert evaluation["warnings"] == []


@pytest.fixture(scope="module")
def flag_page() -> str:
    return "\n".join(render_flags())


@pytest.mark.parametrize(
    "command", [*(name for name in COMMANDS if name != "registry"), "predict --registry=x", "registry rollback"]
)
def test_flag_reference_has_the_flags_of_the_help(
    command: str, flag_page: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        main([*command.split(), "--help"])
    in_help = set(re.findall(r"(?m)^  (?:-\w[ A-Z]*, )?(--[\w-]+)", capsys.readouterr().out))
    section = flag_page.partition(f"## `sparkdl {command.removesuffix('=x')}`\n")[2].partition("\n## ")[0]
    in_page = set(re.findall(r"(?m)^\| (?:`-\w[ A-Z]*`, )?`(--[\w-]+)", section))
    shared = set(re.findall(r"--[\w-]+", " ".join(re.findall(r"(?m)^As in .*\): (.*)", section))))
    assert in_page | shared | {"--help", "--verbose"} == in_help
