"""AlexNet."""

from __future__ import annotations

from sparkdl._base.typing import Shape
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import MaxPool2D
from sparkdl.nn.layers.shape import Flatten
from sparkdl.nn.zoo.blocks import build_sequential, dense_relu, is_small_image, optional_dropout


def alexnet(in_shape: Shape, classes: int, dropout: float = 0.5) -> Layer:
    """Build the single-device AlexNet (Krizhevsky 2014), with 61,100,840 parameters at 224x224.

    The first convolution is 11x11 with stride 4, or 3x3 with stride 1 if an image side is under 64 pixels.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        dropout: Dropout rate before each of the two 4096-unit dense layers.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    stem = Conv2D(64, 3, padding=1) if is_small_image(in_shape) else Conv2D(64, 11, 4, padding=2)
    layers = [
        *(stem, ReLU(), MaxPool2D(3, 2)),
        *(Conv2D(192, 5, padding=2), ReLU(), MaxPool2D(3, 2)),
        *(Conv2D(384, 3, padding=1), ReLU()),
        *(Conv2D(256, 3, padding=1), ReLU()),
        *(Conv2D(256, 3, padding=1), ReLU(), MaxPool2D(3, 2)),
        *(Flatten(), *optional_dropout(dropout)),
        *(*dense_relu(4096, dropout), *dense_relu(4096, 0), Dense(classes)),
    ]
    return build_sequential(layers, in_shape)
