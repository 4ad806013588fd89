"""Retraining, scoring and rollback with the lake, the registry and the output on an S3 server."""

import itertools
import json
import logging
import os
import signal
import subprocess
import sys
from contextlib import suppress

import pyarrow as pa
import pytest

from sparkdl.config import from_dict
from sparkdl.errors import DataError
from sparkdl.lake import Registry, retrain
from tests.support.lakes import ROWS, TABLES, day
from tests.support.s3 import SECRET, run_s3_server
from tests.support.spark_processes import ROOT, environment

deltalake = pytest.importorskip("deltalake")
pytestmark = [pytest.mark.long, pytest.mark.usefixtures("spark")]

RETRAIN = """
import json, sys
from sparkdl.config import from_dict
from sparkdl.lake import Registry
from tests.support.lakes import Tables, day, run_night
config = from_dict(json.loads(sys.argv[1]))
registry = Registry.at(config.registry.path, config.registry.name)
run_night(config, registry, Tables({number: day(number) for number in (1, 2, 3)}), 3)
"""
COMMANDS = """
import json, sys
from sparkdl.__main__ import main
sys.exit(max(main(arguments) for arguments in json.loads(sys.argv[1])))
"""


@pytest.fixture
def s3():
    with run_s3_server() as server:
        yield server


@pytest.fixture
def settings(s3):
    rows = pa.concat_tables(day(number).append_column("day", [[number] * ROWS]) for number in range(1, 6))
    deltalake.write_deltalake(f"{s3.url}/lake", rows, partition_by="day", storage_options=s3.options)
    return TABLES | {
        "lake": TABLES["lake"] | {"path": f"{s3.url}/lake", "format": "delta", "options": s3.options},
        "window": {"replay": 0.1},
        "evaluation": {"metric": "accuracy", "margin": 1.0},
        "registry": {"path": f"s3a://{s3.bucket}", "name": "blobs"},
    }


def kill_while_publishing(s3, settings):
    """Run retraining in a process of its own, and kill it just before it commits its version.

    Locking and publishing do not involve Spark, so that process has its lake in memory.
    """
    command = [sys.executable, "-c", RETRAIN, json.dumps(settings)]
    with subprocess.Popen(command, cwd=ROOT, env=environment(), start_new_session=True) as process:

        def kill(request):
            if request["REQUEST_METHOD"] != "PUT" or not request["PATH_INFO"].endswith("version.json"):
                return None
            os.killpg(process.pid, signal.SIGKILL)
            return "503 Slow Down"

        s3.intercept = kill
        try:
            assert process.wait(600) == -signal.SIGKILL
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def test_retrain_score_and_rollback_survive_a_kill_and_throttling(s3, settings, capsys, caplog):
    caplog.set_level(logging.DEBUG, "sparkdl")
    config, registry = from_dict(settings), Registry.at(s3.url, "blobs")
    kill_while_publishing(s3, settings)
    after_kill = s3.read_all()
    assert "blobs/lock" in after_kill
    assert registry.versions() == []

    counter = itertools.count(1)
    s3.intercept = lambda request: None if next(counter) % 17 else "503 Slow Down"
    assert [retrain(config, as_of).decision for as_of in "34"] == ["promoted", "promoted"]
    assert [version.name for version in registry.versions()] == ["000002", "000003"]
    predict = ["predict", "--registry", s3.url, "--name", "blobs", "--output-format", "delta", f"{s3.url}/out"]
    commands = [["registry", name, registry.root] for name in ("list", "show", "diff", "rollback")]
    commands = [[*predict, "--as-of", "4"], *commands, [*predict, "--as-of", "5"]]
    # In another process, because some deltalake calls hold the GIL, which the server in this process needs.
    command = [sys.executable, "-c", COMMANDS, json.dumps(commands)]
    result = subprocess.run(
        command, cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=600, check=False
    )
    assert result.returncode == 0, result.stderr[-3000:]
    scored = pa.table(deltalake.DeltaTable(f"{s3.url}/out", storage_options=s3.options).scan()).to_pylist()
    assert sorted((row["day"], row["model_version"]) for row in scored) == ROWS * [(4, "000003")] + ROWS * [
        (5, "000002")
    ]

    s3.intercept = lambda request: "403 Forbidden" if "_delta_log" in request["RAW_URI"] else None
    with pytest.raises(DataError, match="Cannot open the delta table") as error:
        retrain(config, "5")
    assert [key for key, data in [*after_kill.items(), *s3.read_all().items()] if SECRET.encode() in data] == []
    assert SECRET not in "".join(
        [*capsys.readouterr(), result.stdout, result.stderr, caplog.text, str(error.value), repr(config)]
    )


def test_run_makes_under_200_requests_whatever_the_length_of_the_history(s3, settings):
    config, registry = from_dict(settings), Registry.at(s3.url, "blobs")
    for number in range(1, 1101):
        s3.put(f"blobs/nights/old-{number}.json", b"")
    old = {"as_of": "0", "decision": "stopped", "reason": "no data"}
    s3.put("blobs/nights.json", json.dumps({f"old-{number}.json": old for number in range(1, 1101)}).encode())
    for _ in range(30):
        registry.publish(lambda folder: None, {})
    retrain(config, "3")
    s3.requests.clear()
    assert retrain(config, "4").decision == "promoted"
    assert len(s3.requests) < 200, "\n".join(s3.requests)
    assert len(registry.versions()) == 30
    assert len(json.loads(s3.read_all()["blobs/nights.json"]).keys() - {"crc32"}) == 1102
