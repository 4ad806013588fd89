"""Share values with executors, as broadcasts or through Spark Connect."""

from __future__ import annotations

import functools
import logging
import math
import pickle
import threading
import uuid
import weakref
from collections import OrderedDict, deque
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from pyspark.sql import SparkSession

from sparkdl._base.logs import inform
from sparkdl._base.security import read_security
from sparkdl.backends.spark.connect.values import broadcast_via_connect
from sparkdl.backends.spark.serialization import from_bytes, from_file, hash_content, to_bytes
from sparkdl.compiled.cache import list_cached_kernels, read_trusted_file, receive_kernels
from sparkdl.compiled.dispatch import are_kernels_requested
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import OUT_OF_MEMORY, SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import use_driver_python

if TYPE_CHECKING:
    from pyspark import Broadcast  # absent from the Connect-only client package

log = logging.getLogger(__name__)


MAX_KEPT = 8  # unpickled values that a worker keeps
HEAP_SHARE = 0.6  # of a JVM's heap, that a broadcast can take beside Spark's own objects
LARGE_BYTES = 256 << 20  # any heap that Spark accepts holds a smaller broadcast


class SharedValue[T](Protocol):
    """A small, picklable reference to a value that executors can read."""

    @property
    def value(self) -> T:
        """The shared value, cached in the worker process."""

    def read_once(self) -> T:
        """Return the broadcast value without caching it in the worker process."""

    def destroy(self) -> None:
        """Free the memory and disk space of the broadcast value, as far as Spark allows."""


class BroadcastValue[T]:
    """A small, picklable reference to a Spark broadcast.

    Arrays are broadcast directly. Other values go through cloudpickle, because they may hold classes from a notebook or
    the main script. Each worker process unpickles them once, and maps their arrays from a file shared by the executor.
    Reading the value gives the process access to `kernels`, the driver's cache files.
    """

    def __init__(self, broadcast: Broadcast[Any], key: int | None, kernels: BroadcastValue[Any] | None = None) -> None:
        self._broadcast, self._key = broadcast, key
        self._kernels = kernels
        self._obsolete = () if key is None else tuple(_destroyed.copy())  # Spark does not tell the Python workers

    @property
    def value(self) -> T:
        """The broadcast value, cached in the worker process."""
        if (kernels := self._kernels) is not None:
            receive_kernels(lambda: kernels.value)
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
_driver_cache: dict[tuple[str, str], SharedValue[Any]] = {}  # on the driver, by session and content
_cleaners = weakref.WeakKeyDictionary[Any, Any]()  # by gateway
_driver_cache_lock = threading.Lock()


def share_with_tasks[T](spark: SparkSession, value: T) -> SharedValue[T]:
    """Broadcast a value to the tasks of a classic or Spark Connect session, and return a picklable reference."""
    use_driver_python(spark)
    if is_connect_session(spark):
        return broadcast_via_connect(spark, value)
    if isinstance(value, np.ndarray):
        sent: Any = _ArrayAsBytes(value) if read_security(spark).encrypts_disks else value
        return BroadcastValue(_broadcast(spark, sent, value.nbytes), None)
    is_local = spark.sparkContext._jsc.sc().isLocal()  # its workers read the driver's cache
    paths = () if is_local or not are_kernels_requested() else tuple(list_cached_kernels())
    kernels = _broadcast_kernels(spark, spark.sparkContext.applicationId, paths) if paths else None
    return _broadcast_pickled(spark, value, kernels)


def _broadcast_pickled[T](spark: SparkSession, value: T, kernels: BroadcastValue[Any] | None) -> BroadcastValue[T]:
    data = to_bytes(value)
    # Spark's ids start anew in each application, so a destroyed one would later stand for a live value.
    return BroadcastValue(_broadcast(spark, data, len(data)), uuid.uuid4().int, kernels)


@functools.lru_cache(maxsize=1)
def _broadcast_kernels(spark: SparkSession, application: str, paths: tuple[Path, ...]) -> BroadcastValue[Any]:
    """Broadcast the trusted files of the compiled-kernel cache, once per application. Workers memory-map them."""
    files = {f"{path.parent.name}/{path.name}": content for path in paths if (content := read_trusted_file(path))}
    shared = _broadcast_pickled(spark, {name: np.frombuffer(file, np.uint8) for name, file in files.items()}, None)
    _delete_file_when_unused(shared._broadcast)
    return shared


