"""Turning the losses of elements or rows into the two sums of a batch."""

from __future__ import annotations

import math

import torch
from torch import Tensor

from sparkdl.device.lowering import LossSums


def sum_rows(values: Tensor, w: Tensor | None) -> Tensor:
    """Sum values (N, ...) to a float64 scalar, each row times its weight."""
    if w is None:
        return values.sum().double()
    return (values * w.view(-1, *[1] * (values.ndim - 1))).sum().double()


def sum_weights(z: Tensor, w: Tensor | None, per_row: int = 1) -> Tensor:
    """Return the total weight of a batch z in which each row counts `per_row` times."""
    if w is None:
        return z.new_full((), len(z) * per_row, dtype=torch.float64)
    return w.sum(dtype=torch.float64) * per_row if per_row != 1 else w.sum(dtype=torch.float64)


def sum_losses(losses: Tensor, w: Tensor | None) -> LossSums:
    """Return the sums of losses (N, ...) that are averaged over all elements."""
    return sum_rows(losses, w), sum_weights(losses, w, math.prod(losses.shape[1:]))


def scale_weights(w: Tensor | None, factors: Tensor) -> Tensor:
    """Multiply the sample weights by factors (N, ...), which may be a mask."""
    return factors.double() if w is None else factors * w.view(-1, *[1] * (factors.ndim - 1))


def repeat_rows(x: Tensor, times: int) -> Tensor:
    """Repeat each row in place, like `np.repeat`."""
    return x[:, None].expand(-1, times, *x.shape[1:]).flatten(0, 1)
