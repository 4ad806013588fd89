"""Image upsampling by integer factors, from (N, H, W, C) to (N, sh H, sw W, C)."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.window import Pair


def upsample_nearest(x: Array, scale: Pair) -> Array:
    """Upsample x by repeating each pixel `scale` = (sh, sw) times."""
    return x.repeat(scale[0], axis=1).repeat(scale[1], axis=2)


@dispatch_to("sparkdl.ops.fast.resample")
def upsample_nearest_grad(dy: Array, scale: Pair) -> Array:
    """Compute the input gradient of nearest-neighbor upsampling by summing each block of dy."""
    n, h, w, c = dy.shape
    dx: Array = dy.reshape(n, h // scale[0], scale[0], w // scale[1], scale[1], c).sum(axis=(2, 4))
    return dx


def upsample_bilinear(x: Array, scale: Pair) -> Array:
    """Upsample x by bilinear interpolation between pixel centers, clamping at the edges.

    Output pixel i has its centre at (i + 1/2) / s - 1/2 of the input: PyTorch's align_corners=False, ONNX's half_pixel.
    The map is linear in each axis: y = A_h x A_w^T for each image and channel.
    """
    return resample_separable(
        x, _build_interpolation_matrix(x.shape[1], scale[0], x), _build_interpolation_matrix(x.shape[2], scale[1], x)
    )


def upsample_bilinear_grad(dy: Array, scale: Pair) -> Array:
    """Compute the input gradient of bilinear upsampling, using the transposed interpolation matrices."""
    rows, cols = (_build_interpolation_matrix(n // s, s, dy) for n, s in zip(dy.shape[1:3], scale, strict=True))
    return resample_separable(dy, rows.T, cols.T)


def _build_interpolation_matrix(size: int, scale: int, like: Array) -> Array:
    """Build the linear interpolation matrix (scale * size, size) for one axis, in the dtype of `like`."""
    at = ((np.arange(scale * size) + 0.5) / scale - 0.5).clip(0, size - 1)
    weights: Array = 1 - np.abs(at[:, None] - np.arange(size))
    return weights.clip(0).astype(like.dtype)


@dispatch_to("sparkdl.ops.fast.resample")
def resample_separable(x: Array, rows: Array, cols: Array) -> Array:
    """Resample x (N, H, W, C) to (N, OH, OW, C) with the matrices rows (OH, H) and cols (OW, W)."""
    n, h, w, c = x.shape
    tall = rows @ x.reshape(n, h, w * c)
    y: Array = cols @ tall.reshape(n, len(rows), w, c)
    return y
