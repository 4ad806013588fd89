"""Assign stored rows to another set of shards, without reading their source again."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain, starmap

import numpy as np
import pyarrow as pa

from sparkdl.data.schema import RowStorageSpec
from sparkdl.data.shards.duplicates import DuplicateRowTrainValidSplitter, OccurrenceCounter
from sparkdl.data.shards.hashing import hash_copies
from sparkdl.data.shards.pack import ShardWriterMessage, group_rows_by_shard
from sparkdl.data.shards.placement import Placement
from sparkdl.data.shards.shard import ShardHandle, open_shard_file, read_batches


def read_shard_blocks(handles: Iterable[ShardHandle]) -> Iterator[ShardWriterMessage]:
    """Yield the rows of shard files in their storage format. Raise ShardMissing if a file cannot be read."""
    for handle in handles:
        for valid, file in ((False, handle.train), (True, handle.valid)):
            if not file.rows:
                continue
            with open_shard_file(file) as source, source:
                for batch, _ in read_batches(source):
                    yield ShardWriterMessage(handle.part, valid, batch)


def regroup_blocks(
    blocks: Iterable[ShardWriterMessage], placement: Placement, packing: RowStorageSpec | None = None
) -> Iterator[ShardWriterMessage]:
    """Group the rows of `blocks` by their shard in `placement`, and drop the statistics that came with them.

    If the placement spreads copies, `blocks` must hold all copies of each of its rows. Pass `packing` if the copies
    are not divided between training and validation yet.
    """
    sides: Iterable[tuple[bool, pa.RecordBatch]] = ((b.valid, b.rows) for b in blocks if b.rows is not None)
    if placement.spreads_copies and packing is not None:
        sides = chain.from_iterable(starmap(DuplicateRowTrainValidSplitter(packing), sides))
    if placement.spreads_copies:
        sides = _rehash_training_rows(sides)
    return group_rows_by_shard(((rows, np.full(rows.num_rows, valid)) for valid, rows in sides), placement)


def _rehash_training_rows(sides: Iterable[tuple[bool, pa.RecordBatch]]) -> Iterator[tuple[bool, pa.RecordBatch]]:
    """Give unrelated hashes to the copies of a row, and to the rows of a key, whatever their order."""
    seen = OccurrenceCounter()
    for valid, rows in sides:
        if not valid:
            h = rows.column("h").to_numpy()
            unrelated = hash_copies(h, seen.count_earlier_duplicates(h))
            rows = rows.set_column(rows.schema.get_field_index("h"), "h", pa.array(unrelated))
        yield valid, rows
