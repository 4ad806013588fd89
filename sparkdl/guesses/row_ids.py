"""Detection of the columns that only identify rows. A model cannot learn from them, and they hide duplicates."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.columns.identifiers import IDENTIFIER_NAME, MAX_REPEATS, ROW_NAME
from sparkdl.columns.vocabulary import hash_categories
from sparkdl.guesses.profile import ColumnProfile
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.source.base import Source

MIN_NAMED_ROWS, MIN_ROWS = 20, 100  # in fewer rows, the values may differ by chance
COUNTED_VALUES = 1000


def list_row_ids(columns: Iterable[ColumnProfile], sample: pa.Table, source: Source) -> list[str]:
    """List the ID or string columns whose values rarely repeat. Candidates from the sample are checked on all rows.

    The check counts only the values with the smallest hashes. A column without any of those has far fewer distinct
    values than the others, and so is not an ID.
    """
    names = [column.name for column in columns if _may_be_row_id(column, sample[column.name])]
    schema, most = "hash long, position long, rows long", COUNTED_VALUES * len(names)
    counts = source.tally(names, _count_values, schema, "count ids", most) if names else []
    repeats = (max((rows for _, at, rows in counts if at == i), default=0) for i in range(len(names)))
    return [name for name, rows in zip(names, repeats, strict=True) if 0 < rows <= MAX_REPEATS]


def _may_be_row_id(column: ColumnProfile, sample: pa.ChunkedArray) -> bool:
    is_plain = column.holds == "values" or (column.holds == "image ids" and column.is_audio)
    if not is_plain or column.kind not in ("number", "category") or not column.distinct_values:
        return False
    values = decode_arrow_encodings(sample.combine_chunks())
    if pc.max(pc.value_counts(values).field("counts")).as_py() > MAX_REPEATS:
        return False
    if IDENTIFIER_NAME.search(column.name) or (ROW_NAME.fullmatch(column.name) and column.counts_rows):
        return len(values) >= MIN_NAMED_ROWS
    return is_text(column.type) and (column.kind == "category" or column.counts_rows) and len(values) >= MIN_ROWS


def _count_values(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Count the rows per value in each column, for only the COUNTED_VALUES values with the smallest hashes.

    Selecting by hash makes all partitions sample the same values.
    """
    found: dict[int, tuple[Array, Array]] = {}
    for i, column in (each for batch in batches for each in enumerate(batch.columns)):
        hashes, rows = found.get(i, (np.empty(0, np.int64), np.empty(0, np.int64)))
        new = hash_categories(decode_arrow_encodings(column).drop_null().cast(pa.string())).view(np.int64)
        hashes, which = np.unique(np.append(hashes, new), return_inverse=True)
        rows = np.bincount(which, np.append(rows, np.ones(len(new)))).astype(np.int64)
        found[i] = hashes[:COUNTED_VALUES], rows[:COUNTED_VALUES]
    for i, (hashes, rows) in found.items():
        yield pa.record_batch({"hash": hashes, "position": np.full_like(rows, i), "rows": rows})
