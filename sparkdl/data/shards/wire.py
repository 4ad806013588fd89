"""Compact serialization of training rows for Spark's shuffle, which copies each byte about ten times."""

from __future__ import annotations

import json
import math

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array

NARROW_DTYPES = ("uint8", "int16", "int32")  # candidate dtypes for integer features, smallest first


def serialize_rows(rows: pa.RecordBatch) -> bytes:
    """Serialize a block of shard rows as a compressed Arrow stream for Spark's shuffle.

    Integer features are sent in a smaller dtype if all their values fit.
    """
    dtype, shape = _get_feature_dtype_and_count(rows)
    if dtype.kind in "iu" and dtype.itemsize > 1:
        x = _view_features_as_numpy(rows, dtype)
        low, high = x.min(), x.max()
        for name in NARROW_DTYPES:
            limits = np.iinfo(name)
            if np.dtype(name).itemsize < dtype.itemsize and limits.min <= low and high <= limits.max:
                rows = _replace_feature_column(rows, x.astype(name), shape)
                break
    sink = pa.BufferOutputStream()
    with pa.ipc.new_stream(sink, rows.schema, options=pa.ipc.IpcWriteOptions(compression="lz4")) as out:
        out.write_batch(rows)
    return sink.getvalue().to_pybytes()  # type: ignore[no-any-return]


def deserialize_rows(data: pa.Buffer | Array) -> pa.RecordBatch:
    """Restore a block of shard rows, with its original feature dtype, from the output of `serialize_rows`."""
    rows = pa.ipc.open_stream(data).read_next_batch()
    dtype, shape = _get_feature_dtype_and_count(rows)
    sent = rows.schema.field("x").type.byte_width // shape
    if dtype.kind not in "iu" or sent == dtype.itemsize:
        return rows
    name = next(name for name in NARROW_DTYPES if np.dtype(name).itemsize == sent)
    return _replace_feature_column(rows, _view_features_as_numpy(rows, np.dtype(name)).astype(dtype), shape)


def _get_feature_dtype_and_count(rows: pa.RecordBatch) -> tuple[np.dtype, int]:
    """Return the storage dtype of the features and their number per row."""
    metadata = rows.schema.field("x").metadata
    return np.dtype(metadata[b"dtype"].decode()), math.prod(json.loads(metadata[b"shape"]))


def _view_features_as_numpy(rows: pa.RecordBatch, dtype: np.dtype) -> Array:
    x = rows.column("x")
    width = x.type.byte_width
    return np.frombuffer(x.buffers()[1], np.uint8)[x.offset * width : (x.offset + len(x)) * width].view(dtype)


def _replace_feature_column(rows: pa.RecordBatch, x: Array, width: int) -> pa.RecordBatch:
    index = rows.schema.get_field_index("x")
    kind = pa.binary(width * x.itemsize)
    column = pa.FixedSizeBinaryArray.from_buffers(kind, rows.num_rows, [None, pa.py_buffer(x)])
    return rows.set_column(index, rows.schema.field("x").with_type(kind), column)
