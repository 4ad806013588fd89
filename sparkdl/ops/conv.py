"""Two-dimensional convolution (cross-correlation) and its two gradients: blocked im2row and matrix products.

x (N, H, W, C), W (kh, kw, C/groups, F), y (N, OH, OW, F). Group k maps the k-th of `groups` equal slices of the
channels to the k-th slice of the filters; within it

    y[n, h, w, f] = b[f] + sum_ijc x[n, h*sh - top + i*dh, w*sw - left + j*dw, c] W[i, j, c, f]

The windows of a block of output pixels are gathered as the rows of a matrix (T, kh*kw*C) that stays in the cache,
and BLAS multiplies it with the filters (Chellapilla et al. 2006). The block's memory is reused across the batch;
neither the rows nor the padded input of a whole batch ever exist.

Maximum float32 error, relative to the largest float64 output, for 16 to 512 channels of Gaussian
inputs: 7e-7.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import dispatch_to
from sparkdl.compiled.blas import is_batch_invariant
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.ops.depthwise import depthwise_conv2d, depthwise_grad_data, depthwise_grad_weights
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.phases import StridePhase, list_stride_phases
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import (
    Block,
    Pair,
    Window,
    extract_padded_patch,
    iter_kernel_taps,
    iter_output_blocks,
    view_sliding_windows,
)

BLOCK_ELEMENTS = 1 << 20  # target size of one block's im2row matrix
BLOCK_PIXELS = (512, 8192)  # limits on pixels per block: fewer slow the BLAS down, more overflow the cache
SHORT_RUN = 16  # window rows with fewer contiguous elements are gathered one filter tap at a time
POINTWISE = Window((1, 1))  # without stride or padding, a 1x1 convolution is a plain matrix product
DEPTHWISE_CHANNELS = 16  # from this many channels, the depthwise kernel beats one matrix product per channel


def conv2d(x: Array, W: Array, win: Window, groups: int = 1, b: Array | None = None) -> Array:
    """Convolve by im2row: x (N, H, W, C), W (kh, kw, C/groups, F), b (F,) or None -> y (N, OH, OW, F) in the dtype of
    W.
    """
    if _is_depthwise(W.shape, groups):
        return depthwise_conv2d(x, W[:, :, 0], win, bias=b)
    if win == POINTWISE and groups == 1 and x.dtype == W.dtype:
        return matmul(x.reshape(-1, x.shape[3]), W[0, 0], bias=b).reshape(*x.shape[:3], W.shape[3])
    y = allocate_aligned((len(x), *win.out_size((x.shape[1], x.shape[2])), W.shape[3]), W.dtype)
    return _convolve_into(x, W, win, groups, b, y)


@dispatch_to("sparkdl.ops.fast.grouped")
def _convolve_into(x: Array, W: Array, win: Window, groups: int, b: Array | None, y: Array) -> Array:
    filters = _split_channel_groups(W, groups)
    for block, rows in _iter_im2row_matrices(x, y.shape, win, groups):
        out = y[block]
        matmul(rows, filters, _split_channel_groups(out, groups), b if groups == 1 else None)
        if b is not None and groups > 1:
            out += b
    return y


def conv2d_grad_weights(x: Array, dy: Array, win: Window, groups: int = 1, *, buffer: Array | None = None) -> Array:
    """Compute the filter gradient (kh, kw, C/groups, F) from x (N, H, W, C) and dy (N, OH, OW, F).

    If a contiguous `buffer` of the filters' shape is given, the gradient is written to it.
    """
    dW = allocate_aligned((*win.kernel, x.shape[3] // groups, dy.shape[3]), dy.dtype) if buffer is None else buffer
    if not dy.size:
        dW[...] = 0
    if _is_depthwise(dW.shape, groups):
        dW[:, :, 0] = depthwise_grad_weights(x, dy, win)
        return dW
    return _write_filter_grad(x, dy, win, groups, dW)


@dispatch_to("sparkdl.ops.fast.grouped")
def _write_filter_grad(x: Array, dy: Array, win: Window, groups: int, dW: Array) -> Array:
    grouped = _split_channel_groups(dW, groups)
    for i, (block, rows) in enumerate(_iter_im2row_matrices(x, dy.shape, win, groups)):
        multiply = add_matmul if i else matmul
        multiply(rows.transpose(0, 2, 1), _split_channel_groups(dy[block], groups), grouped)
    return dW


def conv2d_grad_data(dy: Array, W: Array, size: Pair, win: Window, groups: int = 1) -> Array:
    """Compute the input gradient dx (N, *size, C) from dy (N, OH, OW, F) and W (kh, kw, C/groups, F).

    dx is a stride-1 convolution of dy with the flipped, transposed filters. A strided convolution splits into one such
    convolution per stride phase, which avoids multiplying by inserted zeros. With compiled kernels, dy W^T is
    scatter-added instead (row2im) if that moves fewer elements.
    """
    if _is_depthwise(W.shape, groups):
        return depthwise_grad_data(dy, W[:, :, 0], size, win)
    if win == POINTWISE and groups == 1:
        return conv2d(dy, W.transpose(0, 1, 3, 2), win)
    if are_kernels_enabled(W.dtype) and groups == 1 and _is_scatter_add_cheaper(dy.shape, W.shape, size, win):
        return _compute_input_grad_by_scatter_add(dy, W, size, win)
    rows, cols = list_stride_phases(size, (dy.shape[1], dy.shape[2]), win)
    if win.stride == (1, 1):
        return _compute_stride_phase_grad(dy, W, groups, rows[0], cols[0])
    dx = np.zeros((len(dy), *size, W.shape[2] * groups), W.dtype)
    for r in rows:
        for c in cols:
            dx[:, r.start :: win.stride[0], c.start :: win.stride[1]] = _compute_stride_phase_grad(dy, W, groups, r, c)
    return dx


def _is_scatter_add_cheaper(out_shape: Shape, filter_shape: Shape, size: Pair, win: Window) -> bool:
    """Return whether the input gradient takes less memory traffic by scatter-add (row2im) than by convolution."""
    n, c, f = 1 if is_batch_invariant() else max(1, out_shape[0]), filter_shape[2], filter_shape[3]
    gathered = math.prod(size) // math.prod(win.stride) * f + 2 * c * f // n  # includes flipping the filters
    return win.kernel != (1, 1) and min(map(min, win.pads)) >= 0 and out_shape[1] * out_shape[2] * c < gathered


def _compute_input_grad_by_scatter_add(dy: Array, W: Array, size: Pair, win: Window) -> Array:
    kh, kw, c, f = W.shape
    dx = allocate_aligned((len(dy), *size, c), W.dtype)
    pixels = dy.shape[1] * dy.shape[2]
    step = max(1, min(BLOCK_ELEMENTS // (kh * kw * c), 2 * BLOCK_PIXELS[0]) // pixels)
    filters = W.reshape(kh * kw * c, f).T
    for start in range(0, len(dy), step):
        part = dx[start : start + step]
        rows = matmul(dy[start : start + step].reshape(len(part) * pixels, f), filters)
        part[...] = fold_windows(rows, part.shape, win)
    return dx


@dispatch_to("sparkdl.ops.fast.conv")
def fold_windows(rows: Array, shape: Shape, win: Window) -> Array:
    """Scatter-add window rows (T, kh*kw*C) into images of `shape` (n, H, W, C): the adjoint of im2row."""
    n, height, width, c = shape
    out = win.out_size((height, width))
    dx, parts = np.zeros(shape, rows.dtype), rows.reshape(n, *out, math.prod(win.kernel), c)
    for tap in iter_kernel_taps((height, width), out, win):
        dx[(slice(None), *tap.inside)] += parts[(slice(None), *tap.out, tap.place)]
    return dx


def _compute_stride_phase_grad(
    dy: Array, W: Array, groups: int, row_phase: StridePhase, col_phase: StridePhase
) -> Array:
    kh, kw, channels, f = (taps := W[row_phase.taps, col_phase.taps]).shape
    flipped = taps[::-1, ::-1].reshape(kh, kw, channels, groups, f // groups).transpose(0, 1, 4, 3, 2)
    win = Window((kh, kw), (1, 1), (row_phase.dilation, col_phase.dilation), (row_phase.pads, col_phase.pads))
    return conv2d(dy, flipped.reshape(kh, kw, f // groups, groups * channels), win, groups)


def _is_depthwise(shape: Shape, groups: int) -> bool:
    """Return whether the filters are depthwise and have enough channels for the depthwise kernel."""
    return shape[2] == 1 and shape[3] == groups >= DEPTHWISE_CHANNELS


def _split_channel_groups(a: Array, groups: int) -> Array:
    """View (..., groups * K) as one matrix per group, (groups, T, K), flattening the leading axes."""
    return a.reshape(math.prod(a.shape[:-1]), groups, a.shape[-1] // groups).transpose(1, 0, 2)


def _iter_im2row_matrices(x: Array, out_shape: Shape, win: Window, groups: int) -> Iterator[tuple[Block, Array]]:
    """Split a convolution's output into blocks, and yield each block's position and its unfolded input.

    The position is an (image slice, row slice) pair. The unfolded input (groups, T, kh*kw*C/groups) has one row per
    sliding window. Its memory is reused for the next block.
    """
    buffer = np.empty(0, x.dtype)
    low, high = BLOCK_PIXELS
    limit = min(max(BLOCK_ELEMENTS // (math.prod(win.kernel) * x.shape[3]), low), high)
    for block in iter_output_blocks(out_shape, limit):
        seen = extract_padded_patch(x, block, win, out_shape[2])
        pixels = (block[0].stop - block[0].start) * (block[1].stop - block[1].start) * out_shape[2]
        size = pixels * math.prod(win.kernel) * x.shape[3]
        if buffer.size < size:
            buffer = np.empty(size, x.dtype)
        yield block, unfold_windows(seen, win, groups, buffer[:size])


@dispatch_to("sparkdl.ops.fast.conv")
def unfold_windows(seen: Array, win: Window, groups: int, buffer: Array) -> Array:
    """Unfold the image region `seen` (n, h, w, C) into one matrix row per sliding window (im2row).

    The result has the shape (groups, T, kh*kw*C/groups) for T windows. If a copy is needed, it is made in `buffer`.
    """
    views = view_sliding_windows(seen, win)
    n, oh, ow, kh, kw, c = views.shape
    pixels, k = n * oh * ow, c // groups
    if kh == kw == 1:  # needs no copy at stride 1
        return views.reshape(pixels, groups, k).transpose(1, 0, 2)
    views = views.reshape(n, oh, ow, kh, kw, groups, k)
    if kw * k < SHORT_RUN:  # the transposed layout copies longer runs, and the BLAS accepts either
        np.copyto(buffer.reshape(groups, kh, kw, k, n, oh, ow), views.transpose(5, 3, 4, 6, 0, 1, 2))
        return buffer.reshape(groups, kh * kw * k, pixels).transpose(0, 2, 1)
    np.copyto(buffer.reshape(groups, n, oh, ow, kh, kw, k), views.transpose(5, 0, 1, 2, 3, 4, 6))
    return buffer.reshape(groups, pixels, kh * kw * k)
