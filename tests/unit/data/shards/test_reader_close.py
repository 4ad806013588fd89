"""Closing a reader releases its memory maps."""

from pathlib import Path

from sparkdl import DataSpec
from sparkdl.data import ShardReader
from sparkdl.data.shards.local import write_local_shards
from tests.support.reference import blobs


def test_close_unmaps_the_shard_files(tmp_path):
    spec = DataSpec(features=("features",), label="label", valid_fraction=0.3)
    with write_local_shards(blobs(50).to_batches(), spec, 1, tmp_path) as shards:
        reader = ShardReader(shards.handles[0], shards.info)
        assert sum(len(x) for x, *_ in (*reader.iter_training_batches(9), *reader.iter_validation_batches(9))) == 50
        assert str(tmp_path) in Path("/proc/self/maps").read_text()
        reader.close()
        assert str(tmp_path) not in Path("/proc/self/maps").read_text()
