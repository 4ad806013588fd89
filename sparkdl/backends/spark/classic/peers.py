"""Run the training workers as the tasks of one Spark job, in a classic (non-Connect) session."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from pyspark import RDD, InheritableThread

from sparkdl.backends.spark.classic.blocked_jobs import CallbackDeadlockWatcher
from sparkdl.backends.spark.peers import RankTask, SparkTrainingJob
from sparkdl.data import ShardHandle
from sparkdl.errors import TrainingError
from sparkdl.spark.errors import SPARK_ENDED
from sparkdl.spark.jobs import SparkJobTracker, count_task_slots


class ClassicTrainingJob(SparkTrainingJob):
    """A Spark job that runs one training rank per data shard, in a classic (non-Connect) session.

    It implements `DecommissionMonitor`.
    """

    def __init__(self, rdd: RDD[ShardHandle], task: RankTask, writes_shards: bool, profile: Any = None) -> None:
        super().__init__(task, writes_shards, InheritableThread)
        self._scala: Any = rdd.context._jsc.sc()  # `SparkContext.stop` discards `_jsc`
        self._context = rdd.context
        self._jobs = SparkJobTracker(rdd.context)
        self._job = rdd.barrier().mapPartitions(task) if task.barrier else rdd.mapPartitions(task)
        if profile is not None:
            self._job.withResources(profile)
        self.start()
        # After start(), so that the job of the ranks does not inherit the tag for callback jobs.
        CallbackDeadlockWatcher(self._context, self._jobs, self._finished, dynamic=not task.barrier)

    def running(self) -> bool:
        return self.count_started_and_finished_tasks()[0] >= self._size

    def count_started_and_finished_tasks(self) -> tuple[int, int]:
        with suppress(*SPARK_ENDED):
            if stages := dict(self._jobs.iter_stage_infos()):
                ranks = stages[max(stages)]
                # The counts include earlier stages that recompute lost shuffle files.
                active, finished = self._jobs.count_running_and_finished_tasks()
                return min(self._size, active + ranks.numCompletedTasks()), finished
        return 0, 0

    def find_decommissioned_worker(self) -> str | None:
        """Ask the scheduler, because Spark tells neither the Python workers nor the listeners of a decommissioning."""
        with suppress(*SPARK_ENDED):  # these are internal APIs, which a vendor's Spark may change
            scheduler = self._scala.taskScheduler()
            if scheduler is None or scheduler.executorsPendingDecommission().isEmpty():
                return None
            for task in self._jobs.list_running_tasks():
                if scheduler.getExecutorDecommissionState(task.executor).isDefined():
                    return str(task)
        return None

    def _count_usable_slots(self) -> int | None:
        with suppress(*SPARK_ENDED):
            return count_task_slots(self._context)
        return None

    def cancel_job(self) -> None:
        with suppress(*SPARK_ENDED):
            self._jobs.cancel()

    def run_job(self) -> list[TrainingError]:
        try:
            self._context.setJobDescription("sparkdl: training")
            self._context.setInterruptOnCancel(True)
            with self._jobs, self._watch_startup(self._jobs):
                return self._job.collect()
        except Exception:
            with suppress(*SPARK_ENDED):
                if self._cancelled or not self._scala.isLocal():
                    self._jobs.replace_hung_executors()
            raise
