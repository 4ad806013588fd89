"""Notices frozen workers in the Spark jobs of a thread, by how long it takes until another of their tasks ends.

Spark waits for ever for a task whose Python process is frozen, and two minutes for a frozen executor.

Ends jobs that can never start: those of callbacks, where the workers hold all task slots and wait for the driver.
"""

from __future__ import annotations

import logging
import threading
import time
import uuid
from collections.abc import Iterable, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Protocol
from weakref import WeakSet

from py4j.protocol import Py4JError
from pyspark import SparkContext
from typing_extensions import Self

from sparkdl.backends.base import Pace
from sparkdl.backends.spark.classic.jobs import Jobs, add_tag
from sparkdl.data.spark.errors import SPARK_ENDED

__all__ = ["BLOCKED", "BlockedJobs", "ThreadJobs", "Watch"]


LOOK_S = 2.0  # between two looks at a job; one that is over sooner costs nothing
SHOWN = 3  # tasks that a message names
# Why a job of a callback can never start.
BLOCKED = (
    "since it waits for a task slot while the workers of the fit hold all of them. A callback that runs Spark jobs "
    'needs a slot of its own: lower training.workers, or train with strategy = "tree_aggregate"'
)


class ThreadJobs(Protocol):
    """The Spark jobs that a thread starts while the context is open. The methods may be called from other threads.

    Errors: SPARK_ENDED.
    """

    def __enter__(self) -> object: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None
    ) -> None: ...
    def counts(self) -> tuple[int, int]:
        """Returns how many tasks are running, and how many have ended."""

    def running(self) -> Sequence[object]:
        """Returns the tasks that are running, as messages name them; none where Spark does not tell."""

    def cancel(self) -> None:
        """Cancels the jobs and their tasks; does not wait until they have ended."""

    def clear(self) -> None:
        """Waits until the tasks of cancelled jobs have ended, and sees to those that do not."""


class Watch:
    """Cancels the Spark jobs that this thread starts while the context is open if no task of theirs ends any more.

    patience_s: how long running tasks may go on without one of them ending. pace: records how long they take. frozen:
    the workers whose tasks did not end, or None if nothing was cancelled. Time is counted in looks at the job, so that
    a time in which this process itself was suspended counts as one look.
    """

    def __init__(self, jobs: ThreadJobs, pace: Pace, patience_s: float) -> None:
        self.frozen: str | None = None
        self.patience_s = patience_s
        self._jobs, self._pace = jobs, pace
        self._still_s = 0.0  # since a task has ended
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._look, name="sparkdl-watch", daemon=True)

    def __enter__(self) -> Self:
        self._jobs.__enter__()
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._over.set()
        self._thread.join()
        self._jobs.__exit__(kind, error, tb)
        if error is None:
            self._pace.learn(self._still_s + LOOK_S)

    def _look(self) -> None:
        ended = 0
        with suppress(*SPARK_ENDED):
            while not self._over.wait(LOOK_S):
                active, now_ended = self._jobs.counts()
                if now_ended > ended:
                    self._pace.learn(self._still_s + LOOK_S)
                    ended, self._still_s = now_ended, 0.0
                elif active:
                    self._still_s += LOOK_S
                if self._still_s >= self.patience_s:
                    self.frozen = ", ".join(map(str, self._jobs.running()[:SHOWN])) or "a worker"
                    self._jobs.cancel()
                    self._jobs.clear()
                    return


log = logging.getLogger(__name__)

TAG = "sparkdl-callbacks-"
POLL_S = 1.0
WAIT_S = 10.0  # a job with a free slot has started by then


_watching: WeakSet[BlockedJobs] = WeakSet()  # of all fits of this driver; their threads keep them alive


class BlockedJobs:
    """Watches the jobs that the calling thread starts, as callbacks do, until `over`; `workers` are those of the fit.

    One that has had no task for WAIT_S is cancelled, and the callback raises, if nothing runs that could end by itself:
    only workers of fits whose callbacks all wait so.
    """

    def __init__(self, context: SparkContext, workers: Jobs, over: threading.Event) -> None:
        self._context, self._workers, self._tag = context, workers, f"{TAG}{uuid.uuid4().hex}"
        add_tag(context, self._tag)
        for tag in context.getJobTags():
            if tag.startswith(TAG) and tag != self._tag:  # of an earlier fit
                context.removeJobTag(tag)
        self._over = over
        _watching.add(self)
        threading.Thread(target=self._watch, name="sparkdl-blocked-jobs", daemon=True).start()

    def _watch(self) -> None:
        since: float | None = None
        with suppress(Py4JError, OSError):  # the JVM has ended, and all jobs with it
            while not self._over.wait(POLL_S):
                if not self._blocked():
                    since = None
                elif since is None:
                    since = time.monotonic()
                elif time.monotonic() - since >= WAIT_S:
                    log.warning("cancelling a job of a callback, %s", BLOCKED)
                    self._context._jsc.sc().cancelJobsWithTag(self._tag, BLOCKED)
                    since = None

    def _blocked(self) -> bool:
        """Whether one of the jobs runs without a task, and nothing but workers that wait for such jobs has any."""
        if not self._has_jobs():
            return False
        tracker = self._context.statusTracker()
        waiting = (fit for fit in tuple(_watching) if fit._has_jobs())
        workers = {stage for fit in waiting for stage, _ in fit._workers.stages()}
        active = [tracker.getStageInfo(stage) for stage in tracker.getActiveStageIds()]
        return {stage.stageId for stage in active if stage is not None and stage.numActiveTasks} <= workers

    def _has_jobs(self) -> bool:
        return bool(self._stages(self._context._jsc.sc().statusTracker().getJobIdsForTag(self._tag)))

    def _stages(self, jobs: Iterable[int]) -> set[int]:
        """Of those of the jobs that have not ended."""
        found = [self._context.statusTracker().getJobInfo(job) for job in jobs]
        return {stage for job in found if job is not None and job.status == "RUNNING" for stage in job.stageIds}
