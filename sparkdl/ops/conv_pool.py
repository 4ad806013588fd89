"""Convolution followed by 2x2 max pooling, for inference.

The first convolution of a network has few input channels, so writing its output and reading it back takes longer than
the arithmetic. The compiled kernel pools each pair of output rows while the pair is in the L1 cache.
"""

from __future__ import annotations

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to
from sparkdl.ops.direct import direct_conv2d
from sparkdl.ops.pool import max_pool_values
from sparkdl.ops.window import Window


@dispatch_to("sparkdl.ops.fast.conv_pool")
def direct_conv2d_and_max_pool(x: Array, W: Array, win: Window, b: Array | None) -> Array:
    """Convolve x (N, H, W, C) with W (kh, kw, C, F), add b (F,), and max-pool to y (N, OH // 2, OW // 2, F)."""
    return max_pool_values(direct_conv2d(x, W, win, b), Window((2, 2), (2, 2)))
