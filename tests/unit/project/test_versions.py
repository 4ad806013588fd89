"""Versions of Python and Spark that the package does not run on are told in one line when it is imported."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from sparkdl import versions
from tests.support.spark_processes import ROOT


def imported(code: str, **environment: str) -> str:
    """The last line of what a new process says that runs this code; empty where all is well."""
    command = [sys.executable, "-c", code]
    env = os.environ | {"PYTHONPATH": str(ROOT)} | environment
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=120)
    return (done.stderr.strip().splitlines() or [""])[-1]


@pytest.mark.parametrize(("version", "fit"), [("3.5.1", False), ("4.0.0", True), ("4.9.2", True), ("5.0.0", False)])
def test_another_spark(tmp_path: Path, version: str, fit: bool) -> None:
    (tmp_path / "pyspark").mkdir()
    (tmp_path / "pyspark" / "__init__.py").write_text("raise RuntimeError('imported for nothing')")
    (tmp_path / "pyspark" / "version.py").write_text(f'__version__: str = "{version}"\n')
    said = imported("import sparkdl", PYTHONPATH=f"{tmp_path}{os.pathsep}{ROOT}")
    if fit:
        assert said == ""
    else:
        wanted = r"ImportError: sparkdl needs PySpark 4\.0 or newer, below 5\.0; this is .*, which has PySpark "
        assert re.fullmatch(wanted + version.removesuffix(version[3:]).replace(".", r"\.") + r"\.", said)


def test_no_spark_at_all(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "find_spec", lambda name: None)
    versions.check()


def test_another_python(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "version_info", (3, 10, 4, "final", 0))
    with pytest.raises(ImportError, match=r"needs Python 3\.11 or newer; this is .*python.*, version 3\.10\. For "):
        versions.check()


CLIENT = "import sparkdl.api, sparkdl.cli.job, sparkdl.backends.spark.connect.backend"
CLASSIC = "import sparkdl.api, sparkdl.cli.job, sparkdl.backends.spark.classic.backend"


@pytest.mark.parametrize(
    ("without", "code", "environment"),
    [
        ("py4j", CLIENT, {"SPARK_SKIP_CONNECT_COMPAT_TESTS": "1"}),  # as PySpark knows a client of Connect alone
        ("grpc", CLASSIC, {}),
    ],
)
def test_each_kind_of_session_does_without_what_the_other_needs(
    without: str, code: str, environment: dict[str, str]
) -> None:
    assert imported(f"import sys; sys.modules[{without!r}] = None; {code}", **environment) == ""


def test_workers_that_score_do_without_pandas() -> None:
    """Importing it takes each worker of a new application a second."""
    assert imported("import sys; sys.modules['pandas'] = None; import sparkdl.lake.promotion.scores") == ""
