"""Densely connected networks."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import Concat, Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.pooling import AvgPool2D, GlobalAvgPool, MaxPool2D
from sparkdl.nn.zoo.blocks import build_sequential, conv_bn_relu, is_small_image

GROWTH = 32


def densenet121(in_shape: Shape, classes: int) -> Layer:
    """Build DenseNet-121 (Huang et al. 2017), with 7,978,856 parameters.

    The stem is a 7x7 convolution and 3x3 max pooling, both with stride 2. If an image side is under 64 pixels, it is a
    single 3x3 convolution with stride 1.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_densenet(in_shape, classes, (6, 12, 24, 16))


def densenet169(in_shape: Shape, classes: int) -> Layer:
    """Build DenseNet-169, with 14,149,480 parameters. See also `densenet121`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_densenet(in_shape, classes, (6, 12, 32, 32))


def densenet201(in_shape: Shape, classes: int) -> Layer:
    """Build DenseNet-201, with 20,013,928 parameters. See also `densenet121`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_densenet(in_shape, classes, (6, 12, 48, 32))


def _build_densenet(in_shape: Shape, classes: int, blocks: Sequence[int]) -> Layer:
    channels = 2 * GROWTH
    small = is_small_image(in_shape)
    layers = conv_bn_relu(channels, 3, 1, 1) if small else [*conv_bn_relu(channels, 7, 2, 3), MaxPool2D(3, 2, 1)]
    for block, count in enumerate(blocks):
        if block:
            channels //= 2
            layers += [*_build_bn_relu_conv(channels, 1), AvgPool2D()]
        new_features = Sequential([*_build_bn_relu_conv(4 * GROWTH, 1), *_build_bn_relu_conv(GROWTH, 3)])
        layers += [Concat([Sequential([]), new_features])] * count
        channels += count * GROWTH
    return build_sequential([*layers, BatchNorm(), ReLU(), GlobalAvgPool(), Dense(classes)], in_shape)


def _build_bn_relu_conv(filters: int, kernel: int) -> list[Layer]:
    return [BatchNorm(), ReLU(), Conv2D(filters, kernel, padding=kernel // 2, bias=False)]
