"""Scaled copies of a batch for the members of an ensemble."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to


@dispatch_to("sparkdl.ops.fast._members")
def scale_copies(x: Array, scales: Array) -> Array:
    """Multiply the batch x (N, D) by each ensemble member's scales (K, D), giving (N, K, D)."""
    return np.asarray(x[:, None] * scales)


@dispatch_to("sparkdl.ops.fast._members")
def scale_copies_grad(x: Array, scales: Array, dy: Array) -> tuple[Array, Array]:
    """Return the gradients of `scale_copies` with respect to x and the scales, given dy (N, K, D)."""
    return np.einsum("nkd,kd->nd", dy, scales), np.einsum("nd,nkd->kd", x, dy)
