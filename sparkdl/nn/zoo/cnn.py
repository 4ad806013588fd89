"""Small convolutional networks for small images."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Shape
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import GELU, ReLU, Tanh
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.pooling import AvgPool2D, GlobalAvgPool, MaxPool2D
from sparkdl.nn.layers.shape import Flatten
from sparkdl.nn.zoo.blocks import build_sequential, dense_relu


def cnn(
    in_shape: Shape,
    classes: int,
    filters: Sequence[int] = (32, 64),
    hidden: int = 128,
    batch_norm: bool = False,
    dropout: float = 0.0,
) -> Layer:
    """Build a small CNN: blocks of 3x3 convolution, ReLU and 2x2 max pooling, then two dense layers.

    Args:
        in_shape: Image shape (H, W, C). Each block halves H and W, so both must be at least 2 ** len(filters).
        classes: Number of output logits.
        filters: Number of output channels of each block.
        hidden: Width of the hidden dense layer.
        batch_norm: Whether batch normalization follows each convolution, replacing its bias.
        dropout: Dropout rate before the output layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    layers: list[Layer] = []
    for f in filters:
        layers.append(Conv2D(f, 3, bias=not batch_norm))
        if batch_norm:
            layers.append(BatchNorm())
        layers += [ReLU(), MaxPool2D()]
    return build_sequential([*layers, Flatten(), *dense_relu(hidden, dropout), Dense(classes)], in_shape)


def fast_cnn(in_shape: Shape, classes: int, filters: Sequence[int] = (32, 64, 128)) -> Layer:
    """Build a CNN that reaches a good accuracy on small photos in little time, after Jordan (arXiv:2404.00498).

    Each stage has two 3x3 convolutions with BatchNorm and GELU. Max pooling directly follows the first convolution, so
    the other layers see a quarter of the pixels. Global average pooling and a dense layer give the logits.

    Args:
        in_shape: Image shape (H, W, C). Each stage halves H and W, so both must be at least 2 ** len(filters).
        classes: Number of output logits.
        filters: Number of output channels of each stage. Add a stage for each doubling of the image beyond 32 pixels.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    layers: list[Layer] = []
    for f in filters:
        layers += [Conv2D(f, 3, bias=False), MaxPool2D(), BatchNorm(momentum=0.8), GELU()]
        layers += [Conv2D(f, 3, bias=False), BatchNorm(momentum=0.8), GELU()]
    return build_sequential([*layers, GlobalAvgPool(), Dense(classes)], in_shape)


def lenet5(in_shape: Shape, classes: int) -> Layer:
    """Build LeNet-5 (LeCun et al. 1998), with tanh activations and average pooling.

    The paper pads its 28x28 digits to 32x32. For images under 32x32, the first convolution adds that padding.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    padding = "valid" if min(in_shape[:2], default=0) >= 32 else "same"
    layers = [
        *(Conv2D(6, 5, padding=padding), Tanh(), AvgPool2D()),
        *(Conv2D(16, 5, padding="valid"), Tanh(), AvgPool2D()),
        *(Flatten(), Dense(120), Tanh(), Dense(84), Tanh(), Dense(classes)),
    ]
    return build_sequential(layers, in_shape)
