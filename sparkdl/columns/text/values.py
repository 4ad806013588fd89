"""Serialization of text, image and sparse vector columns, whose size varies from row to row.

Each value is stored as a byte string (its payload): words, token IDs, pixels, sparse entries or an embedding. Its input
hash, byte count (0 if missing) and truncation flag are stored with the row's fixed-size columns. Payloads do not affect
which worker or validation split gets a row, so rounding differences in embeddings cannot move rows.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple, cast

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import Kind, Markers, TableColumn
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.io.normalize import decode_arrow_encodings

HASH, SIZE, TRUNCATED = range(3)  # positions in a header


class Payloads(NamedTuple):
    """A text, image or sparse vector column, serialized to one byte string per row.

    `payloads` holds the bytes to store, such as embeddings. `identities` holds the inputs that they were computed from,
    for reproducible row hashes. `truncated` marks texts that were too long. `sources` holds the images that a
    fine-tuned encoder reads, by row.
    """

    payloads: Sequence[bytes]
    identities: Sequence[bytes]
    truncated: Array | bool = False
    sources: Mapping[int, bytes | Array] | None = None


@dataclass(frozen=True)
class VariableLengthKind(Kind):
    """Base class of the column kinds that store a byte string per value. Their `Feature` encodes these strings."""

    stored_dtype = "(3,)u8"
    is_variable_length = True
    _batch_rows = 2048  # rows that are processed at once

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        # pandas types an empty column as float64.
        is_empty = pa.types.is_null(arrow_type) or pa.types.is_floating(arrow_type)
        source = "nothing" if is_empty else self.infer_source(name, arrow_type)
        return TableColumn(name, self, source, arrow_type=arrow_type)

    def find_missing(self, stored: Array) -> Array:
        return np.asarray(stored[:, SIZE] == 0)

    def _select_values(self, rows: pa.RecordBatch, name: str) -> pa.Array:
        """Return the input values to serialize for the column `name`."""
        return decode_arrow_encodings(rows.column(name))

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        """Convert N > 0 values to byte strings, in place of `read`. Add invalid rows to `problems`."""
        raise NotImplementedError

    def serialize_examples(
        self, name: str, values: pa.Array, labels: pa.RecordBatch, missing: Markers, problems: InvalidRowCollector
    ) -> Payloads:
        """Serialize a column's values for training or evaluation. A subclass may include `labels` in the input."""
        return self._serialize(name, values, missing, problems)

    def count_truncated(
        self, name: str, values: Payloads, others: Sequence[Payloads], problems: InvalidRowCollector
    ) -> None:
        """Record in `problems` how many rows are truncated for the network. `others` are the other serialized columns.

        :meta private:
        """

    def compress_payloads(self, values: Payloads, keeps_originals: bool) -> Sequence[bytes]:
        """Return the byte strings that the shards store. With `keeps_originals`, images stay whole."""
        return values.payloads


def max_batch_rows(columns: Sequence[TableColumn]) -> int | None:
    """Return the maximum number of rows per preprocessing batch, which limits memory use.

    Return None if there is no text, image or sparse vector column.
    """
    return min((c.kind._batch_rows for c in columns if isinstance(c.kind, VariableLengthKind)), default=None)


def serialize_variable_length_columns(
    columns: Sequence[TableColumn],
    batch: pa.RecordBatch,
    missing: Sequence[str],
    problems: InvalidRowCollector,
    records: Array,
) -> Array | None:
    """Serialize a batch's text, image and sparse vector columns to one byte string per row (N,).

    Each value's hash and size are written to the fixed-size `records` (N,), in place.

    Return None if no column varies in length. Invalid rows are added to `problems`.
    """
    by_column = serialize_columns(columns, batch, missing, problems, records)
    return join_payloads(records, {i: values.payloads for i, values in by_column.items()})


def serialize_columns(
    columns: Sequence[TableColumn],
    batch: pa.RecordBatch,
    missing: Sequence[str],
    problems: InvalidRowCollector,
    records: Array,
    labels: pa.RecordBatch | None = None,
) -> dict[int, Payloads]:
    """Serialize the variable-length columns, and write their headers to `records`, in place.

    Return the payloads by column index. `labels` holds the label columns in training and evaluation, and is else None.
    """
    by_column = {}
    for i, column in enumerate(columns):
        if not isinstance(column.kind, VariableLengthKind):
            continue
        if column.source == "nothing" or not len(batch):
            values = Payloads([b""] * len(batch), [b""] * len(batch))
        else:
            raw = column.kind._select_values(batch, column.name)
            if labels is None:
                values = column.kind._serialize(column.name, raw, missing, problems)
            else:
                values = column.kind.serialize_examples(column.name, raw, labels, missing, problems)
        digests = b"".join(blake2b(identity, digest_size=8).digest() for identity in values.identities)
        headers = records[f"f{i}"]
        headers[:, HASH], headers[:, TRUNCATED] = np.frombuffer(digests, "<u8"), values.truncated
        headers[:, SIZE] = list(map(len, values.payloads))
        by_column[i] = values
    kinds = {i: cast(VariableLengthKind, columns[i].kind) for i in by_column}
    for i, kind in kinds.items():
        kind.count_truncated(columns[i].name, by_column[i], [by_column[k] for k in kinds if k != i], problems)
    return by_column


def join_payloads(records: Array, by_column: Mapping[int, Sequence[bytes] | Array]) -> Array | None:
    """Concatenate the columns' byte strings by row, if there are any. Write their sizes to `records`, in place."""
    for i, payloads in by_column.items():
        records[f"f{i}"][:, SIZE] = list(map(len, payloads))
    return np.array(list(map(b"".join, zip(*by_column.values(), strict=True))), object) if by_column else None


def split_row_bytes_by_column(columns: Sequence[TableColumn], records: Array, payloads: Array) -> dict[int, Array]:
    """Separate each row's concatenated text, image and sparse vector bytes into their columns.

    Return a dict that maps each such column's index to an array (N,) of byte strings.
    """
    by_column, starts = {}, np.zeros(len(records), np.uint64)
    for i, column in enumerate(columns):
        if column.is_variable_length:
            stops = starts + records[f"f{i}"][:, SIZE]
            rows = zip(payloads, starts.tolist(), stops.tolist(), strict=True)
            by_column[i], starts = np.array([row[start:stop] for row, start, stop in rows], object), stops
    return by_column
