"""GoogLeNet."""

from __future__ import annotations

from sparkdl._base.typing import Shape
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import GlobalAvgPool, MaxPool2D
from sparkdl.nn.zoo.blocks import build_sequential, concat_branches, inception_conv, is_small_image, optional_dropout

# Filters of the inception modules: 1x1; 1x1 and 3x3; 1x1 and 3x3; 1x1 after pooling. Grouped by resolution.
MODULES = (
    ((64, 96, 128, 16, 32, 32), (128, 128, 192, 32, 96, 64)),
    (
        (192, 96, 208, 16, 48, 64),
        (160, 112, 224, 24, 64, 64),
        (128, 128, 256, 24, 64, 64),
        (112, 144, 288, 32, 64, 64),
        (256, 160, 320, 32, 128, 128),
    ),
    ((256, 160, 320, 32, 128, 128), (384, 192, 384, 48, 128, 128)),
)


def googlenet(in_shape: Shape, classes: int, dropout: float = 0.2) -> Layer:
    """Build GoogLeNet (Szegedy et al. 2015) without auxiliary classifiers, with 6,624,904 parameters.

    As in torchvision, convolutions use batch normalization and the paper's 5x5 kernels are 3x3. If an image side is
    under 64 pixels, the stem starts with a 3x3 convolution of stride 1 and has no pooling.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        dropout: Dropout rate before the output layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    small = is_small_image(in_shape)
    downsample = [] if small else [MaxPool2D(3, 2, ceil_mode=True)]
    layers = [*(inception_conv(64, 3, 1, 1) if small else inception_conv(64, 7, 2, 3)), *downsample]
    layers += [*inception_conv(64, 1), *inception_conv(192, 3, 1, 1), *downsample]
    layers += map(_build_inception_block, MODULES[0])
    layers += [MaxPool2D(3, 2, ceil_mode=True), *map(_build_inception_block, MODULES[1])]
    layers += [MaxPool2D(2, 2, ceil_mode=True), *map(_build_inception_block, MODULES[2])]
    return build_sequential([*layers, GlobalAvgPool(), *optional_dropout(dropout), Dense(classes)], in_shape)


def _build_inception_block(filters: tuple[int, int, int, int, int, int]) -> Layer:
    one, three_in, three, five_in, five, pool_filters = filters
    three_branch = [*inception_conv(three_in, 1), *inception_conv(three, 3, 1, 1)]
    five_branch = [*inception_conv(five_in, 1), *inception_conv(five, 3, 1, 1)]
    pool_branch = [MaxPool2D(3, 1, 1), *inception_conv(pool_filters, 1)]
    return concat_branches(inception_conv(one, 1), three_branch, five_branch, pool_branch)
