"""Residual networks for ImageNet and CIFAR."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from sparkdl._base.typing import Shape
from sparkdl.nn.containers.sequential import Residual, Sequential
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ReLU
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.pooling import GlobalAvgPool, MaxPool2D
from sparkdl.nn.layers.resize import PadChannels
from sparkdl.nn.zoo.blocks import build_sequential, conv_bn, conv_bn_relu, is_small_image

Body = Callable[[int, int, bool], list[Layer]]  # (width, stride, zero_init) -> the residual branch


def resnet18(in_shape: Shape, classes: int, zero_init: bool = False) -> Layer:
    """Build ResNet-18 (He et al. 2016), with 11,689,512 parameters.

    The stem is a 7x7 convolution and 3x3 max pooling, both with stride 2. If an image side is under 64 pixels, it is a
    single 3x3 convolution with stride 1.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_imagenet_resnet(in_shape, classes, _build_basic_block, 1, (2, 2, 2, 2), zero_init)


def resnet34(in_shape: Shape, classes: int, zero_init: bool = False) -> Layer:
    """Build ResNet-34, with 21,797,672 parameters. See also `resnet18`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_imagenet_resnet(in_shape, classes, _build_basic_block, 1, (3, 4, 6, 3), zero_init)


def resnet50(in_shape: Shape, classes: int, zero_init: bool = False) -> Layer:
    """Build ResNet-50, with 25,557,032 parameters. See also `resnet18`.

    The bottleneck blocks downsample in their 3x3 convolution (ResNet v1.5).

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_imagenet_resnet(in_shape, classes, _build_bottleneck_block, 4, (3, 4, 6, 3), zero_init)


def resnet101(in_shape: Shape, classes: int, zero_init: bool = False) -> Layer:
    """Build ResNet-101, with 44,549,160 parameters. See also `resnet18`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_imagenet_resnet(in_shape, classes, _build_bottleneck_block, 4, (3, 4, 23, 3), zero_init)


def resnet152(in_shape: Shape, classes: int, zero_init: bool = False) -> Layer:
    """Build ResNet-152, with 60,192,808 parameters. See also `resnet18`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_imagenet_resnet(in_shape, classes, _build_bottleneck_block, 4, (3, 8, 36, 3), zero_init)


def resnet20(in_shape: Shape, classes: int, zero_init: bool = False, projection: bool = False) -> Layer:
    """Build the CIFAR ResNet-20 (He et al. 2016, section 4.2), with 269,722 parameters for 10 classes.

    It has three stages with 16, 32 and 64 channels.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).
        projection: Whether downsampling shortcuts use a 1x1 convolution with BatchNorm. By default they take every
            second pixel and zero-pad the channels equally on both sides.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_cifar_resnet(in_shape, classes, 3, zero_init, projection)


def resnet32(in_shape: Shape, classes: int, zero_init: bool = False, projection: bool = False) -> Layer:
    """Build the CIFAR ResNet-32, with 464,154 parameters for 10 classes. See also `resnet20`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).
        projection: Whether downsampling shortcuts use a 1x1 convolution with BatchNorm. By default they take every
            second pixel and zero-pad the channels equally on both sides.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_cifar_resnet(in_shape, classes, 5, zero_init, projection)


def resnet44(in_shape: Shape, classes: int, zero_init: bool = False, projection: bool = False) -> Layer:
    """Build the CIFAR ResNet-44, with 658,586 parameters for 10 classes. See also `resnet20`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).
        projection: Whether downsampling shortcuts use a 1x1 convolution with BatchNorm. By default they take every
            second pixel and zero-pad the channels equally on both sides.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_cifar_resnet(in_shape, classes, 7, zero_init, projection)


def resnet56(in_shape: Shape, classes: int, zero_init: bool = False, projection: bool = False) -> Layer:
    """Build the CIFAR ResNet-56, with 853,018 parameters for 10 classes. See also `resnet20`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).
        projection: Whether downsampling shortcuts use a 1x1 convolution with BatchNorm. By default they take every
            second pixel and zero-pad the channels equally on both sides.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_cifar_resnet(in_shape, classes, 9, zero_init, projection)


def resnet110(in_shape: Shape, classes: int, zero_init: bool = False, projection: bool = False) -> Layer:
    """Build the CIFAR ResNet-110, with 1,727,962 parameters for 10 classes. See also `resnet20`.

    Args:
        in_shape: Image shape (H, W, C).
        classes: Number of output logits.
        zero_init: Whether the last BatchNorm gamma of each block starts at 0, so that the block initially equals its
            shortcut (Goyal et al. 2017).
        projection: Whether downsampling shortcuts use a 1x1 convolution with BatchNorm. By default they take every
            second pixel and zero-pad the channels equally on both sides.

    Returns:
        The network architecture, as a `Layer`. Its weights are created separately, when training starts.
    """
    return _build_cifar_resnet(in_shape, classes, 18, zero_init, projection)


def _build_imagenet_resnet(
    in_shape: Shape, classes: int, build_block: Body, expansion: int, blocks_per_stage: Sequence[int], zero_init: bool
) -> Layer:
    small = is_small_image(in_shape)
    layers = conv_bn_relu(64, 3, 1, 1) if small else [*conv_bn_relu(64, 7, 2, 3), MaxPool2D(3, 2, 1)]
    channels = 64
    for stage, count in enumerate(blocks_per_stage):
        width = 64 << stage
        for block in range(count):
            stride = 2 if stage and not block else 1
            out = width * expansion
            shortcut = Sequential(conv_bn(out, 1, stride)) if stride != 1 or channels != out else None
            layers += [Residual(Sequential(build_block(width, stride, zero_init)), shortcut), ReLU()]
            channels = out
    return build_sequential([*layers, GlobalAvgPool(), Dense(classes)], in_shape)


def _build_cifar_resnet(in_shape: Shape, classes: int, blocks: int, zero_init: bool, projection: bool) -> Layer:
    layers = conv_bn_relu(16, 3, 1, 1)
    for width in (16, 32, 64):
        for block in range(blocks):
            stride, shortcut = 1, None
            if width > 16 and not block:
                stride = 2
                subsample = [MaxPool2D(1, stride), PadChannels(width // 4, width // 4)]
                shortcut = Sequential(conv_bn(width, 1, stride) if projection else subsample)
            layers += [Residual(Sequential(_build_basic_block(width, stride, zero_init)), shortcut), ReLU()]
    return build_sequential([*layers, GlobalAvgPool(), Dense(classes)], in_shape)


def _build_basic_block(width: int, stride: int, zero_init: bool) -> list[Layer]:
    return [*conv_bn_relu(width, 3, stride, 1), *conv_bn(width, 3, 1, 1, zero_init=zero_init)]


def _build_bottleneck_block(width: int, stride: int, zero_init: bool) -> list[Layer]:
    return [
        *conv_bn_relu(width, 1),
        *conv_bn_relu(width, 3, stride, 1),
        *conv_bn(4 * width, 1, zero_init=zero_init),
    ]
