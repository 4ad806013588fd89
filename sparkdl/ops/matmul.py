"""Matrix multiplication with a fused bias or accumulation, in the precision that `use_precision` has set."""

from __future__ import annotations

import timeit

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.compiled.blas import single_threaded_blas
from sparkdl.compiled.precision import PRECISIONS, round_to_bfloat16, use_precision, uses_bfloat16
from sparkdl.ops.norm import merge_pixels_into_rows, tile_channels

MANY_ROWS = 256  # from which tiling the bias saves time


@dispatch_to("sparkdl.ops.fast.matmul")
def matmul(a: Array, b: Array, out: Array | None = None, bias: Array | None = None) -> Array:
    """Compute a @ b + bias for a (..., R, K), b (..., K, C) and bias (C,). `out` must not overlap the inputs."""
    out = np.matmul(_round_operand(a), _round_operand(b), out=out)
    if bias is not None and out.size > MANY_ROWS * out.shape[-1] and out.flags.c_contiguous:
        wide = merge_pixels_into_rows(out)  # NumPy is slow on many short rows
        wide += tile_channels(bias, wide)
    elif bias is not None:
        out += np.asarray(bias, out.dtype)
    return out


@dispatch_to("sparkdl.ops.fast.matmul")
def add_matmul(a: Array, b: Array, out: Array) -> Array:
    """Compute out += a @ b in place, for a (..., R, K), b (..., K, C) and out (..., R, C)."""
    out += _round_operand(a) @ _round_operand(b)
    return out


@dispatch_to("sparkdl.ops.fast.matmul")
def can_share_products() -> bool:
    """Return whether `compiled.blas.share_products` has an effect on this processor."""
    return False


def measure_bfloat16_speedup() -> float:
    """Time the product of a typical dense layer on one core, and return the ratio of float32's time to bfloat16's."""
    a = np.ones((256, 768), np.float32)
    b = np.ones((768, 768), np.float32)
    seconds = {}
    for precision in PRECISIONS:
        with use_precision(precision), single_threaded_blas():
            seconds[precision] = min(timeit.repeat(lambda: matmul(a, b), number=1, repeat=20))
    return seconds["float32"] / seconds["bfloat16"]


def _round_operand(x: Array) -> Array:
    if not uses_bfloat16(x.dtype):
        return x
    rounded = round_to_bfloat16(x)
    rounded[np.abs(x) < np.finfo(np.float32).tiny] = 0  # the instruction reads subnormal numbers as 0
    return rounded
