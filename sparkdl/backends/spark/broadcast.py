"""Values that a driver shares with its executors: through broadcasts or, by Spark Connect, as it can."""

from __future__ import annotations

import threading
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

import numpy as np
from pyspark.sql import SparkSession

from sparkdl.backends.spark.connect.values import share_by_connect
from sparkdl.backends.spark.serialization import content, from_bytes, from_file, to_bytes
from sparkdl.data.spark.session import is_connect, use_own_python

if TYPE_CHECKING:
    from pyspark import Broadcast  # which a client of Spark Connect alone lacks

__all__ = ["BroadcastValue", "SharedValue", "share", "share_once"]

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

MAX_KEPT = 8  # unpickled values that a worker keeps


class SharedValue(Protocol[T_co]):
    """A reference to a shared value, which pickles small."""

    @property
    def value(self) -> T_co:
        """The value, on a worker."""

    def read_once(self) -> T_co:
        """The value, on a worker, which does not keep it."""

    def destroy(self) -> None:
        """Remove the value, as far as Spark lets it be removed."""


class BroadcastValue(Generic[T]):
    """A reference to a broadcast value, which pickles small.

    Arrays are broadcast as they are. Other values may hold classes defined in a notebook or in the main script, which
    only cloudpickle can handle: they are broadcast as its bytes, and a worker process unpickles them once. The arrays
    in them are memory that all processes of an executor have in common.
    """

    def __init__(self, broadcast: Broadcast[Any], key: int | None) -> None:
        self._broadcast, self._key = broadcast, key

    @property
    def value(self) -> T:
        """The value, on a worker."""
        if self._key is None:
            return self._broadcast.value  # type: ignore[no-any-return]
        if self._key not in _kept:
            _kept[self._key] = _read(self._broadcast)
            while len(_kept) > MAX_KEPT:
                _kept.popitem(last=False)
        return _kept[self._key]  # type: ignore[no-any-return]

    def read_once(self) -> T:
        """The value, on a worker, which does not keep it."""
        value = self.value
        vars(self._broadcast).pop("_value", None)
        return value

    def destroy(self) -> None:
        """Remove the value everywhere, its file on the driver with it."""
        self._broadcast.destroy()


_kept: OrderedDict[int, Any] = OrderedDict()
_sent: OrderedDict[tuple[str, str], SharedValue[Any]] = OrderedDict()  # on the driver, by session and content
_sending = threading.Lock()


def share(spark: SparkSession, value: T) -> SharedValue[T]:
    """Makes a value available to the tasks of a session."""
    use_own_python(spark)
    if is_connect(spark):
        return share_by_connect(spark, value)
    context = spark.sparkContext
    if isinstance(value, np.ndarray):
        return BroadcastValue(context.broadcast(value), None)
    broadcast: Broadcast[Any] = context.broadcast(to_bytes(value))
    return BroadcastValue(broadcast, int(broadcast._jbroadcast.id()))


def share_once(spark: SparkSession, value: T) -> SharedValue[T]:
    """As `share`, for values that nobody destroys: of the same content, one is sent, however often it is asked for.

    So a stream that scores each of its batches with a model does not fill the driver's disk with copies of it. Spark
    removes a value from the executors once no query refers to it and `MAX_KEPT` others have been shared since.
    """
    own: Any = spark  # a session of Spark Connect has a number in place of a context
    key = own._session_id if is_connect(spark) else own.sparkContext.applicationId, content(value)
    with _sending:
        if key not in _sent:
            _sent[key] = share(spark, value)
            while len(_sent) > MAX_KEPT:
                _sent.popitem(last=False)
        _sent.move_to_end(key)
        return _sent[key]


def _read(broadcast: Broadcast[Any]) -> Any:
    """The value of a broadcast: from the file that Spark keeps of it on each host, unless it encrypts its files."""
    path = None if broadcast._sc is not None else getattr(broadcast, "_path", None)
    return from_bytes(broadcast.value) if path is None else from_file(path)
