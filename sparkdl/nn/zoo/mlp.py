"""The multi-layer perceptron."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Shape
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.shape import Flatten
from sparkdl.nn.zoo.blocks import build_sequential, dense_relu


def mlp(in_shape: Shape, classes: int, hidden: Sequence[int] = (128,), dropout: float = 0.0) -> Layer:
    """Build a multilayer perceptron with ReLU activations.

    Args:
        in_shape: Shape of one sample, which is flattened.
        classes: Number of outputs. Use 1 for regression or binary classification.
        hidden: Widths of the hidden dense layers.
        dropout: Dropout rate after each hidden dense layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    layers = [layer for units in hidden for layer in dense_relu(units, dropout)]
    return build_sequential([Flatten(), *layers, Dense(classes)], in_shape)
