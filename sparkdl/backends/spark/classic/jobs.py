"""Monitor and cancel the Spark jobs of one thread in a classic session."""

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

from sparkdl.data.spark.session import add_job_tag

__all__ = ["RunningTask", "SparkJobTracker"]

log = logging.getLogger(__name__)

LINGER_S = 15.0  # time for a cancelled task to exit: Spark gives its process 2 s, and the machine may be busy


class RunningTask(NamedTuple):
    """The worker index, host and executor of a running Spark task, for log and error messages."""

    worker: int
    host: str
    executor: str

    def __str__(self) -> str:
        return f"worker {self.worker} (host {self.host}, executor {self.executor})"


class SparkJobTracker:
    """A tracker for the Spark jobs that this thread starts while the context is open.

    Other threads may call its methods. They raise Py4JError or OSError if the JVM has exited.
    """

    def __init__(self, context: SparkContext) -> None:
        self._context = context
        self._tag = f"sparkdl-{uuid.uuid4().hex}"

    def __enter__(self) -> Self:
        add_job_tag(self._context, self._tag)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        with suppress(Py4JError, OSError):
            self._context.removeJobTag(self._tag)

    def cancel(self) -> None:
        """Cancel the tracked Spark jobs without waiting for their tasks to exit."""
        self._context.cancelJobsWithTag(self._tag)

    def count_running_and_finished_tasks(self) -> tuple[int, int]:
        """Return the numbers of running and finished tasks in the tracked Spark jobs."""
        stages = [stage for _, stage in self.iter_stage_infos()]
        ended = sum(stage.numCompletedTasks() + stage.numFailedTasks() for stage in stages)
        return sum(stage.numActiveTasks() for stage in stages), ended

    def list_running_tasks(self) -> list[RunningTask]:
        """Return the worker index, host and executor of each running task in the tracked Spark jobs."""
        jvm: Any = self._context._jvm
        store: Any = self._context._jsc.sc().statusStore()  # there is no public way to learn where tasks run
        status = jvm.java.util.Collections.singletonList(jvm.org.apache.spark.status.api.v1.TaskStatus.RUNNING)
        running = []
        for stage, info in self.iter_stage_infos():
            attempt, count = store.lastStageAttempt(stage).attemptId(), info.numTasks()
            tasks = store.taskList(stage, attempt, 0, count, jvm.scala.Option.empty(), True, status)
            each = (tasks.apply(i) for i in range(tasks.length()))
            running += [RunningTask(task.index(), task.host(), task.executorId()) for task in each]
        return running

    def replace_hung_executors(self) -> None:
        """Wait for cancelled tasks to exit, and replace the executors on which they do not.

        Spark would replace a hung executor only after two minutes without heartbeats, blocking its slots meanwhile.
        """
        deadline = time.monotonic() + LINGER_S
        while (left := self.list_running_tasks()) and time.monotonic() < deadline:
            time.sleep(0.1)
        for executor in sorted({task.executor for task in left} - {"driver"}):
            log.warning("executor %s does not answer; replacing it", executor)
            scheduler: Any = self._context._jsc.sc()
            scheduler.killAndReplaceExecutor(executor)

    def iter_stage_infos(self) -> Iterator[tuple[int, Any]]:
        """Yield the id and the JVM's SparkStageInfo of each stage of the tracked Spark jobs."""
        tracker: Any = self._context._jsc.sc().statusTracker()
        for job in tracker.getJobIdsForTag(self._tag):
            info = tracker.getJobInfo(job)
            for stage in info.get().stageIds() if info.isDefined() else ():
                stage_info = tracker.getStageInfo(stage)
                if stage_info.isDefined():
                    yield stage, stage_info.get()
