"""Stop an operation that consists of many Spark jobs when they are cancelled or Spark cannot continue."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from pyspark.sql import SparkSession

from sparkdl._base.stopping import StopRequest, get_stop_request, use_stop_request
from sparkdl.errors import Cancelled, TrainingError
from sparkdl.spark._cancel_calls import observe_cancel_calls
from sparkdl.spark._driver_health import watch_driver
from sparkdl.spark.errors import SPARK_ENDED
from sparkdl.spark.jobs import ConnectJobTracker, SparkJobTracker, is_connect_session

POLL_S = 0.5


@contextmanager
def supervise_session(spark: SparkSession) -> Iterator[StopRequest]:
    """Run the block as one operation, or as a part of the enclosing one. Yield its stop request.

    Raises:
        Cancelled: If the block fails after its jobs were cancelled.
        TrainingError: If the block fails because the driver's JVM has ended or run out of memory.
    """
    with use_stop_request() as request, ExitStack() as stack:
        if request.is_watched:
            yield request
            return
        find_failure = _start_watching(spark, request, stack)
        try:
            yield request
        except Cancelled:
            raise
        except Exception as error:
            cause = request.error or find_failure()
            if cause is None or cause is error:
                raise
            raise cause from error


def _start_watching(spark: SparkSession, request: StopRequest, stack: ExitStack) -> Callable[[], TrainingError | None]:
    """Watch the session until `stack` closes. Return a function that checks the driver."""
    jobs: ConnectJobTracker | SparkJobTracker
    find_failure: Callable[[], TrainingError | None]
    if is_connect_session(spark):
        jobs = ConnectJobTracker(spark)
        find_failure = _find_no_failure
    else:
        jobs = SparkJobTracker(spark.sparkContext)
        find_failure = stack.enter_context(watch_driver(spark.sparkContext)).find_failure
    stack.enter_context(observe_cancel_calls(spark, partial(_cancel, request)))
    stack.enter_context(jobs)
    request.is_watched = True
    stack.callback(setattr, request, "is_watched", False)
    finished = threading.Event()
    stack.callback(finished.set)

    def cancel_jobs_once_aborted() -> None:
        while not finished.wait(POLL_S):
            if request.error is None and (failure := find_failure()) is not None:
                request.abort(failure)
            if request.error is not None and not request.shields:
                with suppress(*SPARK_ENDED):
                    jobs.cancel()  # repeatedly, because a job may only just be starting

    threading.Thread(target=cancel_jobs_once_aborted, name="sparkdl-session", daemon=True).start()
    return find_failure


def _find_no_failure() -> None:
    """A Spark Connect client cannot inspect the server, and retries a lost connection by its own policy."""


def _cancel(request: StopRequest, call: str) -> None:
    request.abort(Cancelled(f"The Spark jobs were cancelled by {call}."))


def create_job_thread(
    target: Callable[[], None], name: str, spark: SparkSession | None, thread: Callable[..., threading.Thread]
) -> threading.Thread:
    """Create a daemon thread that has this thread's stop request, and its tags in a Spark Connect session.

    In a classic session, `thread` must be `InheritableThread`, which passes on the job group and the job tags.
    """
    request = get_stop_request()
    tags = list(spark.getTags()) if spark is not None and is_connect_session(spark) else []

    def run() -> None:
        for tag in tags:
            assert spark is not None
            spark.addTag(tag)
        with use_stop_request(request):
            target()

    return thread(target=run, name=name, daemon=True)
