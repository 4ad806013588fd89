"""The examples for schedulers: each is held against its scheduler where that is installed."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.spark_processes import ROOT, environment

pytestmark = pytest.mark.long

SCHEDULES = ROOT / "docs" / "schedule"


def test_the_cron_job_fits_kubernetes_schema() -> None:
    """Read into the client's classes and written again, nothing is lost, as an unknown key would be."""
    client = pytest.importorskip("kubernetes.client")
    yaml = pytest.importorskip("yaml")
    table = yaml.safe_load((SCHEDULES / "cronjob.yaml").read_text())
    api = client.ApiClient()
    read = api.deserialize(json.dumps(table), "V1CronJob", "application/json")
    assert api.sanitize_for_serialization(read) == table


def test_the_dag_runs_a_night(tmp_path: Path) -> None:
    """Airflow has an environment of its own, as on a real machine; spark-submit is what it finds on the PATH."""
    python = ROOT / ".venv-airflow" / "bin" / "python"
    if not python.exists():
        pytest.skip(".ci/heavy_packages has not installed Airflow")
    env = environment(
        PATH=os.pathsep.join((str(Path(sys.executable).parent), os.environ["PATH"])),
        AIRFLOW_HOME=str(tmp_path / "airflow"),
        AIRFLOW__CORE__DAGS_FOLDER=str(SCHEDULES),
        AIRFLOW__CORE__LOAD_EXAMPLES="False",
        PROJECT=str(ROOT),
        OPTIONS=f"--set registry.path={tmp_path} --set lake.since=2013-01-30 --set training.epochs=1",
    )
    for command in (["-m", "airflow", "db", "migrate"], [str(SCHEDULES / "airflow_flights.py"), "2013-02-02"]):
        done = subprocess.run([python, *command], env=env, check=False, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    assert (tmp_path / "flights/nights/2013-02-01-1.json").exists()
