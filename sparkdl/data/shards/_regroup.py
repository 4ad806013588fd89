"""Assign stored rows to another set of shards, without reading their source again."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa

from sparkdl.data.shards._encrypted import read_encrypted_batches
from sparkdl.data.shards.pack import ShardWriterMessage, group_rows_by_shard
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import ShardFileInfo, ShardHandle, ShardMissing
from sparkdl.storage._encryption import DecryptingReader


def read_shard_blocks(handles: Iterable[ShardHandle]) -> Iterator[ShardWriterMessage]:
    """Yield the rows of shard files in their storage format. Raise ShardMissing if a file cannot be read."""
    for handle in handles:
        for valid, file in ((False, handle.train), (True, handle.valid)):
            if not file.rows:
                continue
            try:
                for batch in _read_batches(file):
                    yield ShardWriterMessage(handle.part, valid, batch)
            except (OSError, pa.ArrowInvalid) as e:
                raise ShardMissing(f"Cannot read the shard file {file.path}: {e}") from e


def _read_batches(file: ShardFileInfo) -> Iterator[pa.RecordBatch]:
    if not file.key:
        with pa.OSFile(file.path) as source:
            reader = pa.ipc.open_file(source)
            yield from map(reader.get_batch, range(reader.num_record_batches))
        return
    with DecryptingReader(file.path, file.key) as encrypted:
        if os.path.getsize(file.path) != file.bytes:  # a stream has no footer that would reveal this
            raise pa.ArrowInvalid("The file is incomplete")
        yield from (batch for batch, _ in read_encrypted_batches(encrypted))


def regroup_blocks(blocks: Iterable[ShardWriterMessage], placement: Placement) -> Iterator[ShardWriterMessage]:
    """Group the rows of `blocks` by their shard in `placement`, and drop the statistics that came with them."""
    batches = ((block.rows, np.full(block.rows.num_rows, block.valid)) for block in blocks if block.rows is not None)
    return group_rows_by_shard(batches, placement)
