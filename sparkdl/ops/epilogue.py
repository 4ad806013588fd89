"""Matrix products with packed weights, and the operations that follow a product while its result is in the cache."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.compiled.emitter import BYTES, has_avx512
from sparkdl.ops.activation import FUSED_ACTIVATIONS, activate_in_place
from sparkdl.ops.gelu import gelu
from sparkdl.ops.scratch import allocate_aligned

ACTIVATIONS = (*FUSED_ACTIVATIONS, "gelu")


class Epilogue(NamedTuple):
    """The end of a product y: activation(y + residual).

    Args:
        residual: A C-contiguous array with the size and the dtype of y, or None.
        activation: One of the `ACTIVATIONS`.
    """

    residual: Array | None = None
    activation: str | None = None


NO_EPILOGUE = Epilogue()


@dispatch_to("sparkdl.ops.fast.epilogue")
def apply_epilogue(y: Array, epilogue: Epilogue) -> Array:
    """Apply an epilogue to y in place, and return y."""
    if epilogue.residual is not None:
        y += epilogue.residual.reshape(y.shape)
    if epilogue.activation != "gelu":
        return activate_in_place(y, epilogue.activation)
    y[...] = gelu(y)[0]
    return y


def pack_columns(W: Array, scale: Array) -> Array:
    """Copy W (K, M), times its columns' scales (M,), into panels (ceil(M / P), K, P) as wide as a register tile."""
    width = (4 if has_avx512() else 1) * BYTES // W.itemsize
    panels = allocate_aligned((-(-len(scale) // width), len(W), width), W.dtype)
    panels[-1] = 0
    for panel, start in zip(panels, range(0, len(scale), width), strict=True):
        columns = slice(start, start + width)
        panel[:, : len(scale[columns])] = W[:, columns] * scale[columns]
    return panels


@dispatch_to("sparkdl.ops.fast.epilogue")
def matmul_packed(x: Array, panels: Array, bias: Array, epilogue: Epilogue) -> Array:
    """Compute x @ W + bias (R, M) for x (R, K) and the result of `pack_columns`, and apply the epilogue."""
    return apply_epilogue(x @ np.hstack(list(panels))[:, : len(bias)] + bias, epilogue)
