"""Replacing partitions by moving folders."""

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.errors import ConfigError
from sparkdl.lake.output.folders import require_earlier_predictions
from sparkdl.lake.output.partitions import overwrite_partitions
from sparkdl.lake.output.pins import Pins
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.location import Location


class RemoteWriter:
    """The writer of a server whose disk this process cannot see."""

    def save(self, url):
        pass


def test_rows_that_the_client_cannot_move_are_not_reported_as_written(tmp_path):
    with pytest.raises(ConfigError, match=r"\.sparkdl\.staging-.* cannot see"):
        overwrite_partitions(RemoteWriter(), LocalFiles(), str(tmp_path), 1, Pins())


@pytest.mark.parametrize("partition_by", [["day", "shop"], []])
@pytest.mark.parametrize(
    "leftover",
    [
        ".sparkdl-staging-0123abcd/day=1/shop=2/part-00000.parquet",
        ".sparkdl.staging-0123abcd/new/day=1/shop=2/part-00000.parquet",
        ".sparkdl.staging-0123abcd.lock",
        "day=1/.shop=2.new-0123abcd/part-00000.parquet",
        "day=1/.shop=2.old-0123abcd/part-00000.parquet",
        ".sparkdl.lock",
        "day=1/.shop=2.lock",
        "day=1/.shop=2.lock.alive",
    ],
)
def test_an_interrupted_move_does_not_block_the_next_write(tmp_path, leftover, partition_by):
    (tmp_path / "day=1/shop=2").mkdir(parents=True)
    pq.write_table(pa.table({"prediction": [1]}), tmp_path / "day=1/shop=2/part-00000.parquet")
    (tmp_path / leftover).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / leftover).write_text("left over")
    require_earlier_predictions(Location(LocalFiles(), str(tmp_path)), [], ["prediction"], partition_by)
