"""Shards under a limit on the address space, as `spark.executor.pyspark.memory` sets it."""

from __future__ import annotations

import resource
import sys
import weakref
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.data import ShardHandle
from sparkdl.data.shards import shard as shard_module
from sparkdl.data.shards.memory_limit import SETTING, name_memory_limit
from sparkdl.data.shards.regroup import read_shard_blocks
from sparkdl.data.shards.shard import Shard
from sparkdl.data.shards.writer import ShardWriter
from sparkdl.errors import TrainingError

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces the limit")
WIDTH = 4096
ROWS_PER_BATCH = 256


def write_shard(path, batches, batch_bytes):
    """Write rows whose features, label and payload follow from their hash, which is their number."""
    writer = ShardWriter(str(path), batch_bytes)
    for start in range(0, batches * ROWS_PER_BATCH, ROWS_PER_BATCH):
        number = np.arange(start, start + ROWS_PER_BATCH)
        x = np.repeat(number.astype(np.uint8), WIDTH)
        columns = {
            "x": pa.FixedSizeBinaryArray.from_buffers(pa.binary(WIDTH), len(number), [None, pa.py_buffer(x)]),
            "y": pa.array(number),
            "v": pa.array([b"v" * (i % 7) for i in number], pa.large_binary()),
            "h": pa.array(number.astype(np.uint64)),
        }
        metadata = {"dtype": f"V{WIDTH}", "shape": "[]"}
        schema = pa.schema([pa.field(name, values.type, metadata=metadata) for name, values in columns.items()])
        writer.write(pa.record_batch(list(columns.values()), schema=schema))
    return writer.close()


@contextmanager
def limit_address_space(spare_bytes):
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    before = resource.getrlimit(resource.RLIMIT_AS)
    resource.setrlimit(resource.RLIMIT_AS, (used + spare_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_AS, before)


@linux_only
def test_shard_of_four_times_the_free_address_space_is_read(tmp_path):
    piece = write_shard(tmp_path / "a.arrow", 48, 1 << 20)
    with Shard.open(piece) as shard:  # loads the code that reads, which also takes address space
        shard._gather(np.arange(2), without=("x",))
    for index in (np.arange(0, piece.rows, 97), np.arange(200, 400)):  # read row by row, and through a window
        with limit_address_space(piece.bytes // 4), Shard.open(piece) as shard:
            rows = shard._gather(index, without=("v",))
            hashes = shard.row_hashes
            copied = sum(block.rows.num_rows for block in read_shard_blocks([ShardHandle(0, piece, piece, "")]))
        np.testing.assert_array_equal(rows.y, index)
        np.testing.assert_array_equal(rows.x.view(np.uint8)[::WIDTH], index % 256)
        np.testing.assert_array_equal(hashes, np.arange(piece.rows))
        assert copied == 2 * piece.rows


@pytest.mark.parametrize("index", [[], [5, 300, 5], range(512)], ids=["none", "few", "all"])
def test_windows_give_the_rows_of_a_whole_map(tmp_path, monkeypatch, index):
    piece = write_shard(tmp_path / "a.arrow", 2, 1 << 20)
    index = np.array(index, np.int64)
    with Shard.open(piece) as whole:
        monkeypatch.setattr(shard_module, "limit_cache_bytes", lambda nbytes: 0)
        with Shard.open(piece) as windowed:
            for actual, expected in zip(windowed.gather(index), whole.gather(index), strict=True):
                np.testing.assert_array_equal(actual, expected, strict=True)


def test_pending_slice_does_not_keep_its_batch(tmp_path):
    writer = ShardWriter(str(tmp_path / "a.arrow"))
    hashes = np.arange(1000, dtype=np.uint64)
    reference = weakref.ref(hashes)
    writer.write(pa.record_batch({"h": hashes}).slice(0, 10))
    del hashes
    assert reference() is None
    assert writer.close().checksum == sum(range(10))


@linux_only
def test_failed_mapping_is_not_a_missing_shard(tmp_path):
    piece = write_shard(tmp_path / "a.arrow", 16, 1 << 30)  # one record batch
    with pytest.raises(OSError, match="Cannot allocate memory"), limit_address_space(piece.bytes // 2):
        Shard.open(piece)


@pytest.mark.parametrize(
    ("cause", "limit", "is_named"),
    [
        ("rank 0 failed: OSError: [Errno 12] Cannot allocate memory", "600m", True),
        ("Unable to allocate 7.63 MiB for an array with shape (2000, 1000)", "600m", True),
        ("malloc of size 8000000 failed", "600m", True),
        ("libarrow.so: failed to map segment from shared object", "600m", True),
        ("rank 0 was lost: connection closed by the peer", "600m", True),
        ("malloc of size 8000000 failed", None, False),
        ("A gradient must be finite", "600m", False),
    ],
)
def test_error_names_the_limit_once_if_it_may_be_the_cause(cause, limit, is_named):
    spark = SimpleNamespace(conf={SETTING: limit})
    with pytest.raises(TrainingError) as caught, name_memory_limit(spark), name_memory_limit(spark):
        raise TrainingError(cause)
    assert str(caught.value).startswith(cause)
    assert str(caught.value).count(f"{SETTING} = {limit}") == is_named
