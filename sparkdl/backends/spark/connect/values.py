"""Transfer Python values over Spark Connect: to tasks in closures or artifacts, and back in DataFrame rows."""

from __future__ import annotations

import functools
import os
import pickle
import tempfile
import uuid
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark import cloudpickle
from pyspark.sql import SparkSession
from pyspark.sql.types import BinaryType, IntegerType, StructField, StructType

from sparkdl._base.security import read_security
from sparkdl.backends.spark.serialization import from_bytes, from_file, to_bytes
from sparkdl.storage.encryption import decrypt, encrypt, generate_key

SMALL = 256 << 10  # limit for embedded values, which are resent with every request about a DataFrame
ROW_BYTES = 4 << 20  # Connect limits messages, and its server needs several times the memory of a row
# node: receiving tree node. source: sender. place: index of this chunk within the value.
NUMBER_FIELDS = [StructField(name, IntegerType()) for name in ("node", "source", "place")]
VALUES = StructType([*NUMBER_FIELDS, StructField("bytes", BinaryType())])


class ConnectBroadcastValue[T]:
    """A broadcast value for Spark Connect, held as pickled bytes or as the name of an uploaded file (artifact).

    Args:
        kept: Whether worker processes cache the value for later tasks.
        data: Pickled value, or None if it is in an artifact.
        name: File name of the artifact.
        left: Size of the artifact, which the server keeps until the session ends.
        key: The key that the artifact is encrypted with, or "".
    """

    def __init__(self, kept: bool, data: bytes | None, name: str = "", left: int = 0, *, key: str = "") -> None:
        self._key = key
        self._kept, self._data, self._name, self.left = kept, data, name, left

    @property
    def inline_payload_size(self) -> int:
        """The size of the pickled value inside this object, or 0 if the value was uploaded as a file instead."""
        return len(self._data or b"")

    @property
    def value(self) -> T:
        """The shared value, as read on a worker."""
        return self._read(self._kept)

    def read_once(self) -> T:
        """Return the broadcast value without caching it in the worker process."""
        return self._read(False)

    def _read(self, should_cache: bool) -> T:
        read: Any = _load_artifact if self._data is None else _load_bytes
        arguments = (self._name, self._key) if self._data is None else (self._data,)
        result: T = (read if should_cache else read.__wrapped__)(*arguments)
        return result

    def destroy(self) -> None:
        """Free the pickled value held in this object. A file uploaded to the Spark Connect server cannot be deleted."""
        self._data = None


def broadcast_via_connect[T](spark: SparkSession, value: T, max_inline_bytes: int = SMALL) -> ConnectBroadcastValue[T]:
    """Broadcast a value to Spark Connect tasks, and return a reference to it.

    A pickle of up to `max_inline_bytes` is embedded in the reference. A larger one is uploaded as a session artifact.
    """
    data = to_bytes(value, lead=0)
    kept = not isinstance(value, np.ndarray)  # arrays are read once, and may be large
    if len(data) <= max_inline_bytes:
        return ConnectBroadcastValue(kept, data)
    key = generate_key() if read_security(spark).encrypts_disks else ""  # Spark stores artifacts as they are
    with tempfile.TemporaryDirectory() as folder:
        path = os.path.join(folder, f"sparkdl-{uuid.uuid4().hex}")
        Path(path).write_bytes(encrypt(key, data) if key else data)
        spark.addArtifacts(path, file=True)
    return ConnectBroadcastValue(kept, None, os.path.basename(path), len(data), key=key)


def pickle_to_arrow_batches(node: int, source: int, value: Any) -> Iterator[pa.RecordBatch]:
    """Pickle a task's result and yield it in chunks as Arrow batches, so that a DataFrame can carry it.

    `source` is the index of the sending task, and `node` is the receiving node of the aggregation tree.
    """
    data = memoryview(cloudpickle.dumps(value))  # type: ignore[no-untyped-call]
    for place, start in enumerate(range(0, len(data), ROW_BYTES)):
        numbers = [pa.array([number], pa.int32()) for number in (node, source, place)]
        yield pa.RecordBatch.from_arrays([*numbers, pa.array([data[start : start + ROW_BYTES]])], VALUES.names)


def unpickle_from_arrow_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[int, Any]]:
    """Unpickle the task results that `pickle_to_arrow_batches` wrote. Yield (task index, value) in order."""
    chunks_by_source: dict[int, dict[int, pa.Buffer]] = {}
    for batch in batches:
        _, sources, places, chunks = batch.columns
        for source, place, chunk in zip(sources.to_pylist(), places.to_pylist(), chunks, strict=True):
            chunks_by_source.setdefault(source, {})[place] = chunk.as_buffer()
    for source in sorted(chunks_by_source):
        chunks = chunks_by_source.pop(source)
        yield source, pickle.loads(b"".join(chunks[place] for place in sorted(chunks)))


_load_bytes = functools.lru_cache(maxsize=4)(from_bytes)


@functools.lru_cache(maxsize=4)
def _load_artifact(name: str, key: str) -> Any:
    from pyspark import SparkFiles  # absent from the Connect-only client package

    if not key:
        return from_file(SparkFiles.get(name))  # the workers of an executor share the mapped arrays
    return from_bytes(decrypt(key, Path(SparkFiles.get(name)).read_bytes()))
