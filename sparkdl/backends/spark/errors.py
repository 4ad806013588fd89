"""Translate failed Spark jobs into sparkdl exceptions without Java stack traces."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from sparkdl import errors
from sparkdl._base.stopping import get_stop_request
from sparkdl.backends.errors import DriverUnreachableError
from sparkdl.data.shards.shard import ShardMissing
from sparkdl.errors import SparkdlError, TrainingError
from sparkdl.spark.errors import SPARK_ERRORS, find_cancellation, is_failed_rollback, summarize_error

OWN = re.compile(r"^sparkdl\.errors\.(\w+): ", re.MULTILINE)


@contextmanager
def translate_spark_errors() -> Iterator[None]:
    """Re-raise a Spark job failure as the worker's sparkdl exception, or as a TrainingError with the cause."""
    try:
        yield
    except SPARK_ERRORS as e:
        raise translate_spark_error(e) from e


def translate_spark_error(error: Exception) -> Exception:
    """Convert a Spark job failure to a sparkdl exception. Other exceptions are returned unchanged."""
    if not isinstance(error, SPARK_ERRORS):
        return error
    if (cancellation := find_cancellation(error)) is not None:
        return cancellation
    if _traceback_mentions_exception(DriverUnreachableError, error):
        return DriverUnreachableError(summarize_error(error))
    kinds = OWN.findall(str(error))
    kind = getattr(errors, kinds[-1], None) if kinds else None
    if isinstance(kind, type) and issubclass(kind, SparkdlError):
        return kind(summarize_error(error))
    return TrainingError(f"a Spark job failed: {summarize_error(error)}")


def record_worker_job_error(error: Exception, was_dismissed: bool) -> Exception:
    """Stop the fit if the user has cancelled a job of its workers. Return the error to report for that job.

    `was_dismissed` says that the fit itself has cancelled the job, for example because a worker hangs.
    """
    cancellation = find_cancellation(error)
    if cancellation is None:
        return error
    if was_dismissed:
        return TrainingError(str(cancellation))
    get_stop_request().abort(cancellation)
    return error


def is_missing_shard(error: Exception) -> bool:
    """Return whether a Spark job failed because a data shard, or Spark's cached reference to one, was lost."""
    is_lost = "Checkpoint block" in str(error) or is_failed_rollback(error)
    return is_lost or _traceback_mentions_exception(ShardMissing, error)


def _traceback_mentions_exception(exception_type: type[Exception], error: Exception) -> bool:
    """Return whether a task raised `exception_type`. Spark passes a Python exception on only as traceback text."""
    return f"{exception_type.__module__}.{exception_type.__name__}" in str(error)
