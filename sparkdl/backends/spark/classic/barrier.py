"""Ranks in a classic Spark session."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any

from py4j.protocol import Py4JError
from pyspark import RDD, InheritableThread, SparkContext

from sparkdl.backends.base import Member
from sparkdl.backends.spark.barrier_task import PeerJob, run_member
from sparkdl.backends.spark.classic.jobs import Jobs
from sparkdl.backends.spark.watchdog import BlockedJobs
from sparkdl.data import Handle

__all__ = ["SparkPeers"]


class SparkPeers(PeerJob):
    """A barrier job over the RDD of handles."""

    def __init__(self, context: SparkContext, rdd: RDD[Handle], fn: Callable[[Member], None], driver_host: str) -> None:
        super().__init__(InheritableThread)
        self._context, self._jobs, self._size = context, Jobs(context), rdd.getNumPartitions()
        self._job = rdd.barrier().mapPartitions(partial(_run_task, fn, driver_host))
        self._cancelled = False
        self._over = threading.Event()
        self.start()
        BlockedJobs(context, self._jobs, self._over)  # its jobs are those that this thread starts from now on

    def running(self) -> bool:
        with suppress(Py4JError, OSError):
            return self._jobs.counts()[0] >= self._size
        return False

    def cancel(self) -> None:
        self._cancelled = True
        with suppress(Py4JError, OSError):  # the JVM has ended, and the job with it
            self._jobs.cancel()

    def run_job(self) -> None:
        try:
            self._context.setJobDescription("sparkdl: training")
            self._context.setInterruptOnCancel(True)
            with self._jobs:
                self._job.collect()
        finally:
            self._over.set()
            if self._cancelled:
                with suppress(Py4JError, OSError):
                    self._jobs.clear()


def _run_task(fn: Callable[[Member], None], driver_host: str, handles: Iterable[Handle]) -> Iterator[Any]:
    run_member(fn, driver_host, handles)
    return iter(())
