"""Padding and cropping of images, and their gradients.

x (N, H, W, C), y (N, top + H + bottom, left + W + right, C). Modes, along one axis a b c d padded by 2:

    zeros       0 0 a b c d 0 0        reflect     c b a b c d c b
    replicate   a a a b c d d d        circular    c d a b c d a b
"""

from __future__ import annotations

from typing import Literal, get_args

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.ops.window import Pads, Pair

PaddingMode = Literal["zeros", "reflect", "replicate", "circular"]
MODES: tuple[str, ...] = get_args(PaddingMode)

NUMPY_MODES = {"reflect": "reflect", "replicate": "edge", "circular": "wrap"}


def compute_padding_indices(size: int, pads: Pair, mode: str) -> Array:
    """Return the input index that each position of a padded axis copies. Raise ValueError for too much padding."""
    limit = size - 1 if mode == "reflect" else size
    if mode != "replicate" and max(pads) > limit:
        raise InvalidValueError(
            f"{mode} padding of an axis of size {size} must be at most {limit} per side; got {pads}"
        )
    at: Array = np.pad(np.arange(size), pads, NUMPY_MODES[mode])  # type: ignore[call-overload]
    return at


def pad2d(x: Array, pads: Pads, mode: str = "zeros") -> Array:
    """Pad the height and width of x (N, H, W, C) by ((top, bottom), (left, right)), using the given mode."""
    if mode == "zeros":
        return np.pad(x, ((0, 0), *pads, (0, 0)))
    rows, cols = (compute_padding_indices(n, p, mode) for n, p in zip(x.shape[1:3], pads, strict=True))
    y: Array = x.take(rows, axis=1).take(cols, axis=2)
    return y


def pad2d_grad(dy: Array, size: Pair, pads: Pads, mode: str = "zeros") -> Array:
    """Compute the input gradient (N, *size, C) of `pad2d` by summing dy over the copies of each pixel."""
    if mode == "zeros":
        return crop2d(dy, pads)
    for axis, (n, widths) in enumerate(zip(size, pads, strict=True), 1):
        dy = sum_padded_copies(dy, axis, widths, compute_padding_indices(n, widths, mode))
    return dy


def crop2d(x: Array, pads: Pads) -> Array:
    """Return a view of x (N, H, W, C) with ((top, bottom), (left, right)) pixels removed."""
    (top, bottom), (left, right) = pads
    return x[:, top : x.shape[1] - bottom, left : x.shape[2] - right]


def sum_padded_copies(dy: Array, axis: int, pads: Pair, at: Array) -> Array:
    """Compute the input gradient of padding one axis. `at` holds the input index that each padded position copies."""
    dy = np.moveaxis(dy, axis, 0)
    end = len(at) - pads[1]
    dx = dy[pads[0] : end].copy(order="K")
    for margin in (*range(pads[0]), *range(end, len(at))):  # a loop, because the indices can repeat
        dx[at[margin]] += dy[margin]
    return np.moveaxis(dx, 0, axis)
