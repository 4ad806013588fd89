"""Python values by Spark Connect: to the tasks with the code or as files, and back in the rows of a DataFrame."""

from __future__ import annotations

import functools
import os
import pickle
import tempfile
import uuid
from collections.abc import Iterable, Iterator
from typing import Any, Generic, TypeVar

import numpy as np
import pyarrow as pa
from pyspark import cloudpickle
from pyspark.sql import SparkSession
from pyspark.sql.types import BinaryType, IntegerType, StructField, StructType

__all__ = ["VALUES", "ConnectValue", "received", "sent", "share_by_connect"]

T = TypeVar("T")

SMALL = 256 << 10  # bytes that may be sent again with every request that concerns a DataFrame
ROW_BYTES = 4 << 20  # Connect limits messages, and its server needs several times the memory of a row
# node: who is to have the value. source: whose it is. place: of these bytes among the value's.
VALUES = StructType(
    [
        StructField("node", IntegerType()),
        StructField("source", IntegerType()),
        StructField("place", IntegerType()),
        StructField("bytes", BinaryType()),
    ]
)


class ConnectValue(Generic[T]):
    """A reference to a value that tasks can read: its pickled bytes, or the name of a file that holds them.

    kept: whether a worker process keeps the value for its later tasks. enclosed: how many bytes pickle with the
    reference. left: how many the session keeps until it ends, since Spark Connect removes no file before.
    """

    def __init__(self, kept: bool, data: bytes | None, name: str = "", left: int = 0) -> None:
        self._kept, self._data, self._name, self.left = kept, data, name, left

    @property
    def enclosed(self) -> int:
        return len(self._data or b"")

    @property
    def value(self) -> T:
        """The value, on a worker."""
        read: Any = _in_file if self._data is None else _unpickled
        found: T = (read if self._kept else read.__wrapped__)(self._name if self._data is None else self._data)
        return found

    def read_once(self) -> T:
        """The value, on a worker, whose process does not keep it."""
        read: Any = _in_file if self._data is None else _unpickled
        found: T = read.__wrapped__(self._name if self._data is None else self._data)
        return found

    def destroy(self) -> None:
        """Forgets the bytes."""
        self._data = None


def share_by_connect(spark: SparkSession, value: T, most: int = SMALL) -> ConnectValue[T]:
    """Makes a value available to the tasks of a session. most: bytes that may travel with the code."""
    data: bytes = cloudpickle.dumps(value)  # type: ignore[no-untyped-call]
    kept = not isinstance(value, np.ndarray)  # those are read once, and may be large
    if len(data) <= most:
        return ConnectValue(kept, data)
    with tempfile.TemporaryDirectory() as folder:
        path = os.path.join(folder, f"sparkdl-{uuid.uuid4().hex}")
        with open(path, "wb") as f:
            f.write(data)
        spark.addArtifacts(path, file=True)
    return ConnectValue(kept, None, os.path.basename(path), len(data))


def sent(node: int, source: int, value: Any) -> Iterator[pa.RecordBatch]:
    """Yields a value as rows of VALUES."""
    data = memoryview(cloudpickle.dumps(value))  # type: ignore[no-untyped-call]
    for place, start in enumerate(range(0, len(data), ROW_BYTES)):
        numbers = [pa.array([number], pa.int32()) for number in (node, source, place)]
        yield pa.RecordBatch.from_arrays([*numbers, pa.array([data[start : start + ROW_BYTES]])], VALUES.names)


def received(batches: Iterable[pa.RecordBatch]) -> Iterator[tuple[int, Any]]:
    """Yields (source, value) from rows of VALUES, in the order of the sources."""
    found: dict[int, dict[int, pa.Buffer]] = {}
    for batch in batches:
        _, sources, places, chunks = batch.columns
        for source, place, chunk in zip(sources.to_pylist(), places.to_pylist(), chunks, strict=True):
            found.setdefault(source, {})[place] = chunk.as_buffer()
    for source in sorted(found):
        chunks = found.pop(source)
        yield source, pickle.loads(b"".join(chunks[place] for place in sorted(chunks)))


_unpickled = functools.lru_cache(maxsize=4)(pickle.loads)


@functools.lru_cache(maxsize=4)
def _in_file(name: str) -> Any:
    from pyspark import SparkFiles  # which a client of Spark Connect alone lacks

    with open(SparkFiles.get(name), "rb") as f:
        return pickle.load(f)
