"""Gather the pixels of an image row inside numba kernels, in blocks of 8, 2 or 1 channels."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import inline

U = tuple(np.uint64(k) for k in range(9))


def compute_channel_block_offsets(pixels: Array, channels: int) -> Array:
    """Convert pixel indices to the element offsets of their channel blocks, for use with `gather_channel_blocks`."""
    block = next(b for b in (8, 2, 1) if channels % b == 0)
    starts: Array = pixels[:, None] * channels + np.arange(0, channels, block)
    return starts.reshape(-1)


@inline
def gather_channel_blocks(source: Any, order: Any, target: Any) -> None:
    """Copy blocks of channels from `source` to `target`. `order` holds each block's offset in `source`.

    Unsigned indices avoid numba's check for negative indices.
    """
    block, t = target.size // max(1, order.size), U[0]
    for m in range(order.size):
        s = np.uint64(order[m])
        if block == 8:
            a, b, c, d = source[s], source[s + U[1]], source[s + U[2]], source[s + U[3]]
            e, f, g, h = source[s + U[4]], source[s + U[5]], source[s + U[6]], source[s + U[7]]
            target[t], target[t + U[1]], target[t + U[2]], target[t + U[3]] = a, b, c, d
            target[t + U[4]], target[t + U[5]], target[t + U[6]], target[t + U[7]] = e, f, g, h
            t += U[8]
        elif block == 2:
            a, b = source[s], source[s + U[1]]
            target[t], target[t + U[1]] = a, b
            t += U[2]
        else:
            target[t] = source[s]
            t += U[1]
