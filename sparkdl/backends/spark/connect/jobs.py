"""Run the training workers as the tasks of one Spark Connect job."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame

from sparkdl._base.logs import inform
from sparkdl.backends.spark.connect.values import VALUES, pickle_to_arrow_batches, unpickle_from_arrow_batches
from sparkdl.backends.spark.peers import RankTask, SparkTrainingJob
from sparkdl.backends.spark.watchdog import BLOCKED, SCALE_UP_S
from sparkdl.data.spark.handles import shard_handles_from_arrow
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import ConnectJobTracker
from sparkdl.spark.session import get_partition_index

log = logging.getLogger(__name__)

CALLBACKS = "sparkdl-callbacks-"  # job tag prefix
POLL_S = 1.0
START_S = 60.0  # time for a barrier stage to get all of its slots
WAIT_S = 30.0  # a job of a callback with a free slot has started by then


class ConnectTrainingJob(SparkTrainingJob):
    """A Spark Connect job that runs one training rank per data shard.

    A client cannot see how many task slots are usable. A barrier stage that is not scheduled within `START_S` seconds
    is therefore replaced by an ordinary stage, which shows how many workers can start. Spark jobs of training callbacks
    are cancelled when they cannot be scheduled. Both need the server's progress reports.
    """

    def __init__(
        self, frame: DataFrame, task: RankTask, writes_shards: bool, reported: bool, profile: Any = None
    ) -> None:
        spark = frame.sparkSession
        for tag in [tag for tag in spark.getTags() if tag.startswith(CALLBACKS)]:
            spark.removeTag(tag)  # of an earlier fit
        super().__init__(task, writes_shards, spark=spark)  # first, so that the ranks' job lacks the callbacks' tag
        self._jobs, self._callbacks = ConnectJobTracker(spark), ConnectJobTracker(spark, CALLBACKS).__enter__()
        self._frame = frame
        self._task = task
        self._reported = reported
        self._profile = profile
        self._late = self._blocked = False
        self.start()
        threading.Thread(target=self._watch_for_stalled_jobs, name="sparkdl-blocked-jobs", daemon=True).start()

    def count_started_and_finished_tasks(self) -> tuple[int, int]:
        return self._jobs.count_running_and_finished_tasks()

    def cancel_job(self) -> None:
        error = sys.exc_info()[1]  # the exception of the failed callback, if that is why the job is cancelled
        if self._blocked and error is not None:
            self._blocked = False
            error.add_note(f"A callback's Spark job was cancelled {BLOCKED}.")
        self._jobs.cancel()

    def run_job(self) -> list[TrainingError]:
        with self._jobs, self._watch_startup(self._jobs):
            try:
                return self._run_stage()
            except SPARK_ERRORS:
                if self._cancelled or not self._late:
                    raise
            inform(log, "the workers got no task slots within %g s; starting them one by one", START_S)
            self._barrier = False
            self._acquire_startup_turn()
            return self._run_stage()

    def _run_stage(self) -> list[TrainingError]:
        run_rank = partial(_run_rank_and_yield_errors, replace(self._task, barrier=self._barrier))
        job = self._frame.mapInArrow(run_rank, VALUES, barrier=self._barrier, profile=self._profile)
        if self._reported:
            self._jobs.start_idle_timer()
        return [error for _, error in unpickle_from_arrow_batches(job.toArrow().to_batches())]

    def _watch_for_stalled_jobs(self) -> None:
        while not self._finished.wait(POLL_S):
            if self._barrier and self._jobs.get_idle_seconds() >= START_S:
                self._late = True
                self._jobs.cancel()
            elif self._callbacks.get_idle_seconds() >= WAIT_S + (0.0 if self._task.barrier else SCALE_UP_S):
                self._blocked = True
                inform(log, "cancelling a callback's Spark job %s", BLOCKED)
                self._callbacks.cancel()
        self._callbacks.stop_progress_reports()


def _run_rank_and_yield_errors(task: RankTask, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    for error in task(shard_handles_from_arrow(batches)):
        yield from pickle_to_arrow_batches(0, get_partition_index(), error)
