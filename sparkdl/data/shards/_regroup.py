"""Assign stored rows to another set of shards, without reading their source again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa

from sparkdl.data.shards.pack import ShardWriterMessage, group_rows_by_shard
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import ShardHandle, ShardMissing


def read_shard_blocks(handles: Iterable[ShardHandle]) -> Iterator[ShardWriterMessage]:
    """Yield the rows of shard files in their storage format. Raise ShardMissing if a file cannot be read."""
    for handle in handles:
        for valid, file in ((False, handle.train), (True, handle.valid)):
            if not file.rows:
                continue
            try:
                with pa.OSFile(file.path) as source:
                    reader = pa.ipc.open_file(source)
                    for index in range(reader.num_record_batches):
                        yield ShardWriterMessage(handle.part, valid, reader.get_batch(index))
            except (OSError, pa.ArrowInvalid) as e:
                raise ShardMissing(f"Cannot read the shard file {file.path}: {e}") from e


def regroup_blocks(blocks: Iterable[ShardWriterMessage], placement: Placement) -> Iterator[ShardWriterMessage]:
    """Group the rows of `blocks` by their shard in `placement`, and drop the statistics that came with them."""
    batches = ((block.rows, np.full(block.rows.num_rows, block.valid)) for block in blocks if block.rows is not None)
    return group_rows_by_shard(batches, placement)
