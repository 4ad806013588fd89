"""A writing command that is stopped at any rename or deletion, and then repeated, loses and repeats no row.

A few cases run by default, and every command with SPARKDL_GRID=all. tests/platforms/test_stores.py has HDFS and S3A.
"""

import itertools
from contextlib import ExitStack
from signal import SIGKILL, SIGTERM

import pytest

from sparkdl._base.spark_settings import override_setting
from tests.support.draws import GRID
from tests.support.kills import COMMANDS, Bucket, Command, Store, stop_and_repeat
from tests.support.s3 import run_s3_server

pytestmark = pytest.mark.long

# The signal, and whether an input file arrives before the repeat. Slow commands take only the first two.
STOPS = [(SIGKILL, True), (SIGTERM, False), (SIGTERM, True), (SIGKILL, False)]
LOCAL = list(zip(["folder-in-place", "file-in-place", "marked-folder-in-place", "train"], STOPS, strict=True))
REMOTE = [("rows", STOPS[0])]
if GRID == "all":
    LOCAL = [(name, stop) for name, command in COMMANDS.items() for stop in STOPS[: 2 if command.needs_spark else 4]]
    REMOTE = list(itertools.product(["rows", "train"], STOPS[:2]))
# An erasure runs over a hundred times, so several tests share its moments.
PARTS = {"erase": 4}
CASES = [(name, stop, first) for name, stop in LOCAL for first in range(1, PARTS.get(name, 1) + 1)]
# Retraining on a few rows spends its time on planning queries, which these settings shorten.
FEW_STAGES = {"spark.sql.adaptive.enabled": "false", "spark.sql.shuffle.partitions": "1"}


def name_stop(value):
    return f"{value[0].name}-{'new' if value[1] else 'same'}_input" if isinstance(value, tuple) else str(value)


@pytest.mark.timeout(2400)
@pytest.mark.parametrize(("name", "stop", "first"), CASES, ids=name_stop)
def test_local_folder(name, stop, first, tmp_path, request, monkeypatch):
    with ExitStack() as settings:
        if COMMANDS[name].needs_spark:
            spark = request.getfixturevalue("spark")
            for key, value in FEW_STAGES.items() if name in ("retrain", "erase") else ():
                settings.enter_context(override_setting(spark, key, value))
        else:
            for command in ("predict", "evaluate"):
                monkeypatch.setattr(f"sparkdl.cli.commands.{command}.is_spark_requested", lambda _: False)
        store = Store(str(tmp_path / "store"))
        assert stop_and_repeat(COMMANDS[name], store, tmp_path, *stop, first, PARTS.get(name, 1))


@pytest.mark.parametrize(("name", "stop"), REMOTE, ids=name_stop)
def test_object_store(name, stop, tmp_path):
    command = Command("rewrite {root}/in", output="in") if name == "rows" else COMMANDS[name]
    with run_s3_server() as s3:
        assert stop_and_repeat(command, Bucket(s3), tmp_path, *stop)
