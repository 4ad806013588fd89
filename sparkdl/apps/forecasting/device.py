"""The forecaster's loss, intervals and metrics in PyTorch. Only `sparkdl.device` imports this module."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.apps.forecasting.loss import (
    CHANGE,
    IS_IDLE,
    MASE,
    MASE_FACTOR,
    MISSING,
    NAIVE_MASE,
    NETWORK_ONLY,
    TAIL,
    TAIL_WEIGHT,
    ForecastLoss,
    IntervalCoverage,
    has_simple,
)
from sparkdl.device.losses.predictions import predicts
from sparkdl.device.losses.sums import sum_losses
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.metric_sums import Scored, sums_metric, weigh
from sparkdl.device.passes import Pass


@lowers(ForecastLoss)
def _forecast_loss(loss: ForecastLoss, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    y = y.to(z.dtype)
    errors, shares = _compare(z, y, NETWORK_ONLY)
    change = y[:, CHANGE, None]
    excess = errors[:, None] * c.tensor([[-1.0], [1.0]]) - change[:, None] * F.softplus(z[:, 1:])
    tails = (excess.relu() - TAIL * excess).sum(1)
    losses = (errors.abs() + 2 * TAIL_WEIGHT * tails) * (shares / change.where(change > 0, torch.inf))
    return sum_losses(losses.sum(1), w)


def _compare(z: Tensor, y: Tensor, weights: Sequence[float]) -> tuple[Tensor, Tensor]:
    """Return the errors (N, H) of the combined median, and each step's share (N, H) of its window, 0 in gaps."""
    horizon = z.shape[2]
    median = z[:, 0]
    if tuple(weights) != NETWORK_ONLY and has_simple(z, y):
        trend, last = y[:, horizon:IS_IDLE].chunk(2, 1)
        median = weights[0] * median + weights[1] * trend + weights[3] * last
    is_known = y[:, :horizon] != MISSING
    shares = is_known / is_known.sum(1, keepdim=True, dtype=z.dtype).clamp(min=1)
    return (y[:, :horizon] - median).where(is_known, 0), shares


@predicts(ForecastLoss)
def _predict_intervals(loss: ForecastLoss, z: Tensor, c: Pass) -> Tensor:
    factors = loss.to_predictions(np.zeros((1, 3, 1))) / math.log(2)  # the softplus of 0
    return c.tensor(factors) * F.softplus(z[:, 1:])


@sums_metric(MASE)
def _sum_mase(metric: MASE, b: Scored) -> list[Tensor]:
    factors, naive = b.y[:, MASE_FACTOR], b.y[:, NAIVE_MASE]

    def score(weights: Sequence[float]) -> Tensor:
        errors, shares = _compare(b.z, b.y, weights)
        return (errors.abs() * shares).sum(1) * factors

    if not metric.of_baseline:
        scores = [score(metric.weights)]
    else:
        scores = [naive, score((0, 1, 0, 0)), score((0, 0, 0, 1))] if has_simple(b.z, b.y) else [naive] * 3
    return [weigh(torch.stack([*scores, (factors > 0).to(factors.dtype)], 1), b.w)]


@sums_metric(IntervalCoverage)
def _sum_interval_coverage(metric: IntervalCoverage, b: Scored) -> list[Tensor]:
    change = b.y[:, CHANGE, None]
    errors, shares = _compare(b.z, b.y, metric.weights)
    is_counted = (shares > 0) & (change > 0)
    is_covered = (change * b.pred[:, 0] <= errors) & (errors <= change * b.pred[:, 1]) & is_counted
    return [weigh(is_covered.sum(1), b.w), weigh(is_counted.sum(1), b.w)]
