"""Periodic embeddings of numbers: y = a cos(2 pi f z + p), for values z (N, D) and parameters f, p and a (D,)."""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array


def embed_periodically(z: Array, f: Array, p: Array, a: Array) -> Array:
    """Compute the waves y (N, D) with the frequencies f, the phases p and the amplitudes a."""
    y: Array = z * (math.tau * f)
    y += p
    np.cos(y, out=y)
    y *= a
    return y


def embed_periodically_grad(z: Array, f: Array, p: Array, a: Array, dy: Array) -> tuple[Array, Array, Array]:
    """Compute the gradients of f, p and a from the output gradient dy (N, D)."""
    angles = z * (math.tau * f) + p
    slopes = np.sin(angles)
    slopes *= dy
    df = -math.tau * a * np.einsum("nd,nd->d", z, slopes)
    return df, -a * slopes.sum(axis=0), np.einsum("nd,nd->d", np.cos(angles), dy)
