"""Monitor Spark Connect jobs through progress reports, and cancel them by tag."""

from __future__ import annotations

import logging
import sys
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Any

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql import DataFrame, SparkSession
from typing_extensions import Self

from sparkdl.backends.errors import InsufficientSlotsError
from sparkdl.backends.spark.connect.values import VALUES, pickle_to_arrow_batches, unpickle_from_arrow_batches
from sparkdl.backends.spark.peers import RankTask, SparkTrainingJob
from sparkdl.backends.spark.watchdog import BLOCKED, SCALE_UP_S
from sparkdl.data.spark.errors import SPARK_ENDED, SPARK_ERRORS
from sparkdl.data.spark.handles import shard_handles_from_arrow
from sparkdl.errors import TrainingError
from sparkdl.versions import add_note

__all__ = ["ConnectJobTracker", "ConnectTrainingJob"]

log = logging.getLogger(__name__)

NO_SLOTS = "The workers did not all get a task slot at the same time"

TAG, CALLBACKS = "sparkdl-", "sparkdl-callbacks-"  # job tag prefixes
POLL_S = 1.0
START_S = 120.0  # time for a barrier stage to get all of its slots
WAIT_S = 30.0  # a job of a callback with a free slot has started by then


class ConnectJobTracker:
    """Monitors and cancels the Spark Connect jobs that one thread starts.

    Attributes:
        reported: Whether the server has sent progress reports, which can be disabled.
    """

    def __init__(self, spark: SparkSession, prefix: str = TAG) -> None:
        self._spark, self._tag = spark, f"{prefix}{uuid.uuid4().hex}"
        self._thread, self._counts = 0, (0, 0)
        self._idle_since: float | None = None
        self.reported = False

    def __enter__(self) -> Self:
        self._thread = threading.get_ident()
        self._spark.addTag(self._tag)
        self._spark.registerProgressHandler(self._record_progress)  # type: ignore[arg-type]
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._spark.removeTag(self._tag)
        self.stop_progress_reports()

    def stop_progress_reports(self) -> None:
        """Stop receiving job progress reports from the Spark Connect server. Any thread may call this."""
        self._spark.removeProgressHandler(self._record_progress)  # type: ignore[arg-type]

    def count_running_and_finished_tasks(self) -> tuple[int, int]:
        return self._counts

    def list_running_tasks(self) -> Sequence[object]:
        return ()

    def start_idle_timer(self) -> None:
        """Start measuring how long the tracked Spark job waits without any running task."""
        self._idle_since = time.monotonic()

    def get_idle_seconds(self) -> float:
        """Return the seconds for which a pending job has had no running task, or 0 if no job is pending."""
        since = self._idle_since
        return 0.0 if since is None else time.monotonic() - since

    def cancel(self) -> None:
        with suppress(*SPARK_ENDED):  # the server has ended, and the jobs with it
            self._spark.interruptTag(self._tag)

    def replace_hung_executors(self) -> None:
        """Do nothing: a client cannot replace hung executors, and Spark does so after two minutes."""

    def _record_progress(self, stages: Any, inflight_tasks: int, operation_id: str | None, done: bool) -> None:
        """Update the task counts from a Spark Connect progress report. Called in the thread that waits for the job."""
        if threading.get_ident() != self._thread:
            return
        self.reported = self.reported or bool(stages)
        self._counts = (0 if done else inflight_tasks, sum(stage.num_completed_tasks for stage in stages or ()))
        if done or inflight_tasks:
            self._idle_since = None
        elif self._idle_since is None:
            self.start_idle_timer()


class ConnectTrainingJob(SparkTrainingJob):
    """A Spark Connect job that runs one training rank per data shard.

    If the server reports progress, the job fails when its barrier stage is not scheduled within `START_S` seconds.
    Spark jobs of training callbacks are also cancelled when they cannot be scheduled.
    """

    def __init__(self, frame: DataFrame, task: RankTask, writes_shards: bool, reported: bool) -> None:
        super().__init__(task, writes_shards)
        spark = frame.sparkSession
        for tag in [tag for tag in spark.getTags() if tag.startswith(CALLBACKS)]:
            spark.removeTag(tag)  # of an earlier fit
        self._jobs, self._callbacks = ConnectJobTracker(spark), ConnectJobTracker(spark, CALLBACKS).__enter__()
        self._job = frame.mapInArrow(partial(_run_rank_and_yield_errors, task), VALUES, barrier=task.barrier)
        self._reported = reported
        self._late = self._blocked = False
        self.start()
        threading.Thread(target=self._watch_for_stalled_jobs, name="sparkdl-blocked-jobs", daemon=True).start()

    def count_started_and_finished_tasks(self) -> tuple[int, int]:
        return self._jobs.count_running_and_finished_tasks()

    def cancel_job(self) -> None:
        error = sys.exc_info()[1]  # the exception of the failed callback, if that is why the job is cancelled
        if self._blocked and error is not None:
            self._blocked = False
            add_note(error, f"A callback's Spark job was cancelled {BLOCKED}.")
        self._jobs.cancel()

    def run_job(self) -> list[TrainingError]:
        try:
            with self._jobs:
                if self._reported:
                    self._jobs.start_idle_timer()
                return [error for _, error in unpickle_from_arrow_batches(self._job.toArrow().to_batches())]
        except SPARK_ERRORS as e:
            if self._late:
                raise InsufficientSlotsError(NO_SLOTS) from e
            raise

    def _watch_for_stalled_jobs(self) -> None:
        while not self._finished.wait(POLL_S):
            if self._barrier and self._jobs.get_idle_seconds() >= START_S:
                self._late = True
                self.cancel()
            elif self._callbacks.get_idle_seconds() >= WAIT_S + (0.0 if self._barrier else SCALE_UP_S):
                self._blocked = True
                log.warning("cancelling a callback's Spark job %s", BLOCKED)
                self._callbacks.cancel()
        self._callbacks.stop_progress_reports()


def _run_rank_and_yield_errors(task: RankTask, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for error in task(shard_handles_from_arrow(batches)):
        context = TaskContext.get()
        assert context is not None
        yield from pickle_to_arrow_batches(0, context.partitionId(), error)
