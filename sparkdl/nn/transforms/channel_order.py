"""Finding the axis that holds the channels of a network's images."""

from __future__ import annotations

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import iter_layers
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv import Conv2D

MAX_COLORS = 4


def takes_channels_first(net: Layer, shape: Shape) -> bool:
    """Return whether a network reads samples of this shape as (C, H, W), and not as (H, W, C)."""
    if len(shape) != 3:
        return False
    first, middle, last = shape
    if net.is_imported:  # PyTorch's order, unless the sizes clearly show the other
        return not (last < min(first, middle) and (last <= MAX_COLORS or first == middle))
    channels = next((inputs[-1] for layer, inputs in iter_layers(net, shape) if isinstance(layer, Conv2D)), None)
    if channels in (first, last):
        return channels != last
    return first <= MAX_COLORS < min(middle, last)
