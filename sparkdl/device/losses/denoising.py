"""The loss of the denoising network, and its error per row."""

from __future__ import annotations

import sys
from typing import Any

import numpy as np
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.losses.sums import sum_losses
from sparkdl.device.lowering import LossSums, lowers
from sparkdl.device.passes import Pass

DENOISING = "sparkdl.apps.anomalies.network"  # loaded by the time that one of its objects gets here


@lowers(f"{DENOISING}.DenoisingLoss")
def _denoising_loss(loss: Any, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    app = sys.modules[DENOISING]
    restored, clean, shares, log_p, detections = _split(loss, z, c)
    terms = (restored - clean).square()
    if loss.detects:
        log_odds, noise = detections.chunk(2, 1)
        targets = (noise.detach() / app.NOISE_RESOLUTION).square().clamp(max=1)
        terms = terms + app.DETECTION_WEIGHT * F.binary_cross_entropy_with_logits(log_odds, targets, reduction="none")
    return sum_losses(((terms * shares).sum(1) - app.STATE_WEIGHT * log_p.sum(1)) / len(loss.counts), w)


def compute_row_errors(loss: Any, z: Tensor, c: Pass) -> Tensor:
    """Return the predictions (N,) of a `DenoisingLoss`."""
    app = sys.modules[DENOISING]
    restored, clean, shares, log_p, detections = _split(loss, z, c)
    terms = (restored - clean).square() + loss.prior * (clean.abs() - loss.tail_start).relu().square()
    if loss.detects:
        terms = app.VALUE_SHARE * (terms + app.DETECTION_WEIGHT * F.softplus(detections.chunk(2, 1)[0]))
    return ((terms * shares).sum(1) + app.STATE_WEIGHT * (log_p.expm1() * log_p).sum(1)) / len(loss.counts)


def _split(loss: Any, z: Tensor, c: Pass) -> tuple[Tensor, ...]:
    """Return the restored and clean values, their weights, the clean states' log-probabilities, and the rest of z."""
    widths = [len(loss.owners), sum(loss.counts), len(loss.owners), len(loss.counts)]
    restored, logits, clean, states, detections = z.split([*widths, z.shape[1] - sum(widths)], 1)
    states = c.to_indices(states.detach(), c.tensor(loss.counts))
    shares = states.index_select(1, c.tensor(loss._owners)) * c.tensor(loss._value_weights)
    # Each column has its own softmax.
    columns = c.tensor(np.repeat(np.arange(len(loss.counts)), loss.counts))
    zeros = z.new_zeros(states.shape)
    largest = zeros.scatter_reduce(1, columns.expand_as(logits), logits.detach(), "amax", include_self=False)
    shifted = logits - largest.index_select(1, columns)
    log_p = shifted.gather(1, c.tensor(loss._starts) + states) - zeros.index_add(1, columns, shifted.exp()).log()
    return restored, clean.detach(), shares, log_p, detections
