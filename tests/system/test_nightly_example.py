"""The cron example, and the script that all scheduling examples run."""

from __future__ import annotations

import argparse
import json
import re
import runpy
import subprocess
import sys
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from sparkdl.errors import ConflictError
from sparkdl.lake import Registry
from tests.support.commands import require_success
from tests.support.live_lakes import Folder, Job
from tests.support.schedules import FIRST_NIGHT, SCHEDULES, SECOND_NIGHT, build_environment, prepare_flights
from tests.support.spark_processes import ROOT

CONF = "conf/retrain-adaptive.toml"
CRON_PYTHON = "/srv/sparkdl/.venv/bin/python"

# Stands in for `python -m sparkdl`, which looks in the working directory first. Exits with a step's next code.
COMMAND = """
import json, pathlib, sys
calls = pathlib.Path("calls")
earlier = calls.read_text().split()
calls.write_text(" ".join([*earlier, sys.argv[1]]))
sys.exit(json.loads(pathlib.Path("codes").read_text()).get(sys.argv[1], [0])[earlier.count(sys.argv[1])])
"""


@pytest.mark.long
def test_cron_line_runs_the_first_night_and_mails_only_failures(tmp_path: Path) -> None:
    (line,) = re.findall(r"^[-*/\d ]+ (.*)$", (SCHEDULES / "crontab.txt").read_text(), re.MULTILINE)
    assert not re.search(r"(?<!\\)%", line)  # cron would end the command there
    assert CRON_PYTHON in line  # cron activates no environment
    line = line.replace("\\%", "%").replace(CRON_PYTHON, sys.executable).replace("/srv/sparkdl", str(ROOT))
    line = line.replace(CONF, f"{CONF} {prepare_flights(tmp_path)}")

    def read_mail(command: str) -> str:
        done = subprocess.run(
            ["sh", "-c", command], env=build_environment(), capture_output=True, text=True, check=True
        )
        return done.stdout + done.stderr

    assert read_mail(line.replace("yesterday", FIRST_NIGHT)) == ""
    assert Registry.at(str(tmp_path / "registry"), "delays").require_production_version().about["as_of"] == FIRST_NIGHT
    assert "predict: " in read_mail(line.replace("--as-of", "--only predict --set lake.unknown=1 --as-of"))


@pytest.mark.long
@pytest.mark.parametrize(
    ("promoted", "codes", "calls", "expected"),
    [
        ([], {"retrain": [3], "monitor": [2]}, "retrain monitor", 3),
        ([SECOND_NIGHT], {}, "retrain", 0),
        ([FIRST_NIGHT, SECOND_NIGHT], {}, "predict retrain monitor", 0),
        ([FIRST_NIGHT], {"retrain": [ConflictError.exit_code, 0]}, "predict retrain retrain monitor", 0),
        ([FIRST_NIGHT], {"retrain": [3]}, "predict retrain monitor", 3),
        ([FIRST_NIGHT], {"retrain": [3], "monitor": [4]}, "predict retrain monitor", 4),
        ([FIRST_NIGHT], {"predict": [3], "monitor": [6]}, "predict retrain monitor", 6),
        ([FIRST_NIGHT], {"retrain": [1, 137, 1], "monitor": [5]}, "predict retrain retrain retrain monitor", 5),
        ([FIRST_NIGHT], {"predict": [1, 0]}, "predict predict retrain monitor", 0),
    ],
)
def test_steps_are_skipped_retried_and_reported(
    tmp_path: Path, promoted: list[str], codes: dict[str, list[int]], calls: str, expected: int
) -> None:
    registry = Registry.at(str(tmp_path), "delays")
    production = None
    for as_of in promoted:
        version = registry.publish(lambda _: None, {"as_of": as_of})
        assert registry.promote(version.name, production, "better")
        production = version.name
    (tmp_path / "sparkdl.py").write_text(COMMAND)
    (tmp_path / "codes").write_text(json.dumps(codes))
    (tmp_path / "calls").touch()
    options = ["--as-of", SECOND_NIGHT, "--set", f"registry.path={tmp_path}", "--retry-delay", "0"]
    command = [sys.executable, SCHEDULES / "nightly.py", ROOT / CONF, *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ((tmp_path / "calls").read_text(), done.returncode) == (calls, expected), done.stderr


@pytest.mark.long
def test_every_step_may_import_the_allowed_modules(tmp_path: Path) -> None:
    registry = Registry.at(str(tmp_path), "delays")
    assert registry.promote(registry.publish(lambda _: None, {"as_of": FIRST_NIGHT}).name, None, "first")
    (tmp_path / "sparkdl.py").write_text("import sys\nprint(sys.argv[1], '--allow-code=own_task' in sys.argv)")
    options = ["--as-of", SECOND_NIGHT, "--set", f"registry.path={tmp_path}", "--allow-code", "own_task"]
    (tmp_path / "own_task.py").write_text(
        "from sparkdl.tasks.registry import Regression, register_task\n"
        "register_task(type('Own', (Regression,), {'name': 'own'}))\n"
    )
    options += ["--set", "data.task=own"]
    command = [sys.executable, SCHEDULES / "nightly.py", ROOT / CONF, *options]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout.splitlines() == ["predict True", "retrain True", "monitor True"]


@pytest.mark.usefixtures("spark")
def test_a_rerun_scores_with_the_version_that_has_not_learned_the_partition(tmp_path: Path) -> None:
    job = Job(tmp_path, Folder(tmp_path))
    require_success("retrain", job.config, "--as-of", 3)
    build_command = runpy.run_path(str(SCHEDULES / "nightly.py"))["build_command"]
    args = argparse.Namespace(conf=str(job.config), as_of="3", set=[], allow_code=[])
    require_success(*build_command("predict", args))
    assert pq.read_table(tmp_path / "scored/day=3")["model_version"].to_pylist() == ["000001"] * 60
    job.registry.erase_versions(["000001"], "a request")
    assert build_command("predict", args) is None
