"""Tagging data with one word per row and a column of sentence IDs."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.read.io.normalize import decode_arrow_encodings

SENTENCE_NAME = re.compile(r"(?i)sent(ence)?[ _.]?(#|id|idx|index|no|num|number)?")
NUMBER = re.compile(r"[-+]?\d[\d.,:/-]*")
MOST_WORDS = 0.9  # share of the values that must be single words
MIN_SENTENCE_WORDS = 1.5  # on average


def are_words(values: Collection[object]) -> bool:
    """Return whether nearly all values are single-word strings, and fewer than half of these are numbers."""
    words = [value for value in values if isinstance(value, str) and len(value.split()) == 1]
    has_many_words = len(words) > MOST_WORDS * len(values)
    return has_many_words and 2 * sum(bool(NUMBER.fullmatch(word)) for word in words) < len(words)


def list_sentence_names(names: Iterable[object]) -> list[str]:
    """List the column names that suggest sentence IDs, such as "sentence_id" and "Sentence #"."""
    return [name for name in names if isinstance(name, str) and SENTENCE_NAME.fullmatch(name)]


def find_sentence_column(sample: pa.Table, words: str) -> str | None:
    """Return the name of the sentence ID column, or None if there is none or `words` is not one word per row."""
    names = [name for name in list_sentence_names(sample.column_names) if name != words]
    names = [name for name in names if all(len(str(each).split()) <= 2 for each in sample[name].to_pylist())]
    if not names or words not in sample.column_names or not are_words(sample[words].to_pylist()):
        return None
    return next((name for name in names if MIN_SENTENCE_WORDS * len(_find_starts(sample[name])) < len(sample)), None)


def group_words(batches: Iterable[pa.RecordBatch], sentence: str, listed: Sequence[str]) -> Iterator[pa.RecordBatch]:
    """Merge each sentence's consecutive rows. The `listed` columns become lists, and others keep their first value.

    A row without a value in the column `sentence` continues the previous sentence.
    """
    rest = None
    for batch in (batch for batch in batches if batch.num_rows):
        table = pa.table(list(map(decode_arrow_encodings, batch.columns)), batch.schema.names)
        table = table if rest is None else pa.concat_tables([rest, table])
        starts = _find_starts(table[sentence])
        rest = table[starts[-1] :]
        yield _join_rows(table, starts, listed)
    if rest is not None:
        yield _join_rows(rest, np.array([0, len(rest)]), listed)


def _find_starts(ids: pa.ChunkedArray) -> np.ndarray:
    codes = pc.fill_null_forward(decode_arrow_encodings(ids.combine_chunks()).dictionary_encode().indices)
    return np.flatnonzero(np.diff(codes.fill_null(-1).to_numpy(), prepend=-2))


def _join_rows(table: pa.Table, bounds: np.ndarray, listed: Sequence[str]) -> pa.RecordBatch:
    offsets = pa.array(bounds, pa.int32())
    columns = {name: table[name].combine_chunks() for name in table.column_names}
    firsts = {name: values.take(offsets[:-1]) for name, values in columns.items()}
    return pa.record_batch(firsts | {name: pa.ListArray.from_arrays(offsets, columns[name]) for name in listed})
