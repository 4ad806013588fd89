"""The uncertainty of the difference between two models' metrics."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array

DRAWS = 1000
INTERVAL = (0.025, 0.975)
MIN_ROWS = 10  # fewer rows never show that one model is better than another

MetricFunction = Callable[[int, Array], Any]  # (model index, accumulated sums) -> metric value, or None if undefined


def draw_differences(buckets: Array, partitions: Sequence[Array], compute_metric: MetricFunction) -> Array:
    """Return resampled values of the first model's metric minus the second's, for a confidence interval.

    `buckets` (M, B, size) holds the metric sums of M models on B random groups of rows, and `partitions` holds the sums
    (M, size) of each partition. One distribution is a bootstrap over the buckets, which ignores the dependence of rows
    within a partition. The other is a jackknife over the partitions, which is noisy if they are few. The wider of the
    two is returned. If `partitions` is empty, the metric may be a vector.
    """
    by_rows = _resample_buckets(buckets, compute_metric)
    by_partitions = _leave_partitions_out(partitions, compute_metric)
    if not len(by_rows) or not len(by_partitions):
        return by_rows
    return max(by_rows, by_partitions, key=lambda draws: np.ptp(np.quantile(draws, INTERVAL)))


def _resample_buckets(buckets: Array, compute_metric: MetricFunction) -> Array:
    """Draw buckets with replacement, the same for both models: a paired cluster bootstrap (Efron 1979)."""
    count = buckets.shape[1]
    draws = np.random.default_rng(0).multinomial(count, np.full(count, 1 / count), DRAWS)
    differences = (_subtract(pair, compute_metric) for pair in (draws @ buckets[:2]).swapaxes(0, 1))
    return np.array([difference for difference in differences if difference is not None])


def _leave_partitions_out(partitions: Sequence[Array], compute_metric: MetricFunction) -> Array:
    """Draw from a t distribution with the jackknife's standard error, which suits few clusters (MacKinnon 2023)."""
    count = len(partitions)
    if count < 2:
        return np.empty(0)
    sums = np.stack(partitions)
    others = [_subtract(np.delete(sums, i, axis=0).sum(axis=0), compute_metric) for i in range(count)]
    difference = _subtract(sums.sum(axis=0), compute_metric)
    if difference is None or None in others:
        return np.empty(0)
    error = math.sqrt((count - 1) * np.var(np.array(others)))
    draws = np.random.default_rng(0).standard_t(count - 1, DRAWS // 2)
    return np.asarray(difference + error * np.concatenate([draws, -draws]))


def _subtract(sums: Array, compute_metric: MetricFunction) -> Any:
    first = compute_metric(0, sums[0])
    second = compute_metric(1, sums[1])
    return None if first is None or second is None else first - second
