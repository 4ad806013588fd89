"""A small U-Net for semantic segmentation."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Concat, Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.pooling import MaxPool2D
from sparkdl.nn.layers.resize import Crop2D, UpSample2D, ZeroPad2D
from sparkdl.nn.layers.window import check_image_shape
from sparkdl.nn.zoo.blocks import build_sequential, conv_bn_relu


def unet(in_shape: Shape, classes: int, *, filters: Sequence[int] = (16, 32, 64, 128)) -> Layer:
    """Build a U-Net (Ronneberger et al. 2015) with BatchNorm, which outputs logits (H, W, classes).

    Each level has two 3x3 convolutions on the way down, and two on the way up, which also read the level's earlier
    features. The weights do not depend on the size of the images.

    Args:
        in_shape: Image shape (H, W, C) of any size.
        classes: Number of output logits per pixel.
        filters: Number of channels at each level. Every further level halves the resolution.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.

    Raises:
        ValueError: If the samples are not images, or there is no level.
    """
    check_image_shape("unet", in_shape)
    if not filters:
        raise InvalidValueError("unet needs at least one level; got no filters. Pass, for example, [16, 32, 64].")
    rows, columns = ((0, -side % 2 ** (len(filters) - 1)) for side in in_shape[:2])
    layers = _build_levels(filters)
    if rows[1] or columns[1]:
        layers = [ZeroPad2D((rows, columns)), *layers, Crop2D((rows, columns))]
    return build_sequential([*layers, Conv2D(classes, 1)], in_shape)


def _build_levels(filters: Sequence[int]) -> list[Layer]:
    own, *lower = filters
    block = [*conv_bn_relu(own, 3, 1, 1), *conv_bn_relu(own, 3, 1, 1)]
    if not lower:
        return block
    detour = Sequential([MaxPool2D(), *_build_levels(lower), Conv2D(own, 1), UpSample2D()])
    return [*block, Concat([Sequential([]), detour]), *block]
