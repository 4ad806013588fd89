"""Conversion of filters between PyTorch's layout (F, C, taps) and the channels-last layout (taps, C, F)."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import dispatch_to


@dispatch_to("sparkdl.ops.fast.filter_layout")
def copy_filters(source: Array, target: Array, is_to_channels_last: bool) -> None:
    """Write the three-dimensional `source` to `target` with its axes reversed."""
    np.copyto(target, source.T)
