"""A writing command that is stopped at any rename or deletion, and then repeated, loses and repeats no row.

tests/platforms/test_stores.py runs the commands that need Spark on HDFS and on S3.
"""

import signal

import pytest

from tests.support.kills import COMMANDS, Bucket, Command, Store, stop_and_repeat
from tests.support.s3 import run_s3_server

pytestmark = pytest.mark.long

SIGNALS = pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=lambda number: number.name)
INPUTS = pytest.mark.parametrize("has_new_input", [True, False], ids=["new_input", "same_input"])


@SIGNALS
@INPUTS
@pytest.mark.parametrize("name", COMMANDS)
def test_local_folder(name, number, has_new_input, tmp_path, request, monkeypatch):
    if COMMANDS[name].needs_spark:
        request.getfixturevalue("spark")
    else:
        for command in ("predict", "evaluate"):
            monkeypatch.setattr(f"sparkdl.cli.commands.{command}.is_spark_requested", lambda _: False)
    assert stop_and_repeat(COMMANDS[name], Store(str(tmp_path / "store")), tmp_path, number, has_new_input)


@SIGNALS
@INPUTS
@pytest.mark.parametrize(
    "command", [Command("rewrite {root}/in", output="in"), COMMANDS["train"]], ids=["rows", "train"]
)
def test_object_store(command, number, has_new_input, tmp_path):
    with run_s3_server() as s3:
        assert stop_and_repeat(command, Bucket(s3), tmp_path, number, has_new_input)
