"""Convolution over volumes and its two gradients, made of those over images.

x (N, D, H, W, C), W (kd, kh, kw, C/groups, F), y (N, OD, OH, OW, F). An output slice sees kd slices of the input. With
their channels side by side, kd C in all, they are one image, and the filters those of images:

    y[n, d] = conv2d([x[n, d*sd - front + i*dd] for i < kd], [W[i] for i < kd])

so every algorithm for images serves volumes. The images are kd times as large as the input; they are made, and made
again for the gradients, for a few samples at a time. `depth` is the window over the slices, as that over (D, 1).
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.ops.algorithms import Algorithm, Problem, choose
from sparkdl.ops.window import Window, taps

__all__ = ["conv3d", "conv3d_grad_data", "conv3d_grad_weights"]

BLOCK_ELEMENTS = 1 << 23  # of the images made at once, unless one sample has more


def conv3d(x: Array, W: Array, depth: Window, win: Window, groups: int = 1, b: Array | None = None) -> Array:
    """x (N, D, H, W, C), W (kd, kh, kw, C/groups, F), b (F,) or None -> y (N, OD, OH, OW, F)."""
    slices, filters = depth.out_size((x.shape[1], 1))[0], _as_image_filters(W)
    y = np.empty((len(x), slices, *win.out_size((x.shape[2], x.shape[3])), W.shape[4]), W.dtype)
    algorithm = _algorithm(x.shape, y, depth, win, groups)
    for part in _samples(x.shape, slices * depth.kernel[0]):
        images = _stacked(x[part], slices, depth, groups)
        y[part] = algorithm.forward(images, filters, win, groups, b).reshape(y[part].shape)
    return y


def conv3d_grad_weights(x: Array, dy: Array, depth: Window, win: Window, groups: int = 1) -> Array:
    """x (N, D, H, W, C), dy (N, OD, OH, OW, F) -> dW (kd, kh, kw, C/groups, F)."""
    slices, (kd, _), c = dy.shape[1], depth.kernel, x.shape[4] // groups
    dW = np.zeros((*win.kernel, kd * c, dy.shape[4]), dy.dtype)
    algorithm = _algorithm(x.shape, dy, depth, win, groups)
    for part in _samples(x.shape, slices * kd):
        dW += algorithm.grad_weights(_stacked(x[part], slices, depth, groups), _images(dy[part]), win, groups)
    return dW.reshape(*win.kernel, kd, c, dy.shape[4]).transpose(2, 0, 1, 3, 4)


def conv3d_grad_data(dy: Array, W: Array, shape: Shape, depth: Window, win: Window, groups: int = 1) -> Array:
    """dy (N, OD, OH, OW, F), W (kd, kh, kw, C/groups, F), shape = (D, H, W, C) -> dx (N, D, H, W, C)."""
    dx, filters, slices = np.zeros((len(dy), *shape), W.dtype), _as_image_filters(W), dy.shape[1]
    algorithm, size = _algorithm(dx.shape, dy, depth, win, groups), (shape[1], shape[2])
    for part in _samples(dx.shape, slices * depth.kernel[0]):
        images = algorithm.grad_data(_images(dy[part]), filters, size, win, groups)
        target = _by_group(dx[part], groups)
        parts = images.reshape(len(target), slices, *size, groups, depth.kernel[0], shape[3] // groups)
        for tap in taps((shape[0], 1), (slices, 1), depth):
            target[:, tap.inside[0]] += parts[:, tap.out[0], :, :, :, tap.place]
    return dx


def _stacked(x: Array, slices: int, depth: Window, groups: int) -> Array:
    """x (n, D, H, W, C) -> (n OD, H, W, groups kd C/groups): the slices that each output slice sees, side by side."""
    n, size, height, width, c = x.shape
    images = np.zeros((n, slices, height, width, groups, depth.kernel[0], c // groups), x.dtype)
    for tap in taps((size, 1), (slices, 1), depth):
        images[:, tap.out[0], :, :, :, tap.place] = _by_group(x, groups)[:, tap.inside[0]]
    return images.reshape(n * slices, height, width, depth.kernel[0] * c)


def _as_image_filters(W: Array) -> Array:
    """(kd, kh, kw, C, F) -> (kh, kw, kd C, F)."""
    kd, kh, kw, c, f = W.shape
    return np.ascontiguousarray(W.transpose(1, 2, 0, 3, 4)).reshape(kh, kw, kd * c, f)


def _by_group(x: Array, groups: int) -> Array:
    """(..., C) -> (..., groups, C/groups), a view."""
    return x.reshape(*x.shape[:-1], groups, x.shape[-1] // groups)


def _images(y: Array) -> Array:
    """(n, OD, OH, OW, F) -> (n OD, OH, OW, F)."""
    return y.reshape(y.shape[0] * y.shape[1], *y.shape[2:])


def _algorithm(shape: Shape, y: Array, depth: Window, win: Window, groups: int) -> Algorithm:
    """One for all blocks of x of this shape (N, D, H, W, C) and y (N, OD, OH, OW, F)."""
    images = (shape[0] * y.shape[1], shape[2], shape[3], depth.kernel[0] * shape[4])
    return choose("auto", Problem(images, y.shape[4], win, groups, y.dtype.str))


def _samples(shape: Shape, copies: int) -> Iterator[slice]:
    """Samples (D, H, W, C) a few at a time, of each of which so many slices are made."""
    step = max(1, BLOCK_ELEMENTS // max(1, copies * math.prod(shape[2:])))
    for start in range(0, shape[0], step):
        yield slice(start, start + step)
