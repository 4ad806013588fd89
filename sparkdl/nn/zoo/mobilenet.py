"""MobileNet."""

from __future__ import annotations

from sparkdl._base.fields import check_above_zero
from sparkdl._base.typing import Shape
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import GlobalAvgPool
from sparkdl.nn.zoo.blocks import build_sequential, conv_bn_relu, is_small_image, optional_dropout

# Filters and stride of each pair of a depthwise and a pointwise convolution.
BLOCKS = ((64, 1), (128, 2), (128, 1), (256, 2), (256, 1), (512, 2), *((512, 1),) * 5, (1024, 2), (1024, 1))


def mobilenet_v1(in_shape: Shape, classes: int, width: float = 1.0, dropout: float = 0.0) -> Layer:
    """Build MobileNet (Howard et al. 2017), with 4,231,976 parameters at width 1.

    The first convolution has stride 2, or stride 1 if an image side is under 64 pixels.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        width: Multiplier for the number of channels in every layer.
        dropout: Dropout rate before the output layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    check_above_zero("mobilenet_v1", "width", width)
    channels = max(1, round(32 * width))
    layers = conv_bn_relu(channels, 3, 1 if is_small_image(in_shape) else 2, 1)
    for base, stride in BLOCKS:
        filters = max(1, round(base * width))
        layers += conv_bn_relu(channels, 3, stride, 1, groups=channels)
        layers += conv_bn_relu(filters, 1)
        channels = filters
    return build_sequential([*layers, GlobalAvgPool(), *optional_dropout(dropout), Dense(classes)], in_shape)
