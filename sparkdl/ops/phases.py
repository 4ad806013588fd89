"""Polyphase decomposition of a strided convolution's input gradient into interleaved stride-1 convolutions."""

from __future__ import annotations

import math
from typing import NamedTuple

from sparkdl.ops.window import Pair, Window

__all__ = ["StridePhase", "list_stride_phases"]


class StridePhase(NamedTuple):
    """The stride-1 convolution that computes dx[start::stride] along one axis from a subset of the filter taps."""

    start: int
    taps: slice
    dilation: int
    pads: Pair


def list_stride_phases(size: Pair, out: Pair, win: Window) -> tuple[list[StridePhase], list[StridePhase]]:
    """Return the non-empty stride phases of the rows and columns, for input size (H, W) and output size (OH, OW)."""
    rows, cols = (
        _list_axis_stride_phases(*axis)
        for axis in zip(size, out, win.kernel, win.stride, win.dilation, win.pads, strict=True)
    )
    return rows, cols


def _list_axis_stride_phases(
    size: int, out: int, kernel: int, stride: int, dilation: int, pads: Pair
) -> list[StridePhase]:
    """Return the non-empty stride phases of one axis.

    Tap i of output h reads position r = h * stride - pad + i * dilation. For the r = start + m * stride these are the
    taps i = first + t * step, at h = m + shift - t * spread: a convolution over m with the taps in reverse.
    """
    step = stride // math.gcd(stride, dilation)
    spread = step * dilation // stride
    result = []
    for first in range(min(step, kernel)):
        start = (first * dilation - pads[0]) % stride
        shift = (start + pads[0] - first * dilation) // stride
        reach = (len(range(first, kernel, step)) - 1) * spread
        if start < size:
            padding = (reach - shift, len(range(start, size, stride)) + shift - out)
            result.append(StridePhase(start, slice(first, kernel, step), spread, padding))
    return result
