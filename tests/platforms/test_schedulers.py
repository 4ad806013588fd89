"""The Airflow example scores, retrains and monitors, and reports failures and alerts by mail."""

from __future__ import annotations

import json
import re
import socketserver
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest

from tests.support.schedules import FIRST_NIGHT, SCHEDULES, SECOND_NIGHT, build_environment, prepare_flights
from tests.support.spark_processes import ROOT


@pytest.fixture
def mailbox() -> Iterator[tuple[int, list[str]]]:
    """The port of an SMTP server, and the subjects that it has received."""
    subjects = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            self.wfile.write(b"220 ready\r\n")
            for line in self.rfile:
                if line.upper().startswith(b"DATA"):
                    self.wfile.write(b"354 continue\r\n")
                    message = b"".join(iter(self.rfile.readline, b".\r\n")).decode()
                    subjects.append(re.search(r"^Subject: (.*?)\r\n\S", message, re.MULTILINE | re.DOTALL)[1])
                self.wfile.write(b"221 bye\r\n" if line.upper().startswith(b"QUIT") else b"250 ok\r\n")

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield server.server_address[1], subjects
        server.shutdown()
        thread.join()


def test_airflow_dag_runs_a_first_and_a_broken_night(
    tools: Path, tmp_path: Path, mailbox: tuple[int, list[str]]
) -> None:
    """Airflow runs in its own environment and finds sparkdl's interpreter on the PATH."""
    port, subjects = mailbox
    smtp = {"conn_type": "smtp", "host": "127.0.0.1", "port": port, "extra": {"disable_ssl": True, "disable_tls": True}}
    env = build_environment(
        AIRFLOW_HOME=str(tmp_path / "airflow"),
        AIRFLOW__CORE__DAGS_FOLDER=str(SCHEDULES),
        AIRFLOW__CORE__LOAD_EXAMPLES="False",
        AIRFLOW_CONN_SMTP_DEFAULT=json.dumps(smtp),
        ONCALL="oncall@example.com",
        PROJECT=str(ROOT),
        OPTIONS=prepare_flights(tmp_path),
    )

    def run(*arguments: object, code: int = 0) -> str:
        command = [tools / "airflow/env/bin/python", *arguments]
        done = subprocess.run(command, env=env, check=False, capture_output=True, text=True, timeout=800)
        assert done.returncode == code, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout + done.stderr

    run("-m", "airflow", "db", "migrate")
    run(SCHEDULES / "airflow_flights.py", SECOND_NIGHT)  # a run reads the previous day
    assert (tmp_path / f"registry/delays/nights/{FIRST_NIGHT}-1.json").exists()
    assert not subjects

    (file,) = (tmp_path / f"lake/day={SECOND_NIGHT}").glob("*.parquet")
    rows = pd.read_parquet(file)
    rows.assign(late=True, origin="BOS").to_parquet(file)
    output = run(SCHEDULES / "airflow_flights.py", "2013-01-10", code=1)
    assert re.findall(r"(\w+): exit code (\d+)", output) == [("predict", "0"), ("retrain", "3"), ("monitor", "4")]
    (result,) = tmp_path.glob("registry/delays/monitor/*/result.json")
    observations = json.loads(result.read_text())["observations"]
    assert [(each["rows"], each["labeled"]) for each in observations] == [(len(rows), 0)]  # quarantined tonight
    assert len(subjects) == 2
    assert "monitor" in subjects[1]
