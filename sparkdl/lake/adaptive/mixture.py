"""Averaging the weights of networks with different memories, in the proportions that predicted recent data best.

The networks descend from one fit and take small steps, so they stay in one basin of the loss, where an average of
weights predicts about as well as an average of predictions (Wortsman et al. 2022, arXiv:2203.05482).
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from dataclasses import replace

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.api.model import TrainedModel
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.promotion.scores import compute_metric_sums_for_models
from sparkdl.train import Metric
from sparkdl.train.callbacks.monitor import get_metric_direction
from sparkdl.train.checkpoint.warm_start import VocabularyGrowth

NETWORKS = ("slow", "fast", "average")
PARTS = 3
MIXTURES = np.array([w for w in itertools.product(range(PARTS + 1), repeat=len(NETWORKS)) if sum(w) == PARTS]) / PARTS
EVEN = int(MIXTURES.var(axis=1).argmin())
DISCOUNT = 0.8  # of the earlier scores, with each new partition
# The scores after a sudden change, which all networks predicted equally badly.
FAST_SCORES: Array = MIXTURES[:, NETWORKS.index("fast")]
SUDDEN_RATIO = 4.0  # of the best mixture's error to the usual one


def mix(model: TrainedModel, networks: Array, mixture: Array) -> TrainedModel:
    """Return `model` with the average of the weights `networks` (3, P) in the proportions `mixture` (3,)."""
    # Adding differences leaves the weights that all networks share, such as frozen ones, exactly as they are.
    params = networks[0] + (mixture @ (networks - networks[0])).astype(networks.dtype)
    return replace(model, params=params)


def choose_mixture(scores: Array) -> Array:
    """Return the proportions (3,) with the highest score, or even ones if all scores are equal."""
    return np.asarray(MIXTURES[EVEN if scores[EVEN] == scores.max() else scores.argmax()])


def update_scores(
    scores: Array,
    model: TrainedModel,
    networks: Array,
    rows: pa.Table,
    partitions: Sequence[str],
    metric: Metric,
    usual: float | None,
) -> Array:
    """Return the discounted `scores`, updated with each mixture's results on the new partitions, oldest first.

    `usual` is the metric of `model` at its promotion. If it is an error metric and the last two partitions are both far
    worse, the data has changed suddenly. The scores are then reset in favor of the fast network.
    """
    results = list(_measure_mixtures(model, networks, rows, partitions, metric))
    is_error = usual is not None and usual > 0 and get_metric_direction(metric.name) < 0
    if is_error and len(results) > 1 and all(values.min() / SUDDEN_RATIO > usual for values, _ in results[-2:]):
        return FAST_SCORES
    for values, weight in results:
        # Relative values keep one partition with extreme labels from deciding for weeks.
        relative = (values - values.mean()) / (np.abs(values).mean() or 1.0)
        scores = DISCOUNT * scores + get_metric_direction(metric.name) * weight * relative
    return scores


def _measure_mixtures(
    model: TrainedModel, networks: Array, rows: pa.Table, partitions: Sequence[str], metric: Metric
) -> Iterator[tuple[Array, float]]:
    """Yield the metric of every mixture and the number of rows, for each partition on which the metric is defined."""
    models = [mix(model, networks, mixture) for mixture in MIXTURES]
    (totals,), compute_metric = compute_metric_sums_for_models(models, metric, [rows], [PARTITION])
    for value in partitions:
        sums = totals.slices.get((PARTITION, value))
        if sums is None:
            continue
        values = np.array([compute_metric(i, own) for i, own in enumerate(sums)], np.float64)
        if np.isfinite(values).all():
            yield values, float(sums[0, 2])


def widen(params: Array, old: TrainedModel, model: TrainedModel) -> Array:
    """Convert weights like those of `old` to the layout of `model`, which supplies new classes and categories."""
    widened = model.params.copy()
    growth = VocabularyGrowth.measure(old.data, model.data)
    tensors = old.model.layout.view_by_name(params)
    for name, view in model.model.layout.view_by_name(widened).items():
        growth.copy(name, tensors[name], view)
    return widened
