"""Detect that the driver's JVM has exited, has stopped its SparkContext or has run out of memory."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from sparkdl.data.spark.errors import MEMORY_ADVICE, SPARK_ENDED
from sparkdl.errors import TrainingError

if TYPE_CHECKING:
    from pyspark import SparkContext

log = logging.getLogger(__name__)

_dead_threads = WeakKeyDictionary[Any, Any]()  # by gateway


class DriverHealth:
    """Checks the JVM of a classic session.

    Spark does not notice if one of its threads dies of an OutOfMemoryError. The job whose result that thread was
    reading then never ends.
    """

    def __init__(self, context: SparkContext) -> None:
        self._scala: Any = context._jsc.sc()
        self._threads = _record_dead_threads(context)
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
            log.warning("thread %s of Spark's driver has died: %s", thread.getName(), error.toString())
            if "java.lang.OutOfMemoryError" in error.toString():
                return str(thread.getName())
        return None


def _record_dead_threads(context: SparkContext) -> Any:
    """Return a Java map from each thread that dies from now on to its exception, or None if that is not possible.

    The map's `put` method becomes the JVM's handler of uncaught exceptions, unless the application has its own.
    """
    gateway: Any = context._gateway
    if gateway in _dead_threads:
        return _dead_threads[gateway]
    _dead_threads[gateway] = None
    java = gateway.jvm.java
    with suppress(*SPARK_ENDED):  # a platform may restrict the classes that Py4J reaches
        if java.lang.Thread.getDefaultUncaughtExceptionHandler() is None:
            threads = java.util.Collections.synchronizedMap(java.util.LinkedHashMap())
            invoke = java.lang.invoke
            find_class = java.lang.Class.forName
            signature = invoke.MethodType.genericMethodType(2)
            put = invoke.MethodHandles.publicLookup().findVirtual(find_class("java.util.Map"), "put", signature)
            interface = find_class("java.lang.Thread$UncaughtExceptionHandler")
            handler = invoke.MethodHandleProxies.asInterfaceInstance(interface, put.bindTo(threads))
            java.lang.Thread.setDefaultUncaughtExceptionHandler(handler)
            _dead_threads[gateway] = threads
    return _dead_threads[gateway]
