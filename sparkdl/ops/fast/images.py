"""Image padding for use inside numba kernels."""

from __future__ import annotations

from sparkdl._base.typing import Array
from sparkdl.compiled import inline
from sparkdl.compiled.kernels import Real3
from sparkdl.compiled.simd import (
    count_lanes,
    get_pointer,
    load_vector,
    store_vector,
)


@inline
def copy_padded(image: Real3, padded: Array, top: int, left: int) -> None:
    """Copy a contiguous image (H, W, C) into the 2-D buffer `padded` at pixel (top, left). Negative offsets crop."""
    height, width, c = image.shape
    start, skipped = max(0, left) * c, max(0, -left) * c
    size = min(width * c - skipped, padded.shape[1] - start)
    for h in range(max(0, -top), min(height, len(padded) - top)):
        source = get_pointer(image) + (h * width * c + skipped)
        target = get_pointer(padded) + ((h + top) * padded.shape[1] + start)
        for p in range(0, size, count_lanes(image)):
            store_vector(target + p, load_vector(source + p, size - p), size - p)
