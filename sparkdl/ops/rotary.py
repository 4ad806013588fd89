"""Rotary position embedding (Su et al. 2021), in which feature i is paired with feature i + D / 2."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to


def compute_frequencies(size: int, base: float, scaling: tuple[float, ...] = ()) -> Array:
    """Return the angle (size / 2,) by which each pair of a head turns per position.

    `scaling` is Llama 3's (factor, low, high, length). A pair that turns fewer than `low` times within `length`
    positions is slowed by `factor`, one that turns more than `high` times is unchanged, and the others are blended.
    """
    frequencies = base ** -(np.arange(0, size, 2) / size)
    if not scaling:
        return frequencies
    factor, low, high, length = scaling
    turns = length * frequencies / (2 * np.pi)
    return np.asarray(frequencies * np.interp(turns, (low, high), (1 / factor, 1)))


@dispatch_to("sparkdl.ops.fast.rotary")
def rotate_halves(x: Array, cos: Array, sin: Array) -> Array:
    """Compute y = x cos + [-x2, x1] sin for x = [x1, x2] of shape (N, h, T, D). cos and sin broadcast to that shape."""
    first, second = np.split(x, 2, axis=-1)
    y: Array = x * cos + np.concatenate([-second, first], axis=-1) * sin
    return y


def rotate_halves_grad(dy: Array, cos: Array, sin: Array) -> Array:
    """Compute the gradient of `rotate_halves` for x. The last axis of `sin` must have the length D."""
    return rotate_halves(dy, cos, -np.roll(sin, sin.shape[-1] // 2, axis=-1))
