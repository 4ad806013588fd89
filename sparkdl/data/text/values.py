"""Serialization of text, image and sparse vector columns, whose size varies from row to row.

Each value is stored as a byte string (its payload): words, token IDs, pixels, sparse entries or an embedding. Its input
hash, byte count (0 if missing) and truncation flag are stored with the row's fixed-size columns. Payloads do not affect
which worker or validation split gets a row, so rounding differences in embeddings cannot move rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.io.columns import null_mask, to_numpy_vector
from sparkdl.data.io.normalize import decode_arrow_encodings, trim_and_mask_missing
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.tabular.column_types import Image, SparseVector, Text
from sparkdl.data.tabular.columns import TableColumn
from sparkdl.data.text.ngrams import split_words
from sparkdl.data.vision.decode import spark_image_to_array
from sparkdl.errors import DataError
from sparkdl.inputs import SparseVectorBatch

__all__ = ["SIZE", "TRUNCATED", "max_batch_rows", "serialize_variable_length_columns", "split_row_bytes_by_column"]

HASH, SIZE, TRUNCATED = range(3)  # positions in a header
MAX_WORDS = 1000  # default max_length for n-grams
CHARS_PER_TOKEN = 64  # text is cut to this many characters per allowed token before it is tokenized
TEXT_ROWS, IMAGE_ROWS = 2048, 64  # rows that are processed at once


class _SerializedColumnValues(NamedTuple):
    """A text, image or sparse vector column, serialized to one byte string per row.

    `payloads` holds the bytes to store, such as embeddings. `identities` holds the inputs that they were computed from,
    for reproducible row hashes. `truncated` marks texts that were too long.
    """

    payloads: Sequence[bytes]
    identities: Sequence[bytes]
    truncated: Array | bool = False


def max_batch_rows(columns: Sequence[TableColumn]) -> int | None:
    """Return the maximum number of rows per preprocessing batch, which limits memory use.

    Return None if there is no text, image or sparse vector column.
    """
    return min(
        (IMAGE_ROWS if isinstance(c.kind, Image) else TEXT_ROWS for c in columns if c.is_variable_length), default=None
    )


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
    payloads = []
    for i, column in enumerate(columns):
        if not column.is_variable_length:
            continue
        values = _serialize_column(column, decode_arrow_encodings(batch.column(column.name)), missing, problems)
        digests = b"".join(blake2b(identity, digest_size=8).digest() for identity in values.identities)
        headers = records[f"f{i}"]
        headers[:, HASH], headers[:, TRUNCATED] = np.frombuffer(digests, "<u8"), values.truncated
        headers[:, SIZE] = list(map(len, values.payloads))
        payloads.append(values.payloads)
    return np.array(list(map(b"".join, zip(*payloads, strict=True))), object) if payloads else None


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


def _serialize_column(
    column: TableColumn, values: pa.Array, missing: Sequence[str], problems: InvalidRowCollector
) -> _SerializedColumnValues:
    kind = column.kind
    if column.source == "nothing" or not len(values):
        return _SerializedColumnValues([b""] * len(values), [b""] * len(values))
    if isinstance(kind, Image):
        return _preprocess_or_embed_images(column.name, kind, values, problems)
    if isinstance(kind, SparseVector):
        return _serialize_sparse_vectors(column.name, kind.size, values, problems)
    assert isinstance(kind, Text)
    limit = kind.get_encoder().in_shape[0] if kind.encoder else kind.max_length or MAX_WORDS
    full = trim_and_mask_missing(values, missing).fill_null("")
    texts = pc.utf8_slice_codeunits(full, 0, CHARS_PER_TOKEN * limit).to_pylist()
    result = _tokenize_or_embed_texts(kind, texts) if kind.encoder else _serialize_normalized_words(texts, limit)
    was_cut = to_numpy_vector(pc.utf8_length(full), np.int64) > CHARS_PER_TOKEN * limit
    return result._replace(truncated=result.truncated | was_cut)


def _serialize_normalized_words(texts: Sequence[str], max_words: int) -> _SerializedColumnValues:
    payloads, truncated = [], []
    for words in map(split_words, texts):
        payloads.append(" ".join(words[:max_words]).encode())
        truncated.append(len(words) > max_words)
    return _SerializedColumnValues(payloads, payloads, np.array(truncated))


def _tokenize_or_embed_texts(column_kind: Text, texts: Sequence[str]) -> _SerializedColumnValues:
    encoder = column_kind.get_encoder()
    assert hasattr(encoder.processor, "tokenize")
    tokens = encoder.processor.tokenize(texts)
    ids = [row.tobytes() for row in np.split(tokens.ids.astype(np.int32), np.cumsum(tokens.lengths)[:-1])]
    if column_kind.is_fine_tuned:
        return _SerializedColumnValues(ids, ids, tokens.truncated)
    vectors = encoder.embed_preprocessed(tokens.to_padded_matrix()).astype(np.float32)
    payloads = [vector.tobytes() if row else b"" for row, vector in zip(ids, vectors, strict=True)]
    return _SerializedColumnValues(payloads, ids, tokens.truncated)


def _preprocess_or_embed_images(
    name: str, column_kind: Image, values: pa.Array, problems: InvalidRowCollector
) -> _SerializedColumnValues:
    encoder, payloads, identities = column_kind.get_encoder(), [b""] * len(values), [b""] * len(values)
    for start in range(0, len(values), IMAGE_ROWS):
        pixels = {}
        for row, value in enumerate(values.slice(start, IMAGE_ROWS).to_pylist(), start):
            if not value:
                continue
            try:
                is_file = isinstance(value, bytes)
                image: Any = value if is_file else spark_image_to_array(value, 3)
                pixels[row] = encoder.processor([image])[0]
                identities[row] = value if is_file else value["data"]
            except (DataError, TypeError, ValueError) as e:
                problems.add(name, "not an image", np.array([row]), str(e))
        if pixels:
            x = np.stack(list(pixels.values()))
            for row, result in zip(
                pixels,
                x if column_kind.is_fine_tuned else encoder.embed_preprocessed(x).astype(np.float32),
                strict=True,
            ):
                payloads[row] = result.tobytes()
    return _SerializedColumnValues(payloads, identities)


def _serialize_sparse_vectors(
    name: str, size: int, values: pa.Array, problems: InvalidRowCollector
) -> _SerializedColumnValues:
    """Serialize the indices and values of the nonzero elements of each Spark ML vector or array in a column."""
    is_struct = pa.types.is_struct(values.type)
    elements = values.flatten()[3] if is_struct else values
    counts = to_numpy_vector(pc.list_value_length(elements), np.int64)
    rows, lengths = np.repeat(np.arange(len(values)), counts), counts
    indices = np.arange(len(rows)) - (counts.cumsum() - counts)[rows]
    if is_struct:
        types, sizes, positions, _ = values.flatten()
        sparse = (to_numpy_vector(types, np.int8) == 0) & (
            to_numpy_vector(pc.list_value_length(positions), np.int64) == counts
        )
        lengths = np.where(sparse, to_numpy_vector(sizes, np.int64), counts)
        indices[sparse[rows]] = to_numpy_vector(positions.filter(pa.array(sparse)).flatten(), np.int64)
    wrong, weights = ~null_mask(values) & (lengths != size), to_numpy_vector(elements.flatten(), np.float32)
    problems.add(name, "wrong vector size", np.flatnonzero(wrong), f"{lengths[wrong.argmax()]}, expected {size}")
    outside = ((indices < 0) | (indices >= size)) & ~wrong[rows]
    problems.add(name, "index outside the vector", np.unique(rows[outside]), f"size {size}")
    problems.add(name, "NaN or infinite", np.unique(rows[~np.isfinite(weights)]), "an entry is not finite")
    kept = weights != 0
    offsets = np.searchsorted(rows[kept], np.arange(len(values) + 1))
    cells = SparseVectorBatch(offsets, indices[kept], weights[kept]).serialize_vectors().tolist()
    return _SerializedColumnValues(cells, cells)
