"""The Spark jobs of a thread in a classic session: how far they are, where they run, and how they are cancelled."""

from __future__ import annotations

import logging
import time
import uuid
from collections.abc import Iterator
from contextlib import suppress
from types import TracebackType
from typing import Any, NamedTuple

from py4j.protocol import Py4JError
from pyspark import SparkContext
from typing_extensions import Self

__all__ = ["Jobs", "RunningTask", "add_tag"]

log = logging.getLogger(__name__)

LINGER_S = 15.0  # for a cancelled task to end: Spark gives its process 2 s, and the machine may be busy


def add_tag(context: SparkContext, tag: str) -> None:
    """Tags the jobs that this thread starts from now on, and none of other threads.

    Threads of CrossValidator have one set of properties in common, tags among them, until one gets its own.
    """
    scala: Any = context._jsc.sc()
    scala.setLocalProperties(scala.getLocalProperties().clone())
    context.addJobTag(tag)


class RunningTask(NamedTuple):
    """Where a task runs. Its str() is for messages."""

    worker: int
    host: str
    executor: str

    def __str__(self) -> str:
        return f"worker {self.worker} (host {self.host}, executor {self.executor})"


class Jobs:
    """The Spark jobs that this thread starts while the context is open. Its methods may be called from other threads.

    Errors: Py4JError or OSError where the JVM has ended.
    """

    def __init__(self, context: SparkContext) -> None:
        self._context = context
        self._tag = f"sparkdl-{uuid.uuid4().hex}"

    def __enter__(self) -> Self:
        add_tag(self._context, self._tag)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        with suppress(Py4JError, OSError):
            self._context.removeJobTag(self._tag)

    def cancel(self) -> None:
        """Cancels the jobs and their tasks; does not wait until they have ended."""
        self._context.cancelJobsWithTag(self._tag)

    def counts(self) -> tuple[int, int]:
        """Returns how many tasks are running, and how many have ended."""
        stages = [stage for _, stage in self.stages()]
        ended = sum(stage.numCompletedTasks() + stage.numFailedTasks() for stage in stages)
        return sum(stage.numActiveTasks() for stage in stages), ended

    def running(self) -> list[RunningTask]:
        """Returns the tasks that are running."""
        jvm: Any = self._context._jvm
        store: Any = self._context._jsc.sc().statusStore()  # there is no public way to learn where tasks run
        status = jvm.java.util.List.of(jvm.org.apache.spark.status.api.v1.TaskStatus.RUNNING)
        found = []
        for stage, info in self.stages():
            attempt, count = store.lastStageAttempt(stage).attemptId(), info.numTasks()
            tasks = store.taskList(stage, attempt, 0, count, jvm.scala.Option.empty(), True, status)
            each = (tasks.apply(i) for i in range(tasks.length()))
            found += [RunningTask(task.index(), task.host(), task.executorId()) for task in each]
        return found

    def clear(self) -> None:
        """Waits until the tasks of cancelled jobs have ended, and replaces executors that do not end theirs.

        Such an executor is frozen. Spark replaces it too, but only after missing its heartbeat for two minutes, during
        which its slots are taken and the application cannot end.
        """
        deadline = time.monotonic() + LINGER_S
        while (left := self.running()) and time.monotonic() < deadline:
            time.sleep(0.1)
        for executor in sorted({task.executor for task in left} - {"driver"}):
            log.warning("executor %s does not answer; replacing it", executor)
            scheduler: Any = self._context._jsc.sc()
            scheduler.killAndReplaceExecutor(executor)

    def stages(self) -> Iterator[tuple[int, Any]]:
        """Yields each stage's number, and what Spark tells of it."""
        tracker: Any = self._context._jsc.sc().statusTracker()
        for job in tracker.getJobIdsForTag(self._tag):
            info = tracker.getJobInfo(job)
            for stage in info.get().stageIds() if info.isDefined() else ():
                found = tracker.getStageInfo(stage)
                if found.isDefined():
                    yield stage, found.get()
