"""Share values with executors, as broadcasts or through Spark Connect."""

from __future__ import annotations

import pickle
import threading
import uuid
from collections import OrderedDict, deque
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import numpy as np
from pyspark.sql import SparkSession

from sparkdl._security import read_security
from sparkdl.backends.spark.connect.values import broadcast_via_connect
from sparkdl.backends.spark.serialization import from_bytes, from_file, hash_content, to_bytes
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import use_driver_python

if TYPE_CHECKING:
    from pyspark import Broadcast  # absent from the Connect-only client package


T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

MAX_KEPT = 8  # unpickled values that a worker keeps


class SharedValue(Protocol[T_co]):
    """A small, picklable reference to a value that executors can read."""

    @property
    def value(self) -> T_co:
        """The shared value, cached in the worker process."""

    def read_once(self) -> T_co:
        """Return the broadcast value without caching it in the worker process."""

    def destroy(self) -> None:
        """Free the memory and disk space of the broadcast value, as far as Spark allows."""


class BroadcastValue(Generic[T]):
    """A small, picklable reference to a Spark broadcast.

    Arrays are broadcast directly. Other values go through cloudpickle, because they may hold classes from a notebook or
    the main script. Each worker process unpickles them once, and maps their arrays from a file shared by the executor.
    """

    def __init__(self, broadcast: Broadcast[Any], key: int | None) -> None:
        self._broadcast, self._key = broadcast, key
        self._obsolete = () if key is None else tuple(_destroyed)  # Spark does not tell the Python workers

    @property
    def value(self) -> T:
        """The broadcast value, cached in the worker process."""
        if self._key is None:
            return self._broadcast.value  # type: ignore[no-any-return]
        if self._key not in _worker_cache:
            for key in self._obsolete:
                _worker_cache.pop(key, None)
            _worker_cache[self._key] = _deserialize_broadcast(self._broadcast)
            while len(_worker_cache) > MAX_KEPT:
                _worker_cache.popitem(last=False)
        return _worker_cache[self._key]  # type: ignore[no-any-return]

    def read_once(self) -> T:
        """Return the value and drop the broadcast's cached copy."""
        value = self.value
        vars(self._broadcast).pop("_value", None)
        return value

    def destroy(self) -> None:
        """Remove the broadcast from all executors and from the driver's disk."""
        if self._key is not None:
            _destroyed.append(self._key)
        self._broadcast.destroy()


class _ArrayAsBytes:
    """Unpickles as the array. PySpark's encrypting stream fails on the buffers that large arrays are pickled as."""

    def __init__(self, array: Any) -> None:
        self._array = array

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (pickle.dumps(self._array),)


_worker_cache: OrderedDict[int, Any] = OrderedDict()
_destroyed = deque[int](maxlen=8 * MAX_KEPT)  # on the driver
_driver_cache: OrderedDict[tuple[str, str], SharedValue[Any]] = OrderedDict()  # on the driver, by session and content
_driver_cache_lock = threading.Lock()


def share_with_tasks(spark: SparkSession, value: T) -> SharedValue[T]:
    """Broadcast a value to the tasks of a classic or Spark Connect session, and return a picklable reference."""
    use_driver_python(spark)
    if is_connect_session(spark):
        return broadcast_via_connect(spark, value)
    context = spark.sparkContext
    if isinstance(value, np.ndarray):
        sent: Any = _ArrayAsBytes(value) if read_security(spark).encrypts_disks else value
        return BroadcastValue(context.broadcast(sent), None)
    # Spark's ids start anew in each application, so a destroyed one would later stand for a live value.
    return BroadcastValue(context.broadcast(to_bytes(value)), uuid.uuid4().int)


def broadcast_cached(spark: SparkSession, value: T) -> SharedValue[T]:
    """Broadcast a value to Spark tasks, reusing an earlier broadcast with the same content. No cleanup is needed.

    This keeps a streaming query that scores every batch from filling the driver's disk with model copies. Spark removes
    a value once no query refers to it and `MAX_KEPT` newer values have been shared.
    """
    session: Any = spark  # a Connect session has an id but no SparkContext
    key = session._session_id if is_connect_session(spark) else session.sparkContext.applicationId, hash_content(value)
    with _driver_cache_lock:
        if key not in _driver_cache:
            _driver_cache[key] = share_with_tasks(spark, value)
            while len(_driver_cache) > MAX_KEPT:
                _driver_cache.popitem(last=False)
        _driver_cache.move_to_end(key)
        return _driver_cache[key]


def _deserialize_broadcast(broadcast: Broadcast[Any]) -> Any:
    """Deserialize a broadcast by mapping Spark's local file, or from memory if Spark encrypts its files."""
    path = None if broadcast._sc is not None else getattr(broadcast, "_path", None)
    return from_bytes(broadcast.value) if path is None else from_file(path)
