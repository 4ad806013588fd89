"""Inception v3."""

from __future__ import annotations

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import Concat, Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import AvgPool2D, GlobalAvgPool, MaxPool2D
from sparkdl.nn.zoo.blocks import build_sequential, concat_branches, inception_conv, is_small_image, optional_dropout


def inception_v3(in_shape: Shape, classes: int, dropout: float = 0.5) -> Layer:
    """Build Inception v3 (Szegedy et al. 2016) without the auxiliary classifier (23,834,568 parameters).

    The standard stem reduces 299x299 images to 35x35 and needs sides of at least 75 pixels. If a side is under 64
    pixels, the stem keeps the image size instead.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        dropout: Dropout rate before the output layer.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    layers = [*_build_small_image_stem()] if is_small_image(in_shape) else [*_build_stem()]
    layers += map(_build_inception_a, (32, 64, 64))
    layers += [_build_reduction_b(), *map(_build_inception_c, (128, 160, 160, 192))]
    layers += [_build_reduction_d(), _build_inception_e(), _build_inception_e()]
    return build_sequential([*layers, GlobalAvgPool(), *optional_dropout(dropout), Dense(classes)], in_shape)


def _build_stem() -> list[Layer]:
    first = [*inception_conv(32, 3, 2), *inception_conv(32, 3), *inception_conv(64, 3, 1, 1), MaxPool2D(3, 2)]
    return [*first, *inception_conv(80, 1), *inception_conv(192, 3), MaxPool2D(3, 2)]


def _build_small_image_stem() -> list[Layer]:
    first = [*inception_conv(32, 3, 1, 1), *inception_conv(32, 3, 1, 1), *inception_conv(64, 3, 1, 1)]
    return [*first, *inception_conv(80, 1), *inception_conv(192, 3, 1, 1)]


def _build_inception_a(pool_filters: int) -> Layer:
    five = [*inception_conv(48, 1), *inception_conv(64, 5, 1, 2)]
    double = [*inception_conv(64, 1), *inception_conv(96, 3, 1, 1), *inception_conv(96, 3, 1, 1)]
    return concat_branches(inception_conv(64, 1), five, double, _build_pool_branch(pool_filters))


def _build_reduction_b() -> Layer:
    double = [*inception_conv(64, 1), *inception_conv(96, 3, 1, 1), *inception_conv(96, 3, 2)]
    return Concat([Sequential(inception_conv(384, 3, 2)), Sequential(double), MaxPool2D(3, 2)])


def _build_inception_c(width: int) -> Layer:
    double = [
        *inception_conv(width, 1),
        *_build_nx1_conv(width),
        *_build_1xn_conv(width),
        *_build_nx1_conv(width),
        *_build_1xn_conv(192),
    ]
    single = [*inception_conv(width, 1), *_build_1xn_conv(width), *_build_nx1_conv(192)]
    return concat_branches(inception_conv(192, 1), single, double, _build_pool_branch(192))


def _build_reduction_d() -> Layer:
    three = [*inception_conv(192, 1), *inception_conv(320, 3, 2)]
    seven = [*inception_conv(192, 1), *_build_1xn_conv(192), *_build_nx1_conv(192), *inception_conv(192, 3, 2)]
    return Concat([Sequential(three), Sequential(seven), MaxPool2D(3, 2)])


def _build_inception_e() -> Layer:
    both = concat_branches(_build_1xn_conv(384, 3), _build_nx1_conv(384, 3))
    single = [*inception_conv(384, 1), both]
    double = [*inception_conv(448, 1), *inception_conv(384, 3, 1, 1), both]
    return concat_branches(inception_conv(320, 1), single, double, _build_pool_branch(192))


def _build_pool_branch(filters: int) -> list[Layer]:
    return [AvgPool2D(3, 1, 1, count_include_pad=True), *inception_conv(filters, 1)]


def _build_1xn_conv(filters: int, kernel: int = 7) -> list[Layer]:
    return inception_conv(filters, (1, kernel), 1, (0, kernel // 2))


def _build_nx1_conv(filters: int, kernel: int = 7) -> list[Layer]:
    return inception_conv(filters, (kernel, 1), 1, (kernel // 2, 0))
