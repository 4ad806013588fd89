"""Failures of Spark jobs as one clear exception of this package."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from sparkdl import errors
from sparkdl.data.spark.errors import SPARK_ERRORS
from sparkdl.data.spark.materialize import readable
from sparkdl.errors import SparkdlError, TrainingError

__all__ = ["is_missing_shard", "own_error", "readable_errors"]

OWN = re.compile(r"^sparkdl\.errors\.(\w+): ", re.MULTILINE)


@contextmanager
def readable_errors() -> Iterator[None]:
    """Turns a failure of a Spark job in the context into the worker's own error, or a TrainingError with the cause."""
    try:
        yield
    except SPARK_ERRORS as e:
        raise own_error(e) from e


def own_error(error: Exception) -> Exception:
    """Returns the exception of this package that a Spark failure stands for. Other errors are returned unchanged."""
    if not isinstance(error, SPARK_ERRORS):
        return error
    kinds = OWN.findall(str(error))
    kind = getattr(errors, kinds[-1], None) if kinds else None
    if isinstance(kind, type) and issubclass(kind, SparkdlError):
        return kind(readable(error))
    return TrainingError(f"a Spark job failed: {readable(error)}")


def is_missing_shard(error: Exception) -> bool:
    """Whether a task did not find its shard, or the handle of it, where it ran."""
    return any(sign in str(error) for sign in ("sparkdl.data.shards.shard.ShardMissing", "Checkpoint block"))
