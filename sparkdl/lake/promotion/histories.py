"""Evaluation of models of histories on the rows that follow those they were trained on."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from typing import Any, cast

import numpy as np
from pyspark.sql import functions as F

from sparkdl._base.typing import Array
from sparkdl.api.inspection.paired_sums import BUCKETS, GroupedMetricSums
from sparkdl.api.model import TrainedModel
from sparkdl.errors import DataError
from sparkdl.read.spark.columns import quote_column
from sparkdl.tasks.groups import Frame, collect, is_spark
from sparkdl.tasks.history import HistoryTask


def sum_holdout_scores(
    models: Sequence[TrainedModel], history: Any, holdout: Any
) -> tuple[list[GroupedMetricSums], Callable[[int, Array], float | None]]:
    """Score each model's predictions of `holdout` from `history`. The result is that of the other tasks' evaluation."""
    buckets = []
    tasks = [cast(HistoryTask[Any], model.bound_task) for model in models]
    lost_days = [day for task in tasks for day in task.source.lost_days]  # all models are scored on the same steps
    for model, own in zip(models, tasks, strict=True):
        task = own.with_skipped_partitions(lost_days)
        scores = task.score_holdout(model._network, task.open_frame(history), task.open_frame(holdout))
        buckets.append(_sum_by_bucket(scores, task.source.group))
    if not buckets[0][:, 1].any():
        raise DataError(
            "The holdout partitions must continue a history of the earlier ones, but none can be scored. Check the "
            "latest partitions, or increase evaluation.holdout."
        )
    return [GroupedMetricSums(np.stack(buckets), {})], lambda _, sums: float(sums[0] / sums[1]) if sums[1] else None


def _sum_by_bucket(scores: Frame, group: str) -> Array:
    """Sum the scores, weights and counts of users or series into hash buckets (BUCKETS, 3) for the bootstrap."""
    if is_spark(scores):
        bucket = F.crc32(quote_column(group).cast("string").cast("binary")) % BUCKETS
        table = collect(scores.groupBy(bucket).agg(F.sum("total"), F.sum("weight"), F.count("*")))
        index, *columns = (column.to_numpy() for column in table.columns)
    else:
        index = np.array([zlib.crc32(str(key).encode()) % BUCKETS for key in scores[group].to_pylist()], np.int64)
        columns = [scores["total"].to_numpy(), scores["weight"].to_numpy(), np.ones(len(index))]
    return np.column_stack([np.bincount(index, column, BUCKETS) for column in columns])