def broadcast_cached[T](spark: SparkSession, value: T, *, owner: object = None) -> SharedValue[T]:
    """Broadcast a value to Spark tasks, reusing an earlier broadcast with the same content. No cleanup is needed.

    This keeps a streaming query that scores every batch from filling the driver's disk with model copies. A value stays
    cached until `MAX_KEPT` newer ones have been shared, or until `owner` is garbage collected. Classic Spark then
    removes the value once no query refers to it.
    """
    session: Any = spark  # a Connect session has an id but no SparkContext
    key = session._session_id if is_connect_session(spark) else session.sparkContext.applicationId, hash_content(value)
    with _driver_cache_lock:
        shared = _driver_cache.pop(key, None)
        if shared is None:
            shared = share_with_tasks(spark, value)
            if isinstance(shared, BroadcastValue):
                _delete_file_when_unused(shared._broadcast)
            if isinstance(shared, BroadcastValue) and owner is not None:
                weakref.finalize(owner, _forget, key)
        _driver_cache[key] = shared
        for oldest in list(_driver_cache.copy())[:-MAX_KEPT]:
            _forget(oldest)
        return shared


def _forget(key: tuple[str, str]) -> None:
    """Evict a broadcast value from the driver's cache and the workers' caches. Safe to call from a finalizer."""
    shared = _driver_cache.pop(key, None)
    if isinstance(shared, BroadcastValue) and shared._key is not None:
        _destroyed.append(shared._key)


def _broadcast(spark: SparkSession, value: Any, nbytes: int) -> Broadcast[Any]:
    """Broadcast a value of `nbytes` bytes. Warn if it may exceed the executors' heap.

    Raises TrainingError if the driver's heap is too small.
    """
    context = spark.sparkContext
    needed = f"{math.ceil(nbytes / HEAP_SHARE / 2**30)}g"
    if nbytes > LARGE_BYTES and not context._jsc.sc().isLocal():
        heap_mb = context._jsc.sc().executorMemory()
        if nbytes > HEAP_SHARE * heap_mb * 2**20:
            inform(
                log,
                "A broadcast of %d MiB may not fit into the executors' heap of %d MiB. If executors fail, restart "
                "Spark with spark.executor.memory=%s",
                *(nbytes >> 20, heap_mb, needed),
            )
    try:
        return context.broadcast(value)
    except SPARK_ERRORS as error:
        if OUT_OF_MEMORY not in str(error):
            raise
        raise TrainingError(
            f"The heap of Spark's driver must hold the model's broadcast of {nbytes >> 20:,} MiB, but is too small. "
            f"Restart Spark with spark.driver.memory={needed} or more, and on a cluster also spark.executor.memory."
        ) from None


def _delete_file_when_unused(broadcast: Broadcast[Any]) -> None:
    """Make the JVM delete a broadcast's temporary file on the driver once the broadcast is garbage collected.

    Spark itself deletes only its copies of that file.
    """
    internals: Any = broadcast
    gateway = internals._sc._gateway
    java = gateway.jvm.java
    with suppress(TypeError, *SPARK_ERRORS):  # a platform may restrict Py4J
        if gateway not in _cleaners:
            _cleaners[gateway] = java.lang.ref.Cleaner.create()
        invoke = java.lang.invoke
        file = java.io.File(internals._path)
        signature = invoke.MethodType.methodType(java.lang.Boolean.TYPE)
        delete = invoke.MethodHandles.publicLookup().findVirtual(file.getClass(), "delete", signature).bindTo(file)
        action = invoke.MethodHandleProxies.asInterfaceInstance(java.lang.Class.forName("java.lang.Runnable"), delete)
        _cleaners[gateway].register(internals._jbroadcast, action)


def _deserialize_broadcast(broadcast: Broadcast[Any]) -> Any:
    """Deserialize a broadcast by mapping Spark's local file, or from memory if Spark encrypts its files."""
    path = None if broadcast._sc is not None else getattr(broadcast, "_path", None)
    return from_bytes(broadcast.value) if path is None else from_file(path)
