"""A writing command that is stopped at any rename or deletion, and then repeated, loses and repeats no row.

A few cases run by default, and every command with SPARKDL_GRID=all. tests/platforms/test_stores.py has HDFS and S3A.
"""

import itertools
from signal import SIGKILL, SIGTERM

import pytest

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


def name_stop(value):
    return value if isinstance(value, str) else f"{value[0].name}-{'new' if value[1] else 'same'}_input"


@pytest.mark.timeout(2400)  # an erasure runs over a hundred times
@pytest.mark.parametrize(("name", "stop"), LOCAL, ids=name_stop)
def test_local_folder(name, stop, tmp_path, request, monkeypatch):
    if COMMANDS[name].needs_spark:
        request.getfixturevalue("spark")
    else:
        for command in ("predict", "evaluate"):
            monkeypatch.setattr(f"sparkdl.cli.commands.{command}.is_spark_requested", lambda _: False)
    assert stop_and_repeat(COMMANDS[name], Store(str(tmp_path / "store")), tmp_path, *stop)


@pytest.mark.parametrize(("name", "stop"), REMOTE, ids=name_stop)
def test_object_store(name, stop, tmp_path):
    command = Command("rewrite {root}/in", output="in") if name == "rows" else COMMANDS[name]
    with run_s3_server() as s3:
        assert stop_and_repeat(command, Bucket(s3), tmp_path, *stop)
