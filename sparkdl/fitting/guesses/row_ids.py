"""Detection of the columns that only identify rows. A model cannot learn from them, and they make copies differ."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.data.io.arrow import is_text
from sparkdl.data.io.normalize import decode_arrow_encodings
from sparkdl.data.source.base import Source
from sparkdl.data.tabular.identifiers import IDENTIFIER_NAME
from sparkdl.data.tabular.vocabulary import hash_categories
from sparkdl.fitting.guesses.misread import may_be_misread
from sparkdl.fitting.guesses.profile import ColumnProfile

ROW_NAME = re.compile(r"(?i)(row|record|serial)[_ ]?(id|no\.?|num(ber)?|index)|idx")
MIN_NAMED_ROWS, MIN_ROWS = 20, 100  # in fewer rows, the values may differ by chance
MAX_REPEATS = 2  # a model stores no category of so few rows
COUNTED_VALUES = 1000


def is_row_id(column: ColumnProfile, sample: pa.ChunkedArray, source: Source) -> bool:
    """Return whether a column holds ids or strings that hardly repeat. The sample nominates it, and all rows decide."""
    if column.holds != "values" or column.kind not in ("number", "category") or not column.distinct_values:
        return False
    values = decode_arrow_encodings(sample.combine_chunks())
    if pc.max(pc.value_counts(values).field("counts")).as_py() > MAX_REPEATS:
        return False
    if IDENTIFIER_NAME.search(column.name) or (ROW_NAME.fullmatch(column.name) and column.counts_rows):
        is_candidate = len(values) >= MIN_NAMED_ROWS
    else:
        is_string = is_text(column.type) and column.kind == "category"
        is_candidate = is_string and len(values) >= MIN_ROWS and not may_be_misread(column.name, values)
    if not is_candidate:
        return False
    counts = source.tally([column.name], _count_values, "hash long, zero long, rows long", "count ids", COUNTED_VALUES)
    return all(rows <= MAX_REPEATS for _, _, rows in counts)


def _count_values(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Yield the rows of the values with the smallest hashes, which are the same values in every partition."""
    hashes = np.empty(0, np.int64)
    rows = np.empty(0, np.int64)
    for batch in batches:
        new = hash_categories(decode_arrow_encodings(batch.column(0)).drop_null().cast(pa.string())).view(np.int64)
        hashes, which = np.unique(np.append(hashes, new), return_inverse=True)
        rows = np.bincount(which, np.append(rows, np.ones(len(new)))).astype(np.int64)[:COUNTED_VALUES]
        hashes = hashes[:COUNTED_VALUES]
    yield pa.record_batch({"hash": hashes, "zero": np.zeros_like(rows), "rows": rows})
