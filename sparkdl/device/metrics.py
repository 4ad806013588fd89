"""The running sums of a fit's metrics, computed on the device so that a step need not copy its outputs to the host."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable

import torch
from torch import Tensor

from sparkdl.device.losses.predictions import can_predict, predict
from sparkdl.device.losses.sums import repeat_rows
from sparkdl.device.losses.wrappers import flatten_positions
from sparkdl.device.metric_sums import Scored, can_sum, sum_entities, sum_metric, sum_tags
from sparkdl.device.passes import Pass
from sparkdl.nn.losses.graph import has_choices
from sparkdl.nn.losses.pixels import PerPixel, PerPosition, PerStep
from sparkdl.train.metrics.base import Metric
from sparkdl.train.metrics.classification import LogLoss, PerClassMetric
from sparkdl.train.metrics.entities import EntityF1
from sparkdl.train.metrics.metric_set import MetricSet
from sparkdl.train.metrics.regression import R2

MetricSums = Callable[[Tensor, Tensor, Tensor | None, Pass], Tensor]  # of outputs, targets and sample weights


def create_metric_sums(metrics: MetricSet) -> MetricSums | None:
    """Return a function for the float64 vector that `MetricSet.update` adds to `acc[3:]` for a training batch.

    Return None if the host must compute it, as for a user's metric, or the options that only evaluation uses.
    """
    loss = metrics.loss
    if not metrics.reported_metrics:
        return lambda z, y, w, c: z.new_zeros(0, dtype=torch.float64)
    is_for_evaluation = metrics.targets or metrics.unseen or metrics.threshold or has_choices(loss)
    if is_for_evaluation or not all(can_sum(metric) for _, metric, _ in metrics.reported_metrics):
        return None
    if type(loss) is PerStep or (type(loss) is PerPixel and not loss.takes_masks):
        loss = loss.loss
    return functools.partial(_sum_batch, metrics) if can_predict(loss) else None


def _sum_batch(metrics: MetricSet, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> Tensor:
    loss = metrics.loss
    w = z.new_ones(len(z), dtype=torch.float64) if w is None else w.double()
    sequences = z, y, w = z.detach(), y, w
    if isinstance(loss, PerPosition):
        z, y, w, _ = flatten_positions(loss, z, y, w)
        loss = loss.loss
    if (ignored := getattr(loss, "ignore_index", None)) is not None:
        is_kept = y != ignored
        y = y * is_kept
        w = w * is_kept
    pred = predict(loss, z.double() if metrics.needs_float64 else z, c)
    batch = Scored(z, pred, y.long() if loss.target == "classes" else y, w, c, {})
    sums = list[Tensor]()
    for _, metric, _ in metrics.reported_metrics:
        if isinstance(metric, EntityF1) and isinstance(metrics.loss, PerStep):
            sums += sum_entities(metrics.loss.tags, *sequences, c)
        else:
            sums += _adapt_and_sum(metrics, metric, batch)
    return torch.cat([part.reshape(-1) for part in sums])


def _adapt_and_sum(metrics: MetricSet, metric: Metric, b: Scored) -> list[Tensor]:
    """Give a metric the form of the predictions and targets that it gets on the host."""
    pred, y, w = b.pred, b.y, b.w
    outputs = math.prod(pred.shape[1:])
    if isinstance(metric, PerClassMetric) and metrics.positive == 0 and outputs <= 2:
        pred = 1 - pred
        y = y.where(y > 1, 1 - y)
    if isinstance(metric, R2) and metrics.target_mean_for_r2 is not None:
        offset = b.c.tensor(metrics.target_mean_for_r2.reshape(pred.shape[1:]), torch.float64)
        y = y.reshape(pred.shape) - offset
        pred = pred - offset
    if isinstance(metric, PerClassMetric) and metrics.averages_tags(metric):
        return sum_tags(pred, y.reshape(pred.shape), w)
    if metrics.is_multilabel(metric):
        pred = pred.reshape(-1, 1)
        y = y.flatten() if isinstance(metric, LogLoss) else (y.flatten() > 0.5).long()
        w = repeat_rows(w, outputs)
    return sum_metric(metric, b._replace(pred=pred, y=y, w=w))
