"""The forecaster's loss."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.losses.sums import sum_losses
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.passes import Pass

FORECASTS = "sparkdl.apps.forecasting.loss"  # loaded by the time that one of its objects gets here


@lowers(f"{FORECASTS}.ForecastLoss")
def _forecast_loss(loss: Any, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    app = sys.modules[FORECASTS]
    y = y.to(z.dtype)
    errors, shares = compare_forecasts(z, y, app.NETWORK_ONLY)
    change = y[:, app.CHANGE, None]
    excess = errors[:, None] * c.tensor([[-1.0], [1.0]]) - change[:, None] * F.softplus(z[:, 1:])
    tails = (excess.relu() - app.TAIL * excess).sum(1)
    losses = (errors.abs() + 2 * app.TAIL_WEIGHT * tails) * (shares / change.where(change > 0, torch.inf))
    return sum_losses(losses.sum(1), w)


def compare_forecasts(z: Tensor, y: Tensor, weights: Sequence[float]) -> tuple[Tensor, Tensor]:
    """Return the errors (N, H) of the combined median, and each step's share (N, H) of its window, 0 in gaps."""
    app = sys.modules[FORECASTS]
    horizon = z.shape[2]
    median = z[:, 0]
    if tuple(weights) != app.NETWORK_ONLY and app._has_simple(z, y):
        trend, last = y[:, horizon : app.IS_IDLE].chunk(2, 1)
        median = weights[0] * median + weights[1] * trend + weights[3] * last
    is_known = y[:, :horizon] != app.MISSING
    shares = is_known / is_known.sum(1, keepdim=True, dtype=z.dtype).clamp(min=1)
    return (y[:, :horizon] - median).where(is_known, 0), shares
