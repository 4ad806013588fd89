"""Distributions that share the `pyspark` folder. tests/platforms installs the real pyspark-client."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from sparkdl.__main__ import main
from sparkdl.doctor.installation import check_pyspark_installation


def install(folder: Path, *releases: str) -> None:
    for name, version in map(str.split, releases):
        info = folder / f"{name.replace('-', '_')}-{version}.dist-info"
        info.mkdir()
        (info / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")


@pytest.mark.parametrize(
    ("releases", "statuses"),
    [
        (["pyspark 4.3.0"], []),
        (["databricks-connect 17.3.0"], ["ok"]),
        (["pyspark 4.3.0", "pyspark-client 4.3.0"], ["warning"]),
        (["pyspark 4.3.0", "pyspark-client 4.0.0"], ["error"]),
        (["pyspark-client 4.3.0", "databricks-connect 17.3.0"], ["error"]),
    ],
)
def test_status(releases: list[str], statuses: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, *releases)
    (tmp_path / "pyspark").mkdir()
    (tmp_path / "pyspark/__init__.py").touch()
    (tmp_path / "pyspark/version.py").write_text('__version__ = "4.3.0"')
    with monkeypatch.context() as patch:
        patch.setattr(sys, "path", [str(tmp_path)])
        assert [finding.status for finding in check_pyspark_installation()] == statuses


def test_doctor_gives_the_commands_that_restore_the_client(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    install(tmp_path, "databricks-connect 17.3.0")
    monkeypatch.syspath_prepend(tmp_path)
    assert main(["doctor", "--json"]) == 1
    (finding,) = json.loads(capsys.readouterr().out)["findings"]
    assert finding["remedy"] == "pip uninstall -y pyspark databricks-connect && pip install databricks-connect==17.3.0"


def test_clash_does_not_concern_a_submitted_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    install(tmp_path, "databricks-connect 17.3.0")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYSPARK_GATEWAY_PORT", "1")
    assert check_pyspark_installation() == []
