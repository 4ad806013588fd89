"""Regrouping of local shards."""

import os

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.data import Placement
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.shards.shard import Shard, ShardMissing

RNG = np.random.default_rng(0)
TABLE = pa.table(
    {
        "x": RNG.integers(0, 9, 300),
        "words": [f"word {k} and more" for k in RNG.integers(0, 4, 300)],
        "y": [f"class {k}" for k in RNG.integers(0, 2, 300)],
        "w": RNG.integers(1, 3, 300) * 1.0,
    }
)
SPECS = {
    "duplicates": DataSpec(("x",), "y", valid_fraction=0.3),
    "text and weights": DataSpec(("x", "words"), "y", "w", columns={"words": "text"}, valid_fraction=0.3),
}


def read_rows(shards):
    rows = []
    for handle in shards.handles:
        for file in (handle.train, handle.valid):
            with Shard.open(file) as shard:
                rows.append([None if a is None else a.tolist() for a in shard.gather(np.arange(shard.rows))])
    return rows


@pytest.mark.parametrize("name", SPECS)
@pytest.mark.parametrize(("before", "after"), [(1, Placement((None, 1, 0), 3)), (3, Placement((0,)))])
@pytest.mark.quick_sample
def test_regrouping_equals_a_direct_write(tmp_path, name, before, after):
    with write_local_shards(iter(TABLE.to_batches(70)), SPECS[name], before, tmp_path) as first:
        between = first.reshard(Placement.from_rank_count(2))
    with (
        between,
        between.reshard(after) as regrouped,
        write_local_shards(TABLE.to_batches(), SPECS[name], after, tmp_path) as direct,
    ):
        assert read_rows(regrouped) == read_rows(direct)
        assert regrouped.info.to_json() == direct.info.to_json()
    assert os.listdir(tmp_path) == []


def test_a_lost_file_is_reported_and_leaves_no_new_shards(tmp_path):
    with write_local_shards(TABLE.to_batches(), SPECS["duplicates"], 2, tmp_path) as shards:
        os.remove(shards.handles[1].train.path)
        with pytest.raises(ShardMissing, match="shard-00001"):
            shards.reshard(Placement.from_rank_count(3))
    assert os.listdir(tmp_path) == []
