"""Numba kernels for direct convolution, which read the windows in place from the padded image.

One window row is kw C contiguous elements, and the next output's window starts sw C elements later. An output row is
therefore a matrix product whose left operand has overlapping rows. The filter gradient uses the transpose of that
operand.

If the filters fill at most half of a SIMD vector, adjacent output pixels are computed as one pixel with more filters,
which are shifted copies in a wider window. As in Winograd convolution, a NaN then also reaches those neighbors.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, kernel, supports_dtypes
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import Real4
from sparkdl.compiled.simd import (
    get_pointer,
)
from sparkdl.ops.fast.images import copy_padded
from sparkdl.ops.fast.matmul import get_matmul_workspace
from sparkdl.ops.fast.products import clear_prefetch_queue, multiply_in_tiles, queue_prefetches
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Pair, Window


def cross_correlate_into(
    x: Array, W: Array, win: Window, b: Array | None, y: Array, first: Pair, step: Pair, size: Pair
) -> Any:
    """Cross-correlate x (N, H, W, C) with W (kh, kw, C, F) into a strided region of y, and return y."""
    if win.dilation[1] != 1 or not supports_dtypes(x, W, y) or not y.flags.c_contiguous:
        return NotImplemented
    if W.shape != (*win.kernel, x.shape[3], y.shape[3]) or len(x) != len(y):
        return NotImplemented
    (kh, kw, c, f), (sh, sw), ((top, _), (left, _)) = W.shape, win.stride, win.pads
    merged = _choose_pixels_per_vector(y, win) if size[1] == y.shape[2] else 1
    filters = allocate_aligned((kh, kw + (merged - 1) * sw, c, merged * f), W.dtype)
    if merged > 1:
        filters[...] = 0
    for i in range(merged):
        filters[:, i * sw : i * sw + kw, :, i * f : (i + 1) * f] = W
    bias = np.full((merged, f), 0 if b is None else b, W.dtype).reshape(-1)
    _convolve_images(
        np.ascontiguousarray(x), filters, bias, sh, sw * merged, win.dilation[0], top, left,
        _merge_pixels_into_channels(y, merged), *first, *step, size[0], size[1] // merged,
        allocate_padded_image(x, win, size), get_matmul_workspace(W.dtype),
    )  # fmt: skip
    return y


def direct_grad_weights(x: Array, dy: Array, win: Window) -> Any:
    """Compute a convolution's filter gradient from its input x and output gradient dy, without unfolding x."""
    if win.dilation[1] != 1 or not supports_dtypes(x, dy) or len(x) != len(dy):
        return NotImplemented
    (kh, kw), (sh, sw), ((top, _), (left, _)) = win.kernel, win.stride, win.pads
    merged, (_, oh, ow, f) = _choose_pixels_per_vector(dy, win), dy.shape
    total = np.zeros((kh, kw + (merged - 1) * sw, x.shape[3], merged * f), dy.dtype)
    _accumulate_filter_grad(
        np.ascontiguousarray(x), _merge_pixels_into_channels(np.ascontiguousarray(dy), merged), sh, sw * merged,
        win.dilation[0], top, left, total, allocate_padded_image(x, win, (oh, ow)), get_matmul_workspace(x.dtype),
    )  # fmt: skip
    return sum(total[:, i * sw : i * sw + kw, :, i * f : (i + 1) * f] for i in range(merged))


def _choose_pixels_per_vector(y: Array, win: Window) -> int:
    """Return how many adjacent pixels of the convolution output y (N, OH, OW, F) to compute in one SIMD vector."""
    fitting = BYTES // (y.itemsize * y.shape[3]) if win.stride[1] < win.kernel[1] else 1
    return next((count for count in range(fitting, 1, -1) if y.shape[2] % count == 0), 1)


def _merge_pixels_into_channels(y: Array, count: int) -> Array:
    """View images (N, H, W, F) as (N, H, W / count, count F)."""
    return y.reshape(*y.shape[:2], y.shape[2] // count, count * y.shape[3])


def allocate_padded_image(x: Array, win: Window, out_size: Pair) -> Array:
    """Allocate zeros (height, width * C) for one padded image of x, from which `out_size` pixels are computed."""
    height, width = (
        (n - 1) * s + extent for n, s, extent in zip(out_size, win.stride, win.dilated_kernel_size, strict=True)
    )
    return np.zeros((height, width * x.shape[3]), x.dtype)


@kernel
def _convolve_images(
    x: Real4, W: Real4, b: Real1, sh: int, sw: int, dh: int, pad_top: int, pad_left: int, y: Real4,
    first_row: int, first_col: int, row_step: int, col_step: int, oh: int, ow: int, padded: Real2, workspace: Real1,
) -> None:  # fmt: skip
    (kh, kw, c, f), (n, rows, cols, _), line, queue = W.shape, y.shape, padded.shape[1], get_pointer(workspace)
    filters, bias, image_size = (get_pointer(W), kw * c * f, f), (get_pointer(b), 0), x.shape[1] * x.shape[2] * c
    for image in range(n):
        copy_padded(x[image], padded, pad_top, pad_left)
        clear_prefetch_queue(queue)
        queue_prefetches(queue, get_pointer(x) + (image + 1) * image_size, 0, 1, image_size)
        for h in range(oh):
            windows = (get_pointer(padded) + h * sh * line, sw * c, dh * line, 1)
            out = (get_pointer(y) + ((image * rows + first_row + h * row_step) * cols + first_col) * f, col_step * f)
            multiply_in_tiles(windows, filters, out, bias, kh, kw * c, ow, f, queue)


@kernel
def _accumulate_filter_grad(
    x: Real4,
    dy: Real4,
    sh: int,
    sw: int,
    dh: int,
    pad_top: int,
    pad_left: int,
    dW: Real4,
    padded: Real2,
    workspace: Real1,
) -> None:
    (n, oh, ow, f), (kh, kw, c, _), line, queue = dy.shape, dW.shape, padded.shape[1], get_pointer(workspace)
    for image in range(n):  # one partial sum per image limits the rounding error
        copy_padded(x[image], padded, pad_top, pad_left)
        grads = get_pointer(dy) + image * oh * ow * f
        clear_prefetch_queue(queue)
        queue_prefetches(queue, grads + oh * ow * f, 0, 1, oh * ow * f)
        for i in range(kh):
            windows = (get_pointer(padded) + i * dh * line, 1, sh * line, sw * c)
            out = (get_pointer(dW) + i * kw * c * f, f)
            multiply_in_tiles(windows, (grads, ow * f, f), out, out, oh, ow, kw * c, f, queue)
