"""A shard outside the page cache requests the pages of a read's rows, and few others."""

from __future__ import annotations

import itertools
import os
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from sparkdl import DataSpec
from sparkdl.data.shards import shard
from sparkdl.data.shards._windows import PREFETCH_BYTES, WindowReader
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.shards.shard import Shard


@pytest.mark.parametrize("is_whole", [True, False])
def test_exactly_the_bytes_of_the_rows_are_prefetched(is_whole, tmp_path, monkeypatch):
    def prefetch(self, starts, stops, original=WindowReader.prefetch):
        requested.extend(content[start:stop] for start, stop in zip(starts, stops, strict=True))
        original(self, starts, stops)

    requested = []
    monkeypatch.setattr(WindowReader, "prefetch", prefetch)
    monkeypatch.setattr(shard, "RESIDENT_BYTES", 0)
    monkeypatch.setattr(shard, "limit_cache_bytes", lambda size: size * is_whole)
    rows = pa.table({"x": np.random.default_rng(0).normal(size=(300, 40)).tolist(), "y": ["a", "bb", "ccc"] * 100})
    with write_local_shards(rows.to_batches(), DataSpec(["x"], "y"), 1, tmp_path) as shards:
        file = shards.handles[0].train
        content = Path(file.path).read_bytes()
        with Shard(file) as opened:
            index = np.array([299, 0, 17, 5])
            monkeypatch.setattr(shard, "_count_disk_faults", lambda: 0)
            x, y, _ = opened.gather(index)
            assert not requested
            monkeypatch.setattr(shard, "_count_disk_faults", itertools.count().__next__)
            np.testing.assert_array_equal(opened.gather(index).x, x)
    assert sorted(requested) == sorted([*(row.tobytes() for row in x), *(label.encode() for label in y)])


def test_neighbors_are_requested_together_and_long_rows_in_pieces(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(os, "posix_fadvise", lambda _, start, size, advice: calls.append((start, size)), raising=False)
    (tmp_path / "file").touch()
    far = 8 * PREFETCH_BYTES
    with WindowReader(str(tmp_path / "file"), is_whole=False) as file:
        file.prefetch(np.array([10, 50, far + 1]), np.array([20, 60, far + PREFETCH_BYTES + 5]))
    assert calls == [(0, 60), (far, PREFETCH_BYTES), (far + PREFETCH_BYTES, 5)]
