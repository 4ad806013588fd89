"""Numba kernel for `sparkdl.ops.conv_pool`. Its result is bitwise identical to that of the two separate kernels."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import Real1, Real2, kernel, supports_dtypes
from sparkdl.compiled.emitter import BYTES
from sparkdl.compiled.kernels import Real4
from sparkdl.compiled.simd import count_lanes, fill_vector, get_pointer, load_vector, store_vector
from sparkdl.ops.fast.direct import allocate_padded_image
from sparkdl.ops.fast.images import copy_padded
from sparkdl.ops.fast.matmul import get_matmul_workspace
from sparkdl.ops.fast.pool2x2 import update_maximum
from sparkdl.ops.fast.products import clear_prefetch_queue, multiply_in_tiles
from sparkdl.ops.scratch import allocate_aligned, get_scratch_buffer
from sparkdl.ops.window import Window


def direct_conv2d_and_max_pool(x: Array, W: Array, win: Window, b: Array | None) -> Any:
    """Convolve x (N, H, W, C) with W (kh, kw, C, F), add b (F,), and max-pool to y (N, OH // 2, OW // 2, F)."""
    f, (oh, ow) = W.shape[3], win.out_size((x.shape[1], x.shape[2]))
    has_few_filters = 2 * f * W.itemsize <= BYTES  # the unfused kernel then computes several pixels per SIMD vector
    if has_few_filters or win.dilation[1] != 1 or not supports_dtypes(x, W) or W.shape[:3] != (*win.kernel, x.shape[3]):
        return NotImplemented
    y, filters = allocate_aligned((len(x), oh // 2, ow // 2, f), W.dtype), allocate_aligned(W.shape, W.dtype)
    filters[...] = W
    (top, _), (left, _) = win.pads
    _convolve_and_pool_images(
        np.ascontiguousarray(x), filters, np.full(f, 0 if b is None else b, W.dtype), *win.stride, win.dilation[0],
        top, left, y, allocate_padded_image(x, win, (oh, ow)), get_scratch_buffer("conv_rows", (2, ow * f), W.dtype),
        get_matmul_workspace(W.dtype),
    )  # fmt: skip
    return y


@kernel
def _convolve_and_pool_images(
    x: Real4, W: Real4, b: Real1, stride_h: int, stride_w: int, dilation_h: int, top: int, left: int, y: Real4,
    padded: Real2, row_pair: Real2, workspace: Real1,
) -> None:  # fmt: skip
    (kh, kw, c, f), (n, rows, cols, _), line, queue = W.shape, y.shape, padded.shape[1], get_pointer(workspace)
    filters, bias, pair_stride = (get_pointer(W), kw * c * f, f), (get_pointer(b), 0), row_pair.shape[1]
    clear_prefetch_queue(queue)
    for image in range(n):
        copy_padded(x[image], padded, top, left)
        for h in range(rows):
            for i in range(2):
                windows = (get_pointer(padded) + (2 * h + i) * stride_h * line, stride_w * c, dilation_h * line, 1)
                out = (get_pointer(row_pair) + i * pair_stride, f)
                multiply_in_tiles(windows, filters, out, bias, kh, kw * c, 2 * cols, f, queue)
            for w in range(cols):
                for k in range(0, f, count_lanes(x)):
                    corner = get_pointer(row_pair) + (2 * w * f + k)
                    best = load_vector(corner, f - k)
                    for tap in range(1, 4):
                        candidate = load_vector(corner + (tap // 2 * pair_stride + tap % 2 * f), f - k)
                        best, _argmax = update_maximum(best, fill_vector(x, 0), candidate, tap)
                    store_vector(get_pointer(y) + (((image * rows + h) * cols + w) * f + k), best, f - k)
