"""Run the ranks of a fit as the concurrent tasks of one Spark stage.

Fixed executors use a barrier stage. Spark rejects those under dynamic allocation, so the ranks then run in an ordinary
stage and wait for each other at the coordinator. The guarantees of a barrier stage are replaced as follows:

- All tasks start or none: the `Supervisor` cancels a partial start after `network.start_timeout_s`.
- Two jobs never hold half of the slots each: the fits of one driver start one at a time.
- No task runs twice: the coordinator accepts one connection per rank, and any other attempt stands by.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property, partial

from pyspark import TaskContext
from pyspark.sql import SparkSession

from sparkdl.backends.base import GroupMembership, LaunchedRank, ProcessGroupCredentials, WorkerStartupProgress
from sparkdl.backends.errors import DriverUnreachableError
from sparkdl.backends.rendezvous import join_process_group
from sparkdl.backends.spark.errors import record_worker_job_error, translate_spark_error
from sparkdl.comm import Transport, TransportOptions
from sparkdl.comm.rendezvous import AllGather
from sparkdl.data import ShardHandle
from sparkdl.errors import TrainingError
from sparkdl.spark.session import get_partition_index
from sparkdl.spark.supervision import create_job_thread
from sparkdl.spark.waits import WaitMonitor, WatchedJobs

CANCELLED = "The fit was cancelled before its workers started."
POLL_S = 0.5
STANDBY_S = 7 * 24 * 3600.0  # upper bound only: Spark kills a duplicate attempt as soon as its job ends

_turn = threading.Condition()  # guards the two sets below
_starting: set[SparkTrainingJob] = set()  # at most one ordinary stage that is still collecting its slots
_training: set[SparkTrainingJob] = set()


def get_shard_fingerprint(handle: ShardHandle) -> tuple[int, ...]:
    """Return the row counts and checksums of a shard, which do not depend on where it was written."""
    return handle.train.rows, handle.train.checksum, handle.valid.rows, handle.valid.checksum


@dataclass(frozen=True)
class RankTask:
    """The function that each Spark task runs to act as one rank of a distributed training run.

    Attributes:
        fn: The training function that each rank runs.
        driver_host: Address at which executors reach the driver.
        fingerprints: Expected row counts and checksums of each rank's data shard.
        barrier: Whether the stage is a barrier stage.
    """

    fn: Callable[[LaunchedRank], None]
    driver_host: str
    fingerprints: tuple[tuple[int, ...], ...]
    barrier: bool

    def __call__(self, handles: Iterable[ShardHandle]) -> Iterator[TrainingError]:
        """Run one training rank inside a Spark task.

        Outside a barrier stage, an error is yielded instead of raised, so that Spark does not retry the task.
        """
        rank = get_partition_index()
        run = partial(self.fn, _SparkTaskRank(self, rank, handles))
        if self.barrier:
            run()
        else:
            yield from _run_without_retry(run, rank)


def _run_without_retry(run: Callable[[], None], rank: int) -> Iterator[TrainingError]:
    """Run a worker in an ordinary stage, and yield its error instead of raising it."""
    context = TaskContext.get()
    assert context is not None
    try:
        run()
    except DriverUnreachableError as error:
        if context.attemptNumber():
            # Another attempt holds this rank. Returning would make Spark kill it; raising could fail the job.
            time.sleep(STANDBY_S)
            raise
        yield error
    except Exception as error:
        yield TrainingError(f"rank {rank} failed: {type(error).__name__}: {error}")


class SparkTrainingJob(ABC):
    """A Spark job with one task per training rank, which the driver submits from a background thread.

    The job runs over cached references to the data shards, so Spark schedules each task on the executor that stores its
    shard. If `writes_shards` is true, each task instead writes its shard on whichever executor runs the task. This
    class implements `ScheduledLaunchHandle`.
    """

    def __init__(
        self,
        task: RankTask,
        writes_shards: bool,
        thread: type[threading.Thread] = threading.Thread,
        *,
        spark: SparkSession | None = None,
    ) -> None:
        self._barrier, self._writes_shards = task.barrier, writes_shards
        self._size = len(task.fingerprints)
        self._monitor: WaitMonitor | None = None
        self._error: Exception | None = None
        self._cancelled = self._submitted = False
        self._owner = threading.get_ident()
        self._finished = threading.Event()
        self._thread = create_job_thread(self._run_job_and_record_error, "sparkdl-peers", spark, thread)

    @abstractmethod
    def run_job(self) -> list[TrainingError]:
        """Run the Spark job to completion and return the errors that its tasks yielded."""

    @abstractmethod
    def cancel_job(self) -> None:
        """Ask Spark to cancel the job."""

    @abstractmethod
    def count_started_and_finished_tasks(self) -> tuple[int, int]:
        """Return the number of workers whose Spark tasks have started, and the finished tasks in all stages."""

    def start(self) -> None:
        """Submit the workers' Spark job from a background thread, and return immediately."""
        self._thread.start()

    def _count_usable_slots(self) -> int | None:
        """Return the cluster's task slots, whether free or not, or None if they cannot be counted."""
        return None

    def _watch_startup(self, jobs: WatchedJobs) -> WaitMonitor:
        """Return a context that reports why the workers do not start, until all of them have connected."""
        advice = f"The fit needs {self._size} task slots at once; a lower training.workers needs fewer."
        self._monitor = WaitMonitor(jobs, "start the workers", advice=advice if self._size > 1 else "")
        return self._monitor

    def get_startup_progress(self) -> WorkerStartupProgress | None:
        started, finished = self.count_started_and_finished_tasks()
        if self._barrier and not started and (slots := self._count_usable_slots()) is not None and slots < self._size:
            # The stage cannot start even if all other jobs end, so the start timeout applies as to a partial start.
            return WorkerStartupProgress(slots)
        if self._barrier and not self._writes_shards:
            return None
        queued = not started if self._barrier else not self._submitted
        return WorkerStartupProgress(started, finished, queued, self._writes_shards)

    def mark_connected(self) -> None:
        if self._monitor is not None:
            self._monitor.stop()
        with _turn:
            if self in _starting:
                _starting.remove(self)
                _training.add(self)
                _turn.notify_all()

    def another_run_holds_task_slots(self) -> bool:
        with _turn:  # a fit that was started by a callback would wait forever for the fit that called it
            return any(job._owner != self._owner for job in _training)

    def running(self) -> bool:
        return False

    def done(self) -> bool:
        return not self._thread.is_alive()

    def wait(self) -> None:
        self._thread.join()
        if self._error is not None:
            error = translate_spark_error(self._error)
            raise error from (error.__cause__ if error is self._error else self._error)

    def cancel(self) -> None:
        with _turn:
            self._cancelled = True
            _turn.notify_all()
        self.cancel_job()

    def _run_job_and_record_error(self) -> None:
        try:
            if self._barrier:
                self._wait_for_usable_slots()
            else:
                self._acquire_startup_turn()
            self._submitted = True
            self._error = max(self.run_job(), key=lambda e: isinstance(e, DriverUnreachableError), default=None)
        except Exception as error:
            self._error = record_worker_job_error(error, self._cancelled)
        finally:
            self._finished.set()
            with _turn:
                _starting.discard(self)
                _training.discard(self)
                _turn.notify_all()

    def _wait_for_usable_slots(self) -> None:
        """Wait until the cluster is large enough. Spark would retry the job for ten minutes, ignoring cancellation."""
        while (slots := self._count_usable_slots()) is not None and slots < self._size:
            with _turn:
                if _turn.wait_for(lambda: self._cancelled, POLL_S):
                    raise TrainingError(CANCELLED)

    def _acquire_startup_turn(self) -> None:
        """Wait until no other training run on this driver is starting its workers."""
        with _turn:
            _turn.wait_for(lambda: self._cancelled or not _starting)
            if self._cancelled:
                raise TrainingError(CANCELLED)
            _starting.add(self)


@dataclass(frozen=True)
class _SparkTaskRank:
    task: RankTask
    rank: int
    handles: Iterable[ShardHandle]

    @property
    def size(self) -> int:
        return len(self.task.fingerprints)

    @cached_property
    def handle(self) -> ShardHandle:
        (handle,) = self.handles  # exhaust the input, or Spark will not reuse this Python worker
        assert handle.part == self.rank, (handle.part, self.rank)
        if get_shard_fingerprint(handle) != self.task.fingerprints[self.rank]:
            raise TrainingError(
                f"Shard {self.rank} had to be rebuilt, but the source data has changed since the fit began. Train on "
                "a snapshot or on a deterministic query."
            )
        return handle

    def connect(
        self,
        group: ProcessGroupCredentials,
        options: TransportOptions,
        allgather: AllGather,
        endpoint: GroupMembership | None = None,
    ) -> Transport:
        return join_process_group(self, group, options, allgather, endpoint, self.task.driver_host)
