"""The Airflow example completes a retraining run."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support.spark_processes import ROOT, environment

SCHEDULES = ROOT / "docs" / "schedule"


def test_airflow_dag_completes_a_retraining_run(tools: Path, tmp_path: Path) -> None:
    """Airflow runs in its own environment and finds the command on the PATH."""
    python = tools / "airflow/env/bin/python"
    env = environment(
        PATH=os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
        AIRFLOW_HOME=str(tmp_path / "airflow"),
        AIRFLOW__CORE__DAGS_FOLDER=str(SCHEDULES),
        AIRFLOW__CORE__LOAD_EXAMPLES="False",
        PROJECT=str(ROOT),
        OPTIONS=f"--set registry.path={tmp_path} --set lake.since=2013-01-30 --set training.epochs=1",
    )
    for command in (["-m", "airflow", "db", "migrate"], [str(SCHEDULES / "airflow_flights.py"), "2013-02-02"]):
        done = subprocess.run([python, *command], env=env, check=False, capture_output=True, text=True, timeout=800)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert (tmp_path / "flights/nights/2013-02-01-1.json").exists()
