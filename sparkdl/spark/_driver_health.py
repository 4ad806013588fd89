"""Detect that the driver's JVM has exited, has stopped its SparkContext or has run out of memory."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from sparkdl._base.logs import inform
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import MEMORY_ADVICE, SPARK_ENDED

if TYPE_CHECKING:
    from pyspark import SparkContext

log = logging.getLogger(__name__)


@dataclass
class _Recorder:
    """A JVM handler of uncaught exceptions, the Java map from thread to exception that it fills, and its user count."""

    handler: Any
    threads: Any
    users: int = 0


_recorders = WeakKeyDictionary[Any, _Recorder | None]()  # by gateway
_lock = threading.Lock()


@contextmanager
def watch_driver(context: SparkContext) -> Iterator[DriverHealth]:
    """Record the JVM's threads that die in the block, unless the application handles uncaught exceptions itself."""
    gateway: Any = context._gateway
    java_thread = gateway.jvm.java.lang.Thread
    with _lock:
        if gateway not in _recorders:
            _recorders[gateway] = _create_recorder(gateway.jvm.java)
        recorder = _recorders[gateway]
        if recorder is not None and not recorder.users and java_thread.getDefaultUncaughtExceptionHandler() is not None:
            recorder = None
        if recorder is not None:
            java_thread.setDefaultUncaughtExceptionHandler(recorder.handler)
            recorder.users += 1
    try:
        yield DriverHealth(context, None if recorder is None else recorder.threads)
    finally:
        if recorder is not None:
            with _lock, suppress(*SPARK_ENDED):
                recorder.users -= 1
                if not recorder.users:
                    java_thread.setDefaultUncaughtExceptionHandler(None)


class DriverHealth:
    """Checks the JVM of a classic session.

    Spark does not notice if one of its threads dies of an OutOfMemoryError. The job whose result that thread was
    reading then never ends.
    """

    def __init__(self, context: SparkContext, dead_threads: Any) -> None:
        self._scala: Any = context._jsc.sc()
        self._threads = dead_threads
        self._known = 0 if self._threads is None else self._threads.size()

    def find_failure(self) -> TrainingError | None:
        """Return why Spark cannot continue, or None if it can."""
        try:
            if (thread := self._find_thread_out_of_memory()) is not None:
                return TrainingError(f"Spark's driver ran out of memory in its thread {thread}. {MEMORY_ADVICE}")
            if self._scala.isStopped():
                return TrainingError("Spark has stopped. The driver's log gives the cause.")
        except SPARK_ENDED:
            return self._confirm_exit()
        return None

    def _confirm_exit(self) -> TrainingError | None:
        """Ask again, because a single call also fails if its connection was interrupted."""
        with suppress(*SPARK_ENDED):
            self._scala.isStopped()
            return None
        return TrainingError(
            "Spark's driver JVM has exited or no longer answers. Its log gives the cause. If the log just ends, the "
            "system probably killed it for lack of memory; raise spark.driver.memoryOverhead or free some memory."
        )

    def _find_thread_out_of_memory(self) -> str | None:
        if self._threads is None or self._threads.size() == self._known:
            return None
        threads = self._threads.keySet().toArray()
        for thread in list(threads)[self._known :]:
            self._known += 1
            error = self._threads.get(thread)
            inform(log, "thread %s of Spark's driver has died: %s", thread.getName(), error.toString())
            if "java.lang.OutOfMemoryError" in error.toString():
                return str(thread.getName())
        return None


def _create_recorder(java: Any) -> _Recorder | None:
    """Make a map's `put` method a handler, which needs neither a jar nor Py4J's callback server."""
    with suppress(*SPARK_ENDED):  # a platform may restrict the classes that Py4J reaches
        threads = java.util.Collections.synchronizedMap(java.util.LinkedHashMap())
        invoke = java.lang.invoke
        find_class = java.lang.Class.forName
        signature = invoke.MethodType.genericMethodType(2)
        put = invoke.MethodHandles.publicLookup().findVirtual(find_class("java.util.Map"), "put", signature)
        interface = find_class("java.lang.Thread$UncaughtExceptionHandler")
        return _Recorder(invoke.MethodHandleProxies.asInterfaceInstance(interface, put.bindTo(threads)), threads)
    return None
