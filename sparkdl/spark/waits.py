"""Make every wait for Spark end or explain itself.

Spark queues a job for ever if it has no executor or no free task slot. While a thread waits for its jobs, a monitor
thread logs the cause and the remedy periodically, and cancels the jobs once waiting is pointless.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import KW_ONLY, dataclass
from typing import Protocol

from pyspark.sql import SparkSession

from sparkdl._base.logs import inform
from sparkdl._base.stopping import get_stop_request
from sparkdl.errors import TrainingError
from sparkdl.spark import jobs as spark_jobs

log = logging.getLogger(__name__)

POLL_S = 1.0
NOTICE_S = 20.0  # time without a running task before the first warning
REPEAT_S = 60.0  # interval of the later warnings
SLOW_S = 300.0  # interval of the warnings while tasks run but none ends
NO_EXECUTORS_S = 3600  # generous, because a batch queue may be full for a long time

_serial_numbers = itertools.count()
_queued: set[int] = set()  # monitors whose jobs are queued; only the newest warns, since they share the cause


class WatchedJobs(Protocol):
    """The Spark jobs of one thread. See `SparkJobTracker`."""

    def poll_activity(self) -> spark_jobs.JobActivity | None: ...
    def has_executors(self) -> bool: ...
    def explain_wait(self) -> str: ...
    def cancel(self) -> None: ...


@dataclass(eq=False)
class WaitMonitor:
    """A context that warns while the tracked jobs make no progress, and cancels them if they cannot start.

    Time is measured by counting polls, so a suspended driver does not cause a timeout.

    Args:
        jobs: The jobs to watch.
        purpose: What the jobs do, to follow the words "waiting for Spark to".
        advice: An additional remedy for jobs that get no task slot.
        long_tasks: Whether it is normal that no task ends for minutes.
        limit_s: Time after which jobs without a running task are cancelled. None waits while there are executors.

    Raises:
        TrainingError: On exit, if the monitor has cancelled the jobs. On entry, if the operation has been aborted.
    """

    jobs: WatchedJobs
    purpose: str
    _: KW_ONLY
    advice: str = ""
    long_tasks: bool = False
    limit_s: float | None = None

    def __post_init__(self) -> None:
        self._number = next(_serial_numbers)
        self._stopped = threading.Event()
        self._failure: str | None = None
        self._activity: spark_jobs.JobActivity | None = None
        self._stalled = 0  # consecutive polls without any change
        self._starved = 0  # consecutive polls without an executor

    def __enter__(self) -> None:
        get_stop_request().raise_if_aborted()
        threading.Thread(target=self._watch, name="sparkdl-waits", daemon=True).start()

    def __exit__(self, kind: object, error: BaseException | None, tb: object) -> None:
        self.stop()
        if self._failure is not None and isinstance(error, Exception):
            raise TrainingError(self._failure) from error

    def stop(self) -> None:
        """Stop watching, because the wait is over."""
        self._stopped.set()

    def _watch(self) -> None:
        while not self._stopped.wait(POLL_S):
            with suppress(Exception):  # a job has just ended, or Spark has exited, which the job itself reports
                self._poll()
        _queued.discard(self._number)

    def _poll(self) -> None:
        activity = self.jobs.poll_activity()
        self._stalled = self._stalled + 1 if activity == self._activity else 1
        self._activity = activity
        is_queued = activity is not None and activity.running_tasks <= 0
        self._starved = self._starved + 1 if is_queued and not self.jobs.has_executors() else 0
        stalled_s = self._stalled * POLL_S
        # Registering early lets the inner of two nested monitors, which knows more, give the first warning.
        if is_queued and stalled_s >= NOTICE_S / 2:
            _queued.add(self._number)
        else:
            _queued.discard(self._number)
        if is_queued:
            self._warn_of_queue(self._stalled)
            self._cancel_if_hopeless(stalled_s, self._starved * POLL_S)
        elif not self.long_tasks and _is_due(self._stalled, SLOW_S, SLOW_S):
            inform(
                log,
                "waiting for Spark to %s: no task has ended for %.0f s. If the data is not that large, look for a "
                "stuck task or data source in the Spark UI.",
                self.purpose,
                stalled_s,
            )

    def _warn_of_queue(self, polls: int) -> None:
        if _is_due(polls, NOTICE_S, REPEAT_S) and self._number == max(_queued):
            cause = f"{self.jobs.explain_wait()} {self.advice}".rstrip()
            inform(log, "waiting for Spark to %s: no task has run for %.0f s. %s", self.purpose, polls * POLL_S, cause)

    def _cancel_if_hopeless(self, queued_s: float, starved_s: float) -> None:
        if starved_s >= NO_EXECUTORS_S:
            self._failure = f"The cluster granted no executor for {NO_EXECUTORS_S} s. {spark_jobs.EXECUTOR_ADVICE}"
        elif self.limit_s is not None and queued_s >= self.limit_s:
            self._failure = f"Spark started no task to {self.purpose} within {self.limit_s:g} s."
        else:
            return
        self.jobs.cancel()


def _is_due(polls: int, first_s: float, repeat_s: float) -> bool:
    late = polls - round(first_s / POLL_S)
    return late >= 0 and late % round(repeat_s / POLL_S) == 0


@contextmanager
def watch_jobs(
    spark: SparkSession, purpose: str, *, long_tasks: bool = False, limit_s: float | None = None
) -> Iterator[None]:
    """Run a `WaitMonitor` over the Spark jobs that this thread starts in the block. Blocks may be nested.

    A block that also does other work than waiting for Spark must set `long_tasks`.
    """
    is_connect = spark_jobs.is_connect_session(spark)
    jobs = spark_jobs.ConnectJobTracker(spark) if is_connect else spark_jobs.SparkJobTracker(spark.sparkContext)
    with jobs, WaitMonitor(jobs, purpose, long_tasks=long_tasks, limit_s=limit_s):
        yield
