"""Application of a boolean dropout mask."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to


@dispatch_to("sparkdl.ops.fast.dropout")
def apply_dropout(x: Array, kept: Array, rate: float) -> Array:
    """Compute x / (1 - rate) where the mask `kept` is True, and 0 elsewhere. A rate of 1 skips the scaling."""
    y: Array = x * kept
    if rate < 1:
        y *= 1 / (1 - rate)
    return y


@dispatch_to("sparkdl.ops.fast.dropout")
def relu_dropout_in_place(x: Array, kept: Array, rate: float) -> None:
    """Replace x by `apply_dropout(relu(x), kept, rate)`, in place."""
    x[...] = apply_dropout(np.maximum(x, 0), kept, rate)


@dispatch_to("sparkdl.ops.fast.dropout")
def relu_dropout_grad(y: Array, dy: Array, rate: float, overwrite: bool) -> Array:
    """Compute the input gradient from the output y of `relu_dropout_in_place`. `overwrite` allows reusing dy."""
    return apply_dropout(dy, y > 0, rate)
