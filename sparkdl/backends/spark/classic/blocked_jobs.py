"""Cancel Spark jobs that training callbacks submit but that can never start, as the workers occupy all cores."""

from __future__ import annotations

import logging
import threading
import time
import uuid
from contextlib import suppress
from weakref import WeakSet

from py4j.protocol import Py4JError
from pyspark import SparkContext

from sparkdl._base.logs import inform
from sparkdl.backends.spark.watchdog import BLOCKED, SCALE_UP_S
from sparkdl.spark.jobs import SparkJobTracker, add_job_tag

log = logging.getLogger(__name__)

TAG = "sparkdl-callbacks-"
POLL_S = 1.0
WAIT_S = 10.0  # a job with a free slot has started by then


_watching: WeakSet[CallbackDeadlockWatcher] = WeakSet()  # one per running fit, kept alive by its thread


class CallbackDeadlockWatcher:
    """Cancels Spark jobs of training callbacks that cannot start because the workers occupy all task slots.

    The watcher monitors the current thread's jobs until the event `over` is set. It cancels a job after `WAIT_S`
    seconds in which the only running tasks are training workers that are themselves waiting for a callback. With
    `dynamic` allocation, it also allows time for a new executor to start.
    """

    def __init__(
        self, context: SparkContext, workers: SparkJobTracker, over: threading.Event, *, dynamic: bool = False
    ) -> None:
        self._context, self._workers, self._tag = context, workers, f"{TAG}{uuid.uuid4().hex}"
        add_job_tag(context, self._tag)
        for tag in context.getJobTags():
            if tag.startswith(TAG) and tag != self._tag:  # of an earlier fit
                context.removeJobTag(tag)
        self._over, self._wait_s = over, WAIT_S + (SCALE_UP_S if dynamic else 0.0)
        _watching.add(self)
        threading.Thread(target=self._watch_for_deadlock, name="sparkdl-blocked-jobs", daemon=True).start()

    def _watch_for_deadlock(self) -> None:
        since: float | None = None
        with suppress(Py4JError, OSError, AttributeError):  # the JVM or the context has ended, and all jobs with it
            while not self._over.wait(POLL_S):
                if not self._is_deadlocked():
                    since = None
                elif since is None:
                    since = time.monotonic()
                elif time.monotonic() - since >= self._wait_s:
                    inform(log, "cancelling a callback's Spark job %s", BLOCKED)
                    self._context._jsc.sc().cancelJobsWithTag(self._tag, BLOCKED)
                    since = None

    def _is_deadlocked(self) -> bool:
        """Return whether a callback's Spark job is pending while all running tasks are waiting for callbacks."""
        if not self._has_active_callback_jobs():
            return False
        tracker = self._context.statusTracker()
        waiting = (fit for fit in tuple(_watching) if fit._has_active_callback_jobs())
        workers = {stage for fit in waiting for stage, _ in fit._workers.iter_stage_infos()}
        active = [tracker.getStageInfo(stage) for stage in tracker.getActiveStageIds()]
        return {stage.stageId for stage in active if stage is not None and stage.numActiveTasks} <= workers

    def _has_active_callback_jobs(self) -> bool:
        jobs = self._context._jsc.sc().statusTracker().getJobIdsForTag(self._tag)
        infos = map(self._context.statusTracker().getJobInfo, jobs)
        return any(job is not None and job.status == "RUNNING" and len(job.stageIds) for job in infos)
