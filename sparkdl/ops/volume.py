"""3-D convolution and its gradients, reduced to 2-D convolution.

x (N, D, H, W, C), W (kd, kh, kw, C/groups, F), y (N, OD, OH, OW, F). Each output depth slice reads kd input slices.
Stacking these along the channel axis gives one 2-D image with kd C channels:

    y[n, d] = conv2d([x[n, d*sd - front + i*dd] for i < kd], [W[i] for i < kd])

The stacked images are kd times larger than the input, so they are built for a few samples at a time and rebuilt for the
gradients. `depth` is the window along the depth axis, expressed as a 2-D window over (D, 1).
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.ops.algorithms import ConvAlgorithm, ConvProblem, choose_conv_algorithm
from sparkdl.ops.window import Window, iter_kernel_taps

BLOCK_ELEMENTS = 1 << 23  # stacked elements per block; a block has at least one sample


def conv3d(x: Array, W: Array, depth: Window, win: Window, groups: int = 1, b: Array | None = None) -> Array:
    """Convolve volumes: x (N, D, H, W, C), W (kd, kh, kw, C/groups, F), b (F,) or None -> y (N, OD, OH, OW, F)."""
    slices, filters = depth.out_size((x.shape[1], 1))[0], _to_2d_filters(W)
    y = np.empty((len(x), slices, *win.out_size((x.shape[2], x.shape[3])), W.shape[4]), W.dtype)
    algorithm = _choose_algorithm(x.shape, y, depth, win, groups)
    for part in _iter_batch_slices(x.shape, slices * depth.kernel[0]):
        images = _stack_depth_slices(x[part], slices, depth, groups)
        y[part] = algorithm.forward(images, filters, win, groups, b).reshape(y[part].shape)
    return y


def conv3d_grad_weights(x: Array, dy: Array, depth: Window, win: Window, groups: int = 1) -> Array:
    """Compute the filter gradient: x (N, D, H, W, C), dy (N, OD, OH, OW, F) -> dW (kd, kh, kw, C/groups, F)."""
    slices, (kd, _), c = dy.shape[1], depth.kernel, x.shape[4] // groups
    dW = np.zeros((*win.kernel, kd * c, dy.shape[4]), dy.dtype)
    algorithm = _choose_algorithm(x.shape, dy, depth, win, groups)
    for part in _iter_batch_slices(x.shape, slices * kd):
        dW += algorithm.grad_weights(
            _stack_depth_slices(x[part], slices, depth, groups), _merge_depth_into_batch(dy[part]), win, groups
        )
    return dW.reshape(*win.kernel, kd, c, dy.shape[4]).transpose(2, 0, 1, 3, 4)


def conv3d_grad_data(dy: Array, W: Array, shape: Shape, depth: Window, win: Window, groups: int = 1) -> Array:
    """Compute the input gradient (N, *shape) from dy (N, OD, OH, OW, F) and W (kd, kh, kw, C/groups, F)."""
    dx, filters, slices = np.zeros((len(dy), *shape), W.dtype), _to_2d_filters(W), dy.shape[1]
    algorithm, size = _choose_algorithm(dx.shape, dy, depth, win, groups), (shape[1], shape[2])
    for part in _iter_batch_slices(dx.shape, slices * depth.kernel[0]):
        images = algorithm.grad_data(_merge_depth_into_batch(dy[part]), filters, size, win, groups)
        target = _split_channel_groups(dx[part], groups)
        parts = images.reshape(len(target), slices, *size, groups, depth.kernel[0], shape[3] // groups)
        for tap in iter_kernel_taps((shape[0], 1), (slices, 1), depth):
            target[:, tap.inside[0]] += parts[:, tap.out[0], :, :, :, tap.place]
    return dx


def _stack_depth_slices(x: Array, slices: int, depth: Window, groups: int) -> Array:
    """Stack each output slice's input slices along the channels: (n, D, H, W, C) -> (n OD, H, W, kd C)."""
    n, size, height, width, c = x.shape
    images = np.zeros((n, slices, height, width, groups, depth.kernel[0], c // groups), x.dtype)
    for tap in iter_kernel_taps((size, 1), (slices, 1), depth):
        images[:, tap.out[0], :, :, :, tap.place] = _split_channel_groups(x, groups)[:, tap.inside[0]]
    return images.reshape(n * slices, height, width, depth.kernel[0] * c)


def _to_2d_filters(W: Array) -> Array:
    """Merge the filters' depth axis into the channels: (kd, kh, kw, C, F) -> (kh, kw, kd C, F)."""
    kd, kh, kw, c, f = W.shape
    return np.ascontiguousarray(W.transpose(1, 2, 0, 3, 4)).reshape(kh, kw, kd * c, f)


def _split_channel_groups(x: Array, groups: int) -> Array:
    """Split the channels by group: (..., C) -> (..., groups, C/groups), a view."""
    return x.reshape(*x.shape[:-1], groups, x.shape[-1] // groups)


def _merge_depth_into_batch(y: Array) -> Array:
    """Merge the depth axis into the batch: (n, OD, OH, OW, F) -> (n OD, OH, OW, F)."""
    return y.reshape(y.shape[0] * y.shape[1], *y.shape[2:])


def _choose_algorithm(shape: Shape, y: Array, depth: Window, win: Window, groups: int) -> ConvAlgorithm:
    """Choose one 2-D convolution algorithm for all blocks of an input of `shape` (N, D, H, W, C)."""
    images = (shape[0] * y.shape[1], shape[2], shape[3], depth.kernel[0] * shape[4])
    return choose_conv_algorithm("auto", ConvProblem(images, y.shape[4], win, groups, y.dtype.str))


def _iter_batch_slices(shape: Shape, copies: int) -> Iterator[slice]:
    """Yield batch slices of bounded memory, given that each sample expands to `copies` depth slices."""
    step = max(1, BLOCK_ELEMENTS // max(1, copies * math.prod(shape[2:])))
    for start in range(0, shape[0], step):
        yield slice(start, start + step)
