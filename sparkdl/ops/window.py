"""Sliding-window geometry for convolution and pooling: output sizes, padding and blocking."""

from __future__ import annotations

import math
import operator
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np
from numpy.lib.stride_tricks import as_strided

from sparkdl._base.limits import MAX_INTEGER, MIN_CHECKED_BYTES, check_limit, check_memory
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError

Block = tuple[slice, slice]  # images, rows of a block of an output (N, OH, ...)
Pair = tuple[int, int]  # over (height, width)
Pads = tuple[Pair, Pair]  # ((top, bottom), (left, right))
Padding = str | int | Pair | Pads


class KernelTap(NamedTuple):
    """One position within a sliding window.

    Attributes:
        place: The position's flat index, i * kw + j.
        out: Row and column slices of the outputs for which this position is not in the padding.
        inside: The matching row and column slices of the input.
    """

    place: int
    out: tuple[slice, slice]
    inside: tuple[slice, slice]


class Window(NamedTuple):
    """The kernel size, stride, dilation and padding of a 2-D sliding window.

    Output row h reads the input rows h * stride - top + i * dilation, i < kh; columns likewise. A negative pad crops.
    """

    kernel: Pair
    stride: Pair = (1, 1)
    dilation: Pair = (1, 1)
    pads: Pads = ((0, 0), (0, 0))

    @property
    def dilated_kernel_size(self) -> Pair:
        """The height and width that one window spans, including dilation."""
        (kh, kw), (dh, dw) = self.kernel, self.dilation
        return (kh - 1) * dh + 1, (kw - 1) * dw + 1

    def out_size(self, size: Pair) -> Pair:
        """Return the output size (OH, OW) for an input size (H, W). A value below 1 means that no window fits."""
        h, w = (
            (n + sum(p) - e) // s + 1
            for n, p, e, s in zip(size, self.pads, self.dilated_kernel_size, self.stride, strict=True)
        )
        return h, w


def to_height_width(name: str, value: Any, least: int = 1) -> Pair:
    """Convert an integer or a pair to (height, width). Raise ValueError if either is below `least`."""
    try:
        first, second = value if isinstance(value, tuple | list) else (value, value)
        result = operator.index(first), operator.index(second)
    except TypeError, ValueError:
        result = (least - 1, least - 1)
    if min(result) < least:
        raise InvalidValueError(
            f"{name} must be an integer >= {least} or a pair of such integers, (height, width); got {value!r}"
        )
    check_limit(name, max(result), MAX_INTEGER)
    return result


def resolve_padding(padding: Padding, size: Pair, kernel: Pair, stride: Pair, dilation: Pair = (1, 1)) -> Pads:
    """Convert a user's padding argument to ((top, bottom), (left, right)) for an input of size (H, W).

    "valid": none. "same": OH = ceil(H / stride), the odd element goes to the bottom and right (SAME_UPPER of ONNX,
    "SAME" of TensorFlow). p: on every side. (ph, pw): top and bottom, left and right.
    ((top, bottom), (left, right)): each side separately.
    """
    if padding == "valid":
        return (0, 0), (0, 0)
    if padding == "same":
        rows, cols = (_compute_same_padding(*axis) for axis in zip(size, kernel, stride, dilation, strict=True))
        return rows, cols
    sides: Any = padding
    try:
        if isinstance(sides, tuple | list) and any(isinstance(side, tuple | list) for side in sides):
            (top, bottom), (left, right) = sides
            return to_height_width("padding", (top, bottom), 0), to_height_width("padding", (left, right), 0)
        ph, pw = to_height_width("padding", sides, 0)
    except TypeError, ValueError:
        raise InvalidValueError(
            f'padding must be "same", "valid", p, (ph, pw) or ((top, bottom), (left, right)), all >= 0; got {padding!r}'
        ) from None
    return (ph, ph), (pw, pw)


