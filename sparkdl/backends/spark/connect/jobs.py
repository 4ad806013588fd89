"""Jobs by Spark Connect: followed by what its server reports of them, and cancelled by a tag."""

from __future__ import annotations

import logging
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from types import TracebackType
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from typing_extensions import Self

from sparkdl.backends.base import Member
from sparkdl.backends.spark.barrier_task import PeerJob, run_member
from sparkdl.backends.spark.watchdog import BLOCKED
from sparkdl.data.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.data.spark.handles import HANDLES, handles_in
from sparkdl.errors import TrainingError

__all__ = ["ConnectJobs", "ConnectPeers", "run_task"]

Task = Callable[[Iterator[pa.RecordBatch]], Iterator[pa.RecordBatch]]

log = logging.getLogger(__name__)

NO_SLOTS = (
    "the workers could not start together: they need as many task slots as there are workers, all at the same time. "
    'Lower training.workers, add executors, or train with strategy = "tree_aggregate".'
)

TAG, CALLBACKS = "sparkdl-", "sparkdl-callbacks-"  # what tags begin with
POLL_S = 1.0
START_S = 120.0  # for all workers to get their slots at the same time
WAIT_S = 30.0  # a job of a callback with a free slot has started by then


class ConnectJobs:
    """The jobs that a thread starts while the context is open; see `ThreadJobs`.

    reported: whether the server tells how far jobs are, as it may be set not to.
    """

    def __init__(self, spark: SparkSession, prefix: str = TAG) -> None:
        self._spark, self._tag = spark, f"{prefix}{uuid.uuid4().hex}"
        self._thread, self._counts = 0, (0, 0)
        self._idle_since: float | None = None
        self.reported = False

    def __enter__(self) -> Self:
        self._thread = threading.get_ident()
        self._spark.addTag(self._tag)
        self._spark.registerProgressHandler(self._progress)  # type: ignore[arg-type]
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._spark.removeTag(self._tag)
        self.unfollow()

    def unfollow(self) -> None:
        """Counts no more. Unlike leaving the context, any thread may ask for it."""
        self._spark.removeProgressHandler(self._progress)  # type: ignore[arg-type]

    def counts(self) -> tuple[int, int]:
        return self._counts

    def running(self) -> Sequence[object]:
        return ()

    def expect(self) -> None:
        """Counts the time from now on as idle, until a task runs."""
        self._idle_since = time.monotonic()

    def idle_s(self) -> float:
        """Returns for how long there has been a job that has no running task; 0 where there is none."""
        since = self._idle_since
        return 0.0 if since is None else time.monotonic() - since

    def cancel(self) -> None:
        with suppress(*SPARK_ENDED):  # the server has ended, and the jobs with it
            self._spark.interruptTag(self._tag)

    def clear(self) -> None:
        """Left to Spark, which replaces a frozen executor after two minutes."""

    def _progress(self, stages: Any, inflight_tasks: int, operation_id: str | None, done: bool) -> None:
        """Called in the thread that waits for the job, whenever the server has news of it."""
        if threading.get_ident() != self._thread:
            return
        self.reported = self.reported or bool(stages)
        self._counts = (0 if done else inflight_tasks, sum(stage.num_completed_tasks for stage in stages or ()))
        if done or inflight_tasks:
            self._idle_since = None
        elif self._idle_since is None:
            self.expect()


class ConnectPeers(PeerJob):
    """A barrier job over the DataFrame of handles.

    It ends with an error where the workers do not get their slots within START_S, as far as the server has `reported`
    on jobs before. Of the jobs that callbacks start meanwhile, one that waits for a slot is cancelled.
    """

    def __init__(self, spark: SparkSession, frame: DataFrame, task: Task, reported: bool) -> None:
        super().__init__()
        for tag in [tag for tag in spark.getTags() if tag.startswith(CALLBACKS)]:
            spark.removeTag(tag)  # of an earlier fit
        self._jobs, self._callbacks = ConnectJobs(spark), ConnectJobs(spark, CALLBACKS).__enter__()
        self._job = frame.mapInArrow(task, HANDLES, barrier=True)
        self._reported = reported
        self._over, self._late, self._blocked = threading.Event(), False, False
        self.start()
        threading.Thread(target=self._watch, name="sparkdl-blocked-jobs", daemon=True).start()

    def cancel(self) -> None:
        error = sys.exception()  # where a callback has failed, it is why the workers are cancelled
        if self._blocked and error is not None:
            self._blocked = False
            error.add_note(f"The job of a callback was cancelled, {BLOCKED}.")
        self._jobs.cancel()

    def run_job(self) -> None:
        try:
            with self._jobs:
                if self._reported:
                    self._jobs.expect()
                self._job.toArrow()
        except SPARK_ERRORS as e:
            if self._late:
                raise TrainingError(NO_SLOTS) from e
            raise
        finally:
            self._over.set()
            self._callbacks.unfollow()

    def _watch(self) -> None:
        while not self._over.wait(POLL_S):
            if self._jobs.idle_s() >= START_S:
                self._late = True
                self.cancel()
            elif self._callbacks.idle_s() >= WAIT_S:
                self._blocked = True
                log.warning("cancelling a job of a callback, %s", BLOCKED)
                self._callbacks.cancel()


def run_task(
    fn: Callable[[Member], None], driver_host: str, batches: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Runs fn as the rank of this task."""
    run_member(fn, driver_host, handles_in(batches))
    return iter(())
