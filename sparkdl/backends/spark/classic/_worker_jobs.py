"""Run each worker of a pool as a Spark job with one task, so that workers start and end independently."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from pyspark import RDD, InheritableThread, SparkContext

from sparkdl.backends.base import WorkerStart, _WorkerLauncher
from sparkdl.backends.spark.base import GpuRequest
from sparkdl.backends.spark.classic.blocked_jobs import TAG, CallbackDeadlockWatcher
from sparkdl.backends.spark.errors import record_worker_job_error, translate_spark_error
from sparkdl.backends.spark.peers import _run_without_retry
from sparkdl.data import ShardHandle
from sparkdl.data.spark.handles import ShardLocationRdd
from sparkdl.data.spark.materialize import SparkShards
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import SPARK_ENDED
from sparkdl.spark.executors import apply_profile
from sparkdl.spark.jobs import SparkJobTracker
from sparkdl.spark.supervision import create_job_thread


@contextmanager
def open_worker_launcher(
    context: SparkContext, dynamic: bool, request_gpus: Callable[[int], GpuRequest]
) -> Iterator[_WorkerLauncher]:
    """Yield a function that starts one worker. Meanwhile, cancel callbacks' jobs that the workers block."""
    workers = SparkJobTracker(context)
    over = threading.Event()
    CallbackDeadlockWatcher(context, workers, over, dynamic=dynamic)
    try:
        yield partial(_SingleWorkerJob, context, workers, request_gpus)
    finally:
        over.set()


class _SingleWorkerJob:
    """One worker's job, submitted from a background thread. It queues until a task slot is free or is granted."""

    def __init__(
        self,
        context: SparkContext,
        all_workers: SparkJobTracker,
        request_gpus: Callable[[int], GpuRequest],
        start: WorkerStart,
        fn: Callable[[ShardHandle | None], None],
    ) -> None:
        self._context = context
        self._all_workers = all_workers
        self._job = SparkJobTracker(context)
        self._error: Exception | None = None
        self._is_dismissed = False
        count = len(start.shards.handles)
        self._gpus = request_gpus(count)
        fn = self._gpus.bind(fn, count)
        self._thread = create_job_thread(partial(self._run, start, fn), "sparkdl-worker", None, InheritableThread)
        self._thread.start()

    def running(self) -> bool:
        with suppress(*SPARK_ENDED):
            return self._job.count_running_and_finished_tasks()[0] > 0
        return False

    def done(self) -> bool:
        return not self._thread.is_alive()

    def wait(self) -> None:
        self._thread.join()
        if self._error is not None:
            raise translate_spark_error(self._error)

    def cancel(self) -> None:
        self._is_dismissed = True
        with suppress(*SPARK_ENDED):
            self._job.cancel()

    def _run(self, start: WorkerStart, fn: Callable[[ShardHandle | None], None]) -> None:
        context = self._context
        try:
            with self._job, self._all_workers:
                for tag in context.getJobTags():
                    if tag.startswith(TAG):  # inherited from the thread that also runs the callbacks
                        context.removeJobTag(tag)
                context.setJobDescription(f"sparkdl: worker {start.rank}")
                context.setInterruptOnCancel(True)
                task = partial(_run_task, fn, start.rank)
                handles = apply_profile(self._select_input(start), self._gpus.profile)
                errors = context.runJob(handles, task, [start.shard or 0])
            self._error = next(iter(errors), None)
        except Exception as error:
            self._error = record_worker_job_error(error, self._is_dismissed)

    def _select_input(self, start: WorkerStart) -> RDD[Any]:
        if start.shard is None:
            return self._context.parallelize([None], 1)
        assert isinstance(start.shards, SparkShards)
        assert isinstance(start.shards.kept, ShardLocationRdd)
        if start.rewrite:
            start.shards.kept.invalidate_cache()
        return start.shards.kept.rdd


def _run_task(
    fn: Callable[[ShardHandle | None], None], rank: int, handles: Iterable[ShardHandle | None]
) -> Iterator[TrainingError]:
    (handle,) = handles
    return _run_without_retry(partial(fn, handle), rank)