def _compute_same_padding(size: int, kernel: int, stride: int, dilation: int) -> Pair:
    out = -(-size // stride)
    total = max((out - 1) * stride + (kernel - 1) * dilation + 1 - size, 0)
    return total // 2, total - total // 2


def iter_output_blocks(shape: Shape, pixels: int) -> Iterator[Block]:
    """Split an output (N, OH, OW, ...) into (image slice, row slice) blocks of about `pixels` pixels.

    A block is several whole images or some rows of one, so its part of a C-ordered array is contiguous.
    """
    n, oh, ow = shape[:3]
    images, rows = max(1, pixels // max(1, oh * ow)), min(oh, max(1, pixels // max(1, ow)))
    for first in range(0, n, images):
        for top in range(0, oh, rows):
            yield slice(first, min(first + images, n)), slice(top, min(top + rows, oh))


def extract_padded_patch(x: Array, block: Block, win: Window, width: int, fill: float = 0.0) -> Array:
    """Return the padded input region (n, h, w, C) that an output block of `width` columns reads.

    The result is a view of x if the block needs no padding. Otherwise only this region is copied.
    """
    images, rows = block
    (sh, sw), (eh, ew), ((top, _), (left, _)) = win.stride, win.dilated_kernel_size, win.pads
    h0, h1 = rows.start * sh - top, (rows.stop - 1) * sh - top + eh
    w0, w1 = -left, (width - 1) * sw - left + ew
    (a0, a1), (b0, b1) = _clip_range(h0, h1, x.shape[1]), _clip_range(w0, w1, x.shape[2])
    inside = x[images, a0:a1, b0:b1]
    if inside.shape[1:3] == (h1 - h0, w1 - w0):
        return inside
    shape = (len(inside), h1 - h0, w1 - w0, x.shape[3])
    if (needed := x.itemsize * math.prod(shape)) >= MIN_CHECKED_BYTES:
        purpose = f"A layer with the window size {win.kernel}, dilation {win.dilation} and padding {win.pads}"
        check_memory(needed, purpose, "Lower the largest of these.")
    padded = np.full(shape, fill, x.dtype)
    padded[:, a0 - h0 : a1 - h0, b0 - w0 : b1 - w0] = inside
    return padded


def _clip_range(start: int, stop: int, size: int) -> Pair:
    return min(max(start, 0), size), min(max(stop, 0), size)


def view_sliding_windows(seen: Array, win: Window) -> Array:
    """Return a read-only sliding-window view (n, oh, ow, kh, kw, C) of the padded patch `seen` (n, h, w, C)."""
    n, h, w, c = seen.shape
    (sh, sw), (dh, dw), (eh, ew) = win.stride, win.dilation, win.dilated_kernel_size
    sn, sr, sc, se = seen.strides
    shape = (n, (h - eh) // sh + 1, (w - ew) // sw + 1, *win.kernel, c)
    return as_strided(seen, shape, (sn, sr * sh, sc * sw, sr * dh, sc * dw, se), writeable=False)


def iter_kernel_taps(size: Pair, out_size: Pair, win: Window) -> Iterator[KernelTap]:
    """For each kernel position, yield the matching output and input slices: y[:, tap.out] reads x[:, tap.inside]."""
    axes = zip(size, out_size, win.kernel, win.stride, win.dilation, win.pads, strict=True)
    rows, cols = ([_find_unpadded_slices(n, out, i * d - p[0], s) for i in range(k)] for n, out, k, s, d, p in axes)
    for i, (row_out, row_in) in enumerate(rows):
        for j, (col_out, col_in) in enumerate(cols):
            yield KernelTap(i * win.kernel[1] + j, (row_out, col_out), (row_in, col_in))


def _find_unpadded_slices(size: int, out_size: int, offset: int, stride: int) -> tuple[slice, slice]:
    """Return the matching output and input slices along one axis, leaving out positions in the padding.

    Output h reads input h * stride + offset.
    """
    first = min(max(0, -(offset // stride)), out_size)
    count = max(0, min(out_size, (size - 1 - offset) // stride + 1) - first)
    start = first * stride + offset
    return slice(first, first + count), slice(start, start + count * stride, stride)
