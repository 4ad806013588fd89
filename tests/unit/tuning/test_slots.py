"""Copying the dataset to the hosts that run trials."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sparkdl.data import ShardHandle
from sparkdl.data.shards.local import write_local_shards
from sparkdl.data.shards.shard import Shard
from sparkdl.tuning.spark_slots import copy_shard_to_local_disk
from tests.support.reference import blobs
from tests.support.search_cases import SPEC


class Part:
    """Stand-in for a broadcast chunk."""

    def __init__(self, data: bytes) -> None:
        self.data = data

    def read_once(self) -> Any:
        return np.frombuffer(self.data, np.uint8)


def test_hosts_without_the_shard_write_it_from_its_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with write_local_shards(blobs(200).to_batches(), SPEC, 1, tmp_path / "there") as shards:
        (handle,) = shards.handles
        monkeypatch.setattr("sparkdl.tuning.spark_slots.PART_BYTES", 5000)
        files = [Path(piece.path).read_bytes() for piece in (handle.train, handle.valid)]
        parts = [Part(data[at : at + 5000]) for data in files for at in range(0, len(data), 5000)]
        monkeypatch.setenv("SPARK_LOCAL_DIRS", str(tmp_path / "here"))
        here: ShardHandle = copy_shard_to_local_disk(handle, parts)
        for piece, data in zip((here.train, here.valid), files, strict=True):
            assert Path(piece.path).is_relative_to(tmp_path / "here")
            assert Path(piece.path).read_bytes() == data
            Shard.open(piece).close()
        assert copy_shard_to_local_disk(handle, ()) == handle
