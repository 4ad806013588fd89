"""Convolutions with packed weights, and the operations that follow a product while its result is in the cache."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.compiled.emitter import BYTES, has_avx512
from sparkdl.ops.activation import FUSED_ACTIVATIONS, activate_in_place
from sparkdl.ops.conv import conv2d
from sparkdl.ops.gelu import gelu
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Window

ACTIVATIONS = (*FUSED_ACTIVATIONS, "gelu")


class Epilogue(NamedTuple):
    """The operations applied to the result y of a matrix product or convolution: activation(y + residual).

    Args:
        residual: A C-contiguous array with the size and the dtype of y, or None.
        activation: One of the `ACTIVATIONS`.
    """

    residual: Array | None = None
    activation: str | None = None


NO_EPILOGUE = Epilogue()


@dispatch_to("sparkdl.ops.fast.epilogue")
def apply_epilogue(y: Array, epilogue: Epilogue) -> Array:
    """Replace y by activation(y + residual) in place, and return y."""
    if epilogue.residual is not None:
        y += epilogue.residual.reshape(y.shape)
    if epilogue.activation != "gelu":
        return activate_in_place(y, epilogue.activation)
    y[...] = gelu(y)[0]
    return y


def pack_columns(W: Array, scale: Array, groups: int = 1) -> Array:
    """Rearrange the weights W (K, M) for `convolve_packed`, and multiply each column by its entry of `scale` (M,).

    The result (groups, count, K, P) holds zero-padded panels of P columns, which is the width of a register tile.
    """
    width = (4 if has_avx512() else 1) * BYTES // W.itemsize
    size = len(scale) // groups
    panels = allocate_aligned((groups, -(-size // width), len(W), width), W.dtype)
    panels[:, -1] = 0
    for group, i in np.ndindex(panels.shape[:2]):
        columns = slice(group * size + i * width, group * size + min(size, (i + 1) * width))
        panels[group, i, :, : len(scale[columns])] = W[:, columns] * scale[columns]
    return panels


class PackedMatrix:
    """A copy of the weights W (K, M) in the layout of `pack_columns`, for repeated products with few rows."""

    def __init__(self, W: Array) -> None:
        self.zeros = np.zeros(W.shape[1], W.dtype)
        self.panels = pack_columns(W, self.zeros + 1)

    def multiply(self, x: Array, bias: Array | None) -> Array:
        """Compute x @ W + bias (R, M) for x (R, K)."""
        bias = self.zeros if bias is None else bias
        return convolve_packed(x[:, None, None], self.panels, Window((1, 1)), bias, NO_EPILOGUE)[:, 0, 0]


@dispatch_to("sparkdl.ops.fast.epilogue")
def convolve_packed(x: Array, panels: Array, win: Window, bias: Array, epilogue: Epilogue) -> Array:
    """Convolve x (N, H, W, C) with the filters that `pack_columns` has packed, and add the bias and the epilogue."""
    W = np.hstack([np.hstack(list(group))[:, : len(bias) // len(panels)] for group in panels])
    return apply_epilogue(conv2d(x, W.reshape(*win.kernel, -1, len(bias)), win, len(panels), bias), epilogue)
