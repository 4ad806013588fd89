"""Building blocks shared by the zoo models."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import Concat, Sequential
from sparkdl.nn.initializers import HeNormal, Ones, Zeros
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.conv import Conv2D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.window import PairLike
from sparkdl.ops.window import Padding

SMALL = 64  # pixels; smaller images cannot afford a stem that downsamples by 4


def is_small_image(in_shape: Shape) -> bool:
    """Return whether images of shape (H, W, C) are so small that a CNN's first layers should not downsample."""
    return min(in_shape[:2], default=0) < SMALL


def build_sequential(layers: Sequence[Layer], in_shape: Shape) -> Layer:
    """Build a Sequential and check that it accepts `in_shape`."""
    net = Sequential(layers)
    net.out_shape(in_shape)
    return net


def concat_branches(*branches: Sequence[Layer]) -> Layer:
    """Return a block that applies each list of layers to its input, and concatenates the outputs."""
    return Concat([Sequential(layers) for layers in branches])


def conv_bn(
    filters: int,
    kernel: PairLike,
    stride: int = 1,
    padding: Padding = 0,
    groups: int = 1,
    eps: float = 1e-5,
    zero_init: bool = False,
) -> list[Layer]:
    """Return a convolution without bias followed by BatchNorm, whose gamma starts at 0 if `zero_init`."""
    norm = BatchNorm(eps=eps, init=Zeros() if zero_init else Ones())
    return [Conv2D(filters, kernel, stride, padding, groups=groups, bias=False), norm]


def conv_bn_relu(
    filters: int, kernel: PairLike, stride: int = 1, padding: Padding = 0, groups: int = 1, eps: float = 1e-5
) -> list[Layer]:
    """Return a convolution without bias followed by BatchNorm and ReLU."""
    return [*conv_bn(filters, kernel, stride, padding, groups, eps), ReLU()]


def inception_conv(filters: int, kernel: PairLike, stride: int = 1, padding: Padding = 0) -> list[Layer]:
    """Return `conv_bn_relu` with the larger eps of the Inception networks."""
    return conv_bn_relu(filters, kernel, stride, padding, eps=1e-3)


def dense_relu(units: int, dropout: float) -> list[Layer]:
    """Return a dense layer followed by ReLU and optional dropout."""
    return [Dense(units, init=HeNormal()), ReLU(), *optional_dropout(dropout)]


def optional_dropout(rate: float) -> list[Layer]:
    """Return a list with one Dropout layer, or an empty list if `rate` is 0."""
    return [Dropout(rate)] if rate else []
