"""VGG networks, with and without batch normalization."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Shape
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.pooling import MaxPool2D
from sparkdl.nn.layers.shape import Flatten
from sparkdl.nn.zoo.blocks import build_sequential, dense_relu, is_small_image

FILTERS = (64, 128, 256, 512, 512)
Stages = tuple[int, int, int, int, int]  # convolutions before each pooling


def vgg11(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-11 (Simonyan and Zisserman 2015), with 132,863,336 parameters at 224x224.

    Five stages of 3x3 convolutions each end in 2x2 max pooling. Pooling rounds up, so 28x28 images work too.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (1, 1, 2, 2, 2), False, hidden, dropout)


def vgg11_bn(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-11 with BatchNorm (132,868,840 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (1, 1, 2, 2, 2), True, hidden, dropout)


def vgg13(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-13 (133,047,848 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (2, 2, 2, 2, 2), False, hidden, dropout)


def vgg13_bn(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-13 with BatchNorm (133,053,736 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (2, 2, 2, 2, 2), True, hidden, dropout)


def vgg16(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-16 (138,357,544 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (2, 2, 3, 3, 3), False, hidden, dropout)


def vgg16_bn(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-16 with BatchNorm (138,365,992 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (2, 2, 3, 3, 3), True, hidden, dropout)


def vgg19(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-19 (143,667,240 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (2, 2, 4, 4, 4), False, hidden, dropout)


def vgg19_bn(in_shape: Shape, classes: int, hidden: Sequence[int] = (), dropout: float = 0.5) -> Layer:
    """Build VGG-19 with BatchNorm (143,678,248 parameters at 224x224). See also `vgg11`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        hidden: Widths of the hidden dense layers. Defaults to (4096, 4096), or (512,) if an image side is under 64
            pixels.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_vgg(in_shape, classes, (2, 2, 4, 4, 4), True, hidden, dropout)


def _build_vgg(
    in_shape: Shape, classes: int, convs_per_stage: Stages, batch_norm: bool, hidden: Sequence[int], dropout: float
) -> Layer:
    layers: list[Layer] = []
    for filters, convolutions in zip(FILTERS, convs_per_stage, strict=True):
        for _ in range(convolutions):
            layers += [Conv2D(filters, 3, padding=1), *([BatchNorm()] if batch_norm else []), ReLU()]
        layers.append(MaxPool2D(ceil_mode=True))
    layers.append(Flatten())
    for units in hidden or ((512,) if is_small_image(in_shape) else (4096, 4096)):
        layers += dense_relu(units, dropout)
    return build_sequential([*layers, Dense(classes)], in_shape)
