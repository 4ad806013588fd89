"""Calibration of predicted quantiles on the validation rows.

A network fits its training rows better than new rows, so its outer quantiles tend to be too narrow. As in conformalized
quantile regression (Romano et al. 2019), quantile q is shifted by the q-quantile of its validation residuals.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.api.model import TrainedModel
from sparkdl.backends import Backend, Shards
from sparkdl.nn import Loss, MemberMean, unwrap_loss
from sparkdl.nn.losses.regression import Quantile
from sparkdl.strategies.tree_aggregate import choose_tree_depth, evaluate_shard
from sparkdl.train import INTERRUPTED, FitSpec, Metric, MetricSet, PartialResult

__all__ = ["calibrate_quantiles"]

MIN_TAIL_ROWS = 10  # with fewer validation rows expected beyond a quantile, its shift would be mostly noise
EDGES = 1e-8 * np.sinh(np.linspace(-40, 40, 8001))  # in standard deviations; neighbors differ by 1 %


def calibrate_quantiles(trained: TrainedModel, task: FitSpec, shards: Shards, backend: Backend) -> TrainedModel:
    """Shift a quantile regression model's predictions to reach the nominal coverage on the validation rows.

    Return the calibrated model. Any other kind of model is returned unchanged.
    """
    model, inner, rows = trained.model, unwrap_loss(trained.model.loss), task.info.valid_rows
    if not (isinstance(inner, Quantile) and inner.calibrate and rows) or trained.stop_reason == INTERRUPTED:
        return trained
    metrics = MetricSet(model.loss, (_ResidualQuantileMetric(inner),), model.out_shape)
    evaluation = replace(task, fit_id=uuid.uuid4().hex, model=model, metrics=metrics)
    depth = choose_tree_depth(len(shards.handles), 8 * metrics.accumulator_size, backend.max_result_bytes)
    with backend.share(evaluation) as shared, backend.share(trained.params) as params:
        total = backend.tree_aggregate(
            shards, partial(evaluate_shard, shared, params), PartialResult.add_in_place, depth
        )
    reliable = [rows * min(q, 1 - q) >= MIN_TAIL_ROWS for q in inner.levels]
    shifts = np.where(reliable, metrics.results(total.metrics).get("shifts", 0.0), 0.0)
    loss: Loss = replace(inner, offsets=(shifts + (inner.offsets or 0.0)).tolist())
    return replace(trained, model=replace(model, loss=MemberMean(loss) if isinstance(model.loss, MemberMean) else loss))


@dataclass(frozen=True)
class _ResidualQuantileMetric(Metric):
    """Metric that estimates quantiles of the residual `y - prediction` from histograms summed over workers."""

    target = "values"

    loss: Quantile

    @property
    def name(self) -> str:
        return "shifts"

    def accumulator_size(self, out_shape: Shape) -> int:
        return len(self.loss.levels) * len(EDGES)

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        bins = np.searchsorted(EDGES[:-1], (y.reshape(-1, 1) - pred) / self.loss.std)
        np.add.at(acc, (bins + len(EDGES) * np.arange(pred.shape[1])).ravel(), np.repeat(w, pred.shape[1]))

    def result(self, acc: Array) -> list[Any]:
        pairs = zip(self.loss.levels, acc.reshape(-1, len(EDGES)).cumsum(axis=1), strict=True)
        return [self.loss.std * float(EDGES[np.searchsorted(counts, q * counts[-1])]) for q, counts in pairs]
