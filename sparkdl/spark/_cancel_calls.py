"""Notice this process's calls that cancel Spark jobs.

Spark forgets a cancellation that finds no active job, and sends no event for it. A fit has no active job between two
steps of tree aggregation or while the driver computes, so it observes the calls on their way to Spark.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.spark.jobs import TAG, is_connect_session

_lock = threading.Lock()


@contextmanager
def observe_cancel_calls(spark: SparkSession, notify: Callable[[str], None]) -> Iterator[None]:
    """Call `notify` with the name of each call that cancels jobs with this thread's present group or tags."""
    tags = set(spark.getTags()) if is_connect_session(spark) else set(spark.sparkContext.getJobTags())
    tags = {tag for tag in tags if not tag.startswith(TAG)}
    with ExitStack() as stack:
        if is_connect_session(spark):
            stack.enter_context(_observe(spark.client, "interrupt_all", partial(notify, "interruptAll")))
            stack.enter_context(_observe(spark.client, "interrupt_tag", partial(_match_tag, tags, notify)))
            stack.enter_context(_observe(spark.client, "close", partial(notify, "SparkSession.stop")))
        else:
            match = partial(_match_command, _list_commands(spark, tags), notify)
            gateway: Any = spark.sparkContext._gateway
            stack.enter_context(_observe(gateway._gateway_client, "send_command", match))
        yield


def _match_tag(tags: set[str], notify: Callable[[str], None], tag: str) -> None:
    if tag in tags:
        notify("interruptTag")


def _list_commands(spark: SparkSession, tags: set[str]) -> dict[str, str]:
    """Return the names of the cancelling calls, by a part of their Py4J command: lines of object, method, arguments."""
    from py4j.protocol import get_command_part

    context: Any = spark.sparkContext
    session = spark._jsparkSession._target_id
    commands = {
        "\ncancelAllJobs\n": "cancelAllJobs",
        f"\n{context._jsc._target_id}\nstop\n": "SparkContext.stop",
        f"\n{session}\ninterruptAll\n": "interruptAll",
    }
    if (group := context.getLocalProperty("spark.jobGroup.id")) is not None:
        commands[f"\ncancelJobGroup\n{get_command_part(group)}"] = "cancelJobGroup"
    for tag in tags:
        commands[f"\ncancelJobsWithTag\n{get_command_part(tag)}"] = "cancelJobsWithTag"
    for tag in spark.getTags():
        commands[f"\n{session}\ninterruptTag\n{get_command_part(tag)}"] = "interruptTag"
    return commands


def _match_command(
    commands: dict[str, str], notify: Callable[[str], None], command: str, *_: object, **__: object
) -> None:
    for part, name in commands.items():
        if part in command:
            notify(name)


class _ObservedMethod:
    """A method that first passes its arguments to the observers."""

    def __init__(self, method: Callable[..., Any]) -> None:
        self.method = method
        self.observers: list[Callable[..., None]] = []

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        for observer in self.observers[:]:
            observer(*args, **kwargs)
        return self.method(*args, **kwargs)


@contextmanager
def _observe(target: object, name: str, observer: Callable[..., None]) -> Iterator[None]:
    """Observe a method of one object. The last of several concurrent observers restores the method."""
    with _lock:
        observed = getattr(target, name)
        if not isinstance(observed, _ObservedMethod):
            observed = _ObservedMethod(observed)
            setattr(target, name, observed)
        observed.observers.append(observer)
    try:
        yield
    finally:
        with _lock:
            observed.observers.remove(observer)
            if not observed.observers and getattr(target, name) is observed:
                setattr(target, name, observed.method)
