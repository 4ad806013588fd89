"""Detect hung workers in Spark jobs from the time since a task last finished.

Spark itself waits forever for a hung Python process, and two minutes for a hung executor.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import suppress
from types import TracebackType
from typing import Protocol, Self

from sparkdl.backends.base import AdaptiveTimeout
from sparkdl.spark.errors import SPARK_ENDED
from sparkdl.spark.waits import WatchedJobs

LOOK_S = 2.0  # polling interval; shorter jobs are never polled
SCALE_UP_S = 180.0  # extra time for a callback's job to get a new executor under dynamic allocation
SHOWN = 3  # maximum number of tasks listed in a message
# Why a job of a callback can never start.
BLOCKED = (
    "because it waits for a task slot while the workers of the fit hold all of them. A callback that runs Spark jobs "
    'needs a slot of its own: lower training.workers, or train with strategy = "tree_aggregate"'
)


class JobTracker(WatchedJobs, Protocol):
    """A tracker for the Spark jobs that a thread starts while the context is open.

    Other threads may call its methods. They raise a Spark or connection error (see `SPARK_ENDED`) if Spark has exited.
    """

    def __enter__(self) -> object: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None
    ) -> None: ...
    def count_running_and_finished_tasks(self) -> tuple[int, int]:
        """Return the numbers of running and finished tasks in the tracked Spark jobs."""

    def list_running_tasks(self) -> Sequence[object]:
        """Return printable descriptions of the running tasks, if Spark provides them."""

    def cancel(self) -> None:
        """Cancel the tracked Spark jobs without waiting for their tasks to exit."""

    def replace_hung_executors(self) -> None:
        """Wait for cancelled tasks to exit, and replace unresponsive executors if possible."""


class JobWatchdog:
    """A context that cancels this thread's Spark jobs if no running task finishes for `patience_s`.

    Task durations are recorded in the adaptive timeout `pace`. Time is measured by counting status polls, so a
    suspended driver does not cause a timeout.

    Attributes:
        frozen: Description of the hung workers, or None if nothing was cancelled.
    """

    def __init__(self, jobs: JobTracker, pace: AdaptiveTimeout, patience_s: float) -> None:
        self.frozen: str | None = None
        self.patience_s = patience_s
        self._jobs, self._pace = jobs, pace
        self._stalled_s = 0.0  # time since a task last finished
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._cancel_jobs_when_stalled, name="sparkdl-watch", daemon=True)

    def __enter__(self) -> Self:
        self._jobs.__enter__()
        self._thread.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self._finished.set()
        self._thread.join()
        self._jobs.__exit__(kind, error, tb)
        if error is None:
            self._pace.record_task_duration(self._stalled_s + LOOK_S)

    def _cancel_jobs_when_stalled(self) -> None:
        ended = 0
        with suppress(*SPARK_ENDED):
            while not self._finished.wait(LOOK_S):
                active, now_ended = self._jobs.count_running_and_finished_tasks()
                if now_ended > ended:
                    self._pace.record_task_duration(self._stalled_s + LOOK_S)
                    ended, self._stalled_s = now_ended, 0.0
                elif active:
                    self._stalled_s += LOOK_S
                if self._stalled_s >= self.patience_s:
                    self.frozen = ", ".join(map(str, self._jobs.list_running_tasks()[:SHOWN])) or "a worker"
                    self._jobs.cancel()
                    self._jobs.replace_hung_executors()
                    return
