"""Direct convolution: one matrix product of the shifted image per filter tap, without an im2row copy.

With a block of padded images as pixel rows X (n Hp Wp, C), tap (i, j) reads X from row o_ij = i dh Wp + j dw:

    y = sum_ij X[o_ij:] W[i, j]

At stride 1, outputs whose window wraps around the image edge are computed and discarded. In NumPy this pays for few
channels, where gathering costs as much as multiplying. The compiled kernel accumulates all taps in registers, and beats
im2row whenever the filters fit the cache.

Maximum float32 error, relative to the largest float64 output, for Gaussian inputs: 7e-7 in NumPy. The compiled kernel
sums sequentially, which gives 1.3e-6 up to 128 channels and 3e-6 up to 512.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.compiled import dispatch_to
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.ops.conv import conv2d_grad_data
from sparkdl.ops.phases import list_stride_phases
from sparkdl.ops.scratch import allocate_aligned
from sparkdl.ops.window import Block, Pair, Window, extract_padded_patch, iter_output_blocks

BLOCK_ELEMENTS = 1 << 16  # padded input elements per block
MIN_CHANNELS, MIN_CHANNELS_STRIDED = 8, 16  # with fewer input channels, row2im computes dx faster


def supports_convolution(win: Window, groups: int) -> bool:
    """Return whether direct convolution supports this window and group count."""
    return groups == 1


def direct_conv2d(x: Array, W: Array, win: Window, b: Array | None = None) -> Array:
    """Convolve directly: x (N, H, W, C), W (kh, kw, C, F), b (F,) or None -> y (N, OH, OW, F) in the dtype of W."""
    size = win.out_size((x.shape[1], x.shape[2]))
    y = allocate_aligned((len(x), *size, W.shape[3]), W.dtype)
    return cross_correlate_into(x, W, win, b, y, (0, 0), (1, 1), size)


def direct_grad_data(dy: Array, W: Array, size: Pair, win: Window) -> Array:
    """Compute the input gradient (N, *size, C) by correlating dy (N, OH, OW, F) with the flipped filters.

    A strided convolution needs one correlation per stride phase. With compiled kernels and few channels, im2row is
    faster and is used instead.
    """
    if are_kernels_enabled(W.dtype) and W.shape[2] < (MIN_CHANNELS if win.stride == (1, 1) else MIN_CHANNELS_STRIDED):
        return conv2d_grad_data(dy, W, size, win)
    fully_covered = all(k >= s for k, s in zip(win.kernel, win.stride, strict=True)) and max(win.dilation) == 1
    shape = (len(dy), *size, W.shape[2])
    dx = allocate_aligned(shape, W.dtype) if fully_covered else np.zeros(shape, W.dtype)
    rows, cols = list_stride_phases(size, (dy.shape[1], dy.shape[2]), win)
    for r in rows:
        for c in cols:
            filters = np.ascontiguousarray(W[r.taps, c.taps][::-1, ::-1].transpose(0, 1, 3, 2))
            part = Window(filters.shape[:2], dilation=(r.dilation, c.dilation), pads=(r.pads, c.pads))
            count = len(range(r.start, size[0], win.stride[0])), len(range(c.start, size[1], win.stride[1]))
            cross_correlate_into(dy, filters, part, None, dx, (r.start, c.start), win.stride, count)
    return dx


@dispatch_to("sparkdl.ops.fast.direct")
def cross_correlate_into(
    x: Array, W: Array, win: Window, b: Array | None, y: Array, first: Pair, step: Pair, size: Pair
) -> Array:
    """Cross-correlate x (N, H, W, C) with W (kh, kw, C, F) into a strided region of y, and return y.

    The region has `size` = (OH, OW) pixels, starts at pixel `first` and advances by `step`.
    """
    region = y[:, first[0] :: step[0], first[1] :: step[1]][:, : size[0], : size[1]]
    for block, inputs in _iter_patches(x, (len(x), *size), win):
        out = region[block]
        total = np.zeros((*_compute_output_grid_shape(inputs, out.shape, win), W.shape[3]), W.dtype)
        flat = total.reshape(-1, W.shape[3])
        for rows, taps in zip(
            _iter_inputs_per_kernel_position(inputs, out.shape, win), W.reshape(-1, *W.shape[2:]), strict=True
        ):
            flat[: len(rows)] += rows @ taps
        out[...] = total[:, : out.shape[1], : out.shape[2]]
        if b is not None:
            out += b
    return y


@dispatch_to("sparkdl.ops.fast.direct")
def direct_grad_weights(x: Array, dy: Array, win: Window) -> Array:
    """Compute the filter gradient: x (N, H, W, C), dy (N, OH, OW, F) -> dW (kh, kw, C, F)."""
    c, f = x.shape[3], dy.shape[3]
    dW = np.zeros((win.kernel[0] * win.kernel[1], c, f), dy.dtype)
    for block, inputs in _iter_patches(x, dy.shape, win):
        part = dy[block]
        # The discarded outputs get a zero gradient.
        padded_dy = np.zeros((*_compute_output_grid_shape(inputs, part.shape, win), f), dy.dtype)
        padded_dy[:, : part.shape[1], : part.shape[2]] = part
        flat = padded_dy.reshape(-1, f)
        for rows, taps in zip(_iter_inputs_per_kernel_position(inputs, part.shape, win), dW, strict=True):
            taps += rows.T @ flat[: len(rows)]
    return dW.reshape(*win.kernel, c, f)


def _compute_output_grid_shape(inputs: Array, out_shape: Shape, win: Window) -> Shape:
    """Return the (n, rows, columns) of the outputs to compute. At stride 1 this includes discarded edge outputs."""
    return inputs.shape[:3] if win.stride == (1, 1) else out_shape[:3]


def _iter_inputs_per_kernel_position(inputs: Array, out_shape: Shape, win: Window) -> Iterator[Array]:
    """For each kernel position, yield the shifted input pixels (T, C) that its weights multiply."""
    (kh, kw), (sh, sw), (dh, dw) = win.kernel, win.stride, win.dilation
    flat, width = inputs.reshape(-1, inputs.shape[3]), inputs.shape[2]
    count = len(flat) - (kh - 1) * dh * width - (kw - 1) * dw
    for i in range(kh):
        for j in range(kw):
            if win.stride == (1, 1):
                start = i * dh * width + j * dw
                yield flat[start : start + count]
            else:
                strided = inputs[:, i * dh :: sh, j * dw :: sw]
                yield strided[:, : out_shape[1], : out_shape[2]].reshape(-1, inputs.shape[3])


def _iter_patches(x: Array, out_shape: Shape, win: Window) -> Iterator[tuple[Block, Array]]:
    """Split a convolution's output into blocks, and yield each block's position and the input that it reads.

    The position is an (image slice, row slice) pair. The input region is padded and contiguous.
    """
    for block in iter_output_blocks(out_shape, max(1, BLOCK_ELEMENTS // x.shape[3])):
        yield block, np.ascontiguousarray(extract_padded_patch(x, block, win, out_shape[2]))
