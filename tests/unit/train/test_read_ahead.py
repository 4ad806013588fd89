"""Reading minibatches ahead saves passes over the shard and does not change the trained weights."""

from unittest import mock

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data import Category
from sparkdl.data.shards.shard import Shard
from sparkdl.strategies import AllReduce


@pytest.mark.long
@pytest.mark.parametrize(("buckets", "shard_tables"), [(0, False), (50_000, False), (50_000, True)])
def test_reading_ahead_keeps_the_weights(monkeypatch, buckets, shard_tables):
    rng = np.random.default_rng(0)
    rows = pa.table(
        {"x": rng.random(301), "id": rng.integers(0, 40, 301), "w": rng.random(301), "y": [0, 1] * 150 + [0]}
    )
    spec = sparkdl.DataSpec(("x", "id"), "y", weight="w", columns={"id": Category(hash=buckets)})
    training, strategy = sparkdl.Training(epochs=2, batch_size=3, accumulate=2), AllReduce(shard_tables=shard_tables)
    monkeypatch.setattr("sparkdl.data.shards.reader.KEPT_BYTES", 0)
    monkeypatch.setattr("sparkdl.data.shards.reader.PRELOAD_CHUNK_ROWS", 7)
    weights, passes = [], []
    for window_bytes in (0, 2000):
        monkeypatch.setattr("sparkdl.train.step.gradient._PRELOAD_BYTES", window_bytes)
        with mock.patch.object(Shard, "gather", autospec=True, side_effect=Shard.gather) as gather:
            weights.append(sparkdl.fit(rows, "tabular", spec, training=training, strategy=strategy, workers=2).params)
        passes.append(gather.call_count)
    np.testing.assert_array_equal(*weights)
    assert passes[1] < passes[0] / 8
