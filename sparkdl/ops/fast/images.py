"""Image padding for use inside numba kernels."""

from __future__ import annotations

from sparkdl._typing import Array
from sparkdl.compiled import Real3, inline

__all__ = ["copy_padded"]


@inline
def copy_padded(image: Real3, padded: Array, top: int, left: int) -> None:
    """Copy an image (H, W, C) into the 2-D buffer `padded` at pixel (top, left). Negative offsets crop."""
    height, width, c = image.shape
    lines = image.reshape(height, width * c)
    start, skipped = max(0, left) * c, max(0, -left) * c
    size = min(width * c - skipped, padded.shape[1] - start)
    for h in range(max(0, -top), min(height, len(padded) - top)):
        source, target = lines[h, skipped:], padded[h + top, start:]
        for p in range(size):
            target[p] = source[p]
