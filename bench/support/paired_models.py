"""The networks of bench/kernels/ops.py, each built in both sparkdl and PyTorch."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn as tnn

from sparkdl import nn
from sparkdl._base.inputs import Input, Inputs
from sparkdl.nn import zoo

__all__ = ["SUITE", "Entry", "t_zoo_resnet20"]

VGG11 = (64, "M", 128, "M", 256, 256, "M", 512, 512, "M", 512, 512, "M")
VGG16 = (64, 64, "M", 128, 128, "M", 256, 256, 256, "M", 512, 512, 512, "M", 512, 512, 512, "M")
RESNET50 = ((64, 3, 1), (128, 4, 2), (256, 6, 2), (512, 3, 2))  # width, blocks, stride of the first
MOBILENET = ((64, 1), (128, 2), (128, 1), (256, 2), (256, 1), (512, 2), *[(512, 1)] * 5, (1024, 2), (1024, 1))
VOCABULARY = 30522  # of MiniLM
NUMBERS, BINS, CATEGORIES = 6, 32, (11, 18, 9, 17, 8, 7, 4, 44)  # columns like those of the Adult census
MEMBERS, HIDDEN, DIM = 2, 128, 8  # the tabular defaults for a data set of that size
CENSUS = Inputs(
    [Input(f"number{i}", (2,), bins=BINS) for i in range(NUMBERS)]
    + [Input(f"category{i}", size=size) for i, size in enumerate(CATEGORIES)]
)


@dataclass(frozen=True)
class Entry:
    """A network's two implementations, batch size, sample shape (channels last) and class count."""

    ours: Callable[[], nn.Layer]
    rival: Callable[[], Any]
    batch: int
    in_shape: tuple[int, ...]
    classes: int = 10
    draw_inputs: Callable[[np.random.Generator, tuple[int, ...]], Any] = np.random.Generator.standard_normal
    adamw: bool = False  # otherwise SGD with momentum


def conv_bn(filters: int, kernel: int = 3, stride: int = 1, groups: int = 1, relu: bool = True) -> list[nn.Layer]:
    """Convolution without bias, batch normalization and an optional ReLU."""
    conv = nn.Conv2D(filters, kernel, stride, padding=kernel // 2, groups=groups, bias=False)
    return [conv, nn.BatchNorm(), *([nn.ReLU()] if relu else [])]


def block(body: list[nn.Layer], filters: int, stride: int, widens: bool) -> list[nn.Layer]:
    """Residual block, with a 1x1 convolution as the shortcut if the shape changes."""
    shortcut = nn.Sequential(conv_bn(filters, 1, stride, relu=False)) if widens else None
    return [nn.Residual(nn.Sequential(body), shortcut), nn.ReLU()]


def mlp() -> nn.Layer:
    """A 784-1024-1024-10 multilayer perceptron."""
    return nn.Sequential([nn.Dense(1024), nn.ReLU(), nn.Dense(1024), nn.ReLU(), nn.Dense(10)])


def lenet5() -> nn.Layer:
    """LeNet-5 with ReLU and max pooling."""
    features = [nn.Conv2D(6, 5, padding=2), nn.ReLU(), nn.MaxPool2D(), nn.Conv2D(16, 5, padding=0), nn.ReLU()]
    head = [nn.MaxPool2D(), nn.Flatten(), nn.Dense(120), nn.ReLU(), nn.Dense(84), nn.ReLU(), nn.Dense(10)]
    return nn.Sequential(features + head)


def vgg(widths: tuple[int | str, ...], norm: bool) -> nn.Layer:
    """A VGG for 32x32 images."""
    layers: list[nn.Layer] = []
    for width in widths:
        if isinstance(width, str):
            layers.append(nn.MaxPool2D())
        else:
            layers += [nn.Conv2D(width, 3), *([nn.BatchNorm()] if norm else []), nn.ReLU()]
    return nn.Sequential([*layers, nn.Flatten(), nn.Dense(512), nn.ReLU(), nn.Dense(10)])


def resnet20() -> nn.Layer:
    """ResNet-20 for CIFAR, its shortcuts 1x1 convolutions."""
    layers, width = conv_bn(16), 16
    for filters, first in ((16, 1), (32, 2), (64, 2)):
        for stride in (first, 1, 1):
            body = conv_bn(filters, 3, stride) + conv_bn(filters, relu=False)
            layers += block(body, filters, stride, stride != 1 or width != filters)
            width = filters
    return nn.Sequential([*layers, nn.GlobalAvgPool(), nn.Dense(10)])


def resnet50() -> nn.Layer:
    """ResNet-50 with the stride in the 3x3 convolution."""
    layers, width = [*conv_bn(64, 7, 2), nn.MaxPool2D(3, 2, 1)], 64
    for middle, count, first in RESNET50:
        for stride in (first, *[1] * (count - 1)):
            body = conv_bn(middle, 1) + conv_bn(middle, 3, stride) + conv_bn(4 * middle, 1, relu=False)
            layers += block(body, 4 * middle, stride, stride != 1 or width != 4 * middle)
            width = 4 * middle
    return nn.Sequential([*layers, nn.GlobalAvgPool(), nn.Dense(1000)])


def mobilenet() -> nn.Layer:
    """MobileNet v1."""
    layers, width = conv_bn(32, 3, 2), 32
    for filters, stride in MOBILENET:
        layers += conv_bn(width, 3, stride, groups=width) + conv_bn(filters, 1)
        width = filters
    return nn.Sequential([*layers, nn.GlobalAvgPool(), nn.Dense(1000)])


def lstm() -> nn.Layer:
    """Two LSTM layers of 128 units, with a classifier on the last step."""
    return nn.Sequential([nn.LSTM(128, layers=2), nn.Dense(10)])


def transformer() -> nn.Layer:
    """One post-norm transformer block with four heads, followed by mean pooling."""
    return nn.Sequential(
        [nn.TransformerBlock(4, 512, pre_norm=False, activation=nn.ReLU()), nn.GlobalAvgPool(), nn.Dense(10)]
    )


def t_conv_bn(c: int, filters: int, kernel: int = 3, stride: int = 1, groups: int = 1, relu: bool = True) -> list[Any]:
    """`conv_bn` in torch."""
    conv = tnn.Conv2d(c, filters, kernel, stride, kernel // 2, groups=groups, bias=False)
    return [conv, tnn.BatchNorm2d(filters), *([tnn.ReLU(inplace=True)] if relu else [])]


class TorchBlock(tnn.Module):
    """`block` in torch."""

    def __init__(self, body: list[Any], c: int, filters: int, stride: int) -> None:
        super().__init__()
        self.body = tnn.Sequential(*body)
        same = stride == 1 and c == filters
        self.shortcut = tnn.Identity() if same else tnn.Sequential(*t_conv_bn(c, filters, 1, stride, relu=False))

    def forward(self, x: Any) -> Any:
        """Return ReLU(body(x) + shortcut(x))."""
        return torch.relu(self.body(x) + self.shortcut(x))


def t_mlp() -> Any:
    """`mlp` in torch."""
    return tnn.Sequential(tnn.Linear(784, 1024), tnn.ReLU(), tnn.Linear(1024, 1024), tnn.ReLU(), tnn.Linear(1024, 10))


def t_lenet5() -> Any:
    """`lenet5` in torch."""
    features = [tnn.Conv2d(1, 6, 5, padding=2), tnn.ReLU(), tnn.MaxPool2d(2), tnn.Conv2d(6, 16, 5), tnn.ReLU()]
    head = [tnn.Linear(400, 120), tnn.ReLU(), tnn.Linear(120, 84), tnn.ReLU(), tnn.Linear(84, 10)]
    return tnn.Sequential(*features, tnn.MaxPool2d(2), tnn.Flatten(), *head)


def t_vgg(widths: tuple[int | str, ...], norm: bool) -> Any:
    """`vgg` in torch."""
    layers: list[Any] = []
    c = 3
    for width in widths:
        if isinstance(width, str):
            layers.append(tnn.MaxPool2d(2))
        else:
            relu = tnn.ReLU(inplace=True)
            layers += [tnn.Conv2d(c, width, 3, padding=1), *([tnn.BatchNorm2d(width)] if norm else []), relu]
            c = width
    head = [tnn.Flatten(), tnn.Linear(512, 512), tnn.ReLU(inplace=True), tnn.Linear(512, 10)]
    return tnn.Sequential(*layers, *head)


def t_resnet20() -> Any:
    """`resnet20` in torch."""
    layers, width = t_conv_bn(3, 16), 16
    for filters, first in ((16, 1), (32, 2), (64, 2)):
        for stride in (first, 1, 1):
            body = t_conv_bn(width, filters, 3, stride) + t_conv_bn(filters, filters, relu=False)
            layers.append(TorchBlock(body, width, filters, stride))
            width = filters
    return tnn.Sequential(*layers, tnn.AdaptiveAvgPool2d(1), tnn.Flatten(), tnn.Linear(64, 10))


class TorchPadded(tnn.Module):
    """The shortcut of the zoo's small ResNets: every second pixel, and zeros on both sides of the channels."""

    def forward(self, x: Any) -> Any:
        """x (N, C, H, W) -> (N, 2 C, H / 2, W / 2)."""
        c = x.shape[1] // 2
        return tnn.functional.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, c, c))


def t_zoo_resnet20() -> Any:
    """`nn.zoo.resnet20` in torch."""
    layers, width = t_conv_bn(3, 16), 16
    for filters, first in ((16, 1), (32, 2), (64, 2)):
        for stride in (first, 1, 1):
            block = TorchBlock(t_conv_bn(width, filters, 3, stride) + t_conv_bn(filters, filters, relu=False), 1, 1, 1)
            block.shortcut = tnn.Identity() if width == filters else TorchPadded()
            layers.append(block)
            width = filters
    return tnn.Sequential(*layers, tnn.AdaptiveAvgPool2d(1), tnn.Flatten(), tnn.Linear(64, 10))


def t_resnet50() -> Any:
    """`resnet50` in torch."""
    layers, width = [*t_conv_bn(3, 64, 7, 2), tnn.MaxPool2d(3, 2, 1)], 64
    for middle, count, first in RESNET50:
        for stride in (first, *[1] * (count - 1)):
            body = t_conv_bn(width, middle, 1) + t_conv_bn(middle, middle, 3, stride)
            body += t_conv_bn(middle, 4 * middle, 1, relu=False)
            layers.append(TorchBlock(body, width, 4 * middle, stride))
            width = 4 * middle
    return tnn.Sequential(*layers, tnn.AdaptiveAvgPool2d(1), tnn.Flatten(), tnn.Linear(2048, 1000))


def t_mobilenet() -> Any:
    """`mobilenet` in torch."""
    layers, width = t_conv_bn(3, 32, 3, 2), 32
    for filters, stride in MOBILENET:
        layers += t_conv_bn(width, width, 3, stride, groups=width) + t_conv_bn(width, filters, 1)
        width = filters
    return tnn.Sequential(*layers, tnn.AdaptiveAvgPool2d(1), tnn.Flatten(), tnn.Linear(1024, 1000))


class TorchLSTM(tnn.Module):
    """`lstm` in torch."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.head = tnn.LSTM(32, 128, 2, batch_first=True), tnn.Linear(128, 10)

    def forward(self, x: Any) -> Any:
        """Compute logits from the last time step."""
        return self.head(self.lstm(x)[0][:, -1])


class TorchTransformer(tnn.Module):
    """`transformer` in torch."""

    def __init__(self) -> None:
        super().__init__()
        self.block = tnn.TransformerEncoderLayer(128, 4, 512, 0.0, batch_first=True)
        self.head = tnn.Linear(128, 10)

    def forward(self, x: Any) -> Any:
        """Compute logits from the mean-pooled tokens."""
        return self.head(self.block(x).mean(1))


def minilm() -> nn.Layer:
    """The architecture of all-MiniLM-L6-v2, with mean pooling and a classifier."""
    encoder = nn.TextEncoder(width=384, depth=6, heads=12, hidden=1536, vocabulary=VOCABULARY, dropout=0.1)
    return nn.Sequential([encoder, nn.Dense(10)])


class TorchMiniLM(tnn.Module):
    """`minilm` in torch."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.positions = tnn.Embedding(VOCABULARY + 1, 384), tnn.Embedding(512, 384)
        blocks = [tnn.TransformerEncoderLayer(384, 12, 1536, 0.1, "gelu", batch_first=True) for _ in range(6)]
        for layer in blocks:  # sparkdl drops neither attention weights nor hidden units
            layer.self_attn.dropout = layer.dropout.p = 0.0
        self.body, self.head = tnn.Sequential(tnn.LayerNorm(384), tnn.Dropout(0.1), *blocks), tnn.Linear(384, 10)

    def forward(self, x: Any) -> Any:
        """Compute logits from token IDs (N, T) without padding."""
        return self.head(self.body(self.tokens(x.long()) + self.positions.weight[: x.shape[1]]).mean(1))


class TorchTabular(tnn.Module):
    """`nn.zoo.tabular` in torch, with one embedding table for all categorical columns."""

    def __init__(self) -> None:
        super().__init__()
        width = (NUMBERS + len(CATEGORIES)) * DIM
        shapes = (NUMBERS, BINS, DIM), (NUMBERS, DIM), (NUMBERS, DIM), (MEMBERS, width), (MEMBERS, HIDDEN, 2)
        self.w, self.v, self.slope, self.r, self.head = (tnn.Parameter(0.1 * torch.randn(shape)) for shape in shapes)
        self.bias, self.table = tnn.Parameter(torch.zeros(2, MEMBERS)), tnn.Embedding(sum(CATEGORIES), DIM)
        self.offsets, self.bins = torch.tensor((0, *CATEGORIES[:-1])).cumsum(0), torch.arange(BINS)
        blocks = [(tnn.Linear(inputs, HIDDEN), tnn.ReLU(), tnn.Dropout(0.1)) for inputs in (width, HIDDEN)]
        self.body = tnn.Sequential(*blocks[0], *blocks[1])

    def forward(self, x: Any) -> Any:
        """Compute logits (N, classes, members)."""
        position, z = x[:, : 2 * NUMBERS : 2, None], x[:, 1 : 2 * NUMBERS : 2, None]
        numbers = torch.einsum("njm,jmd->njd", (position - self.bins).clamp(0, 1), self.w) + self.v + z * self.slope
        row = torch.cat([numbers, self.table(x[:, 2 * NUMBERS :].long() + self.offsets)], 1).flatten(1)
        return torch.einsum("nkh,khc->nck", self.body(row[:, None] * self.r), self.head) + self.bias


def draw_tokens(rng: np.random.Generator, shape: tuple[int, ...]) -> Any:
    """Draw token IDs without padding, which sparkdl would skip."""
    return rng.integers(1, VOCABULARY, shape)


def draw_census_rows(rng: np.random.Generator, shape: tuple[int, ...]) -> Any:
    """Draw encoded rows: a bin position and a value for each numeric column, then the category indices."""
    numbers = rng.uniform((0, -2) * NUMBERS, (BINS, 2) * NUMBERS, (shape[0], 2 * NUMBERS))
    return np.hstack([numbers, rng.integers(2, CATEGORIES, (shape[0], len(CATEGORIES)))])


SUITE = {
    "mlp": Entry(mlp, t_mlp, 128, (784,)),
    "lenet5": Entry(lenet5, t_lenet5, 64, (28, 28, 1)),
    "vgg11": Entry(lambda: vgg(VGG11, False), lambda: t_vgg(VGG11, False), 64, (32, 32, 3)),
    "vgg16bn": Entry(lambda: vgg(VGG16, True), lambda: t_vgg(VGG16, True), 64, (32, 32, 3)),
    "resnet20": Entry(resnet20, t_resnet20, 64, (32, 32, 3)),
    "resnet50": Entry(resnet50, t_resnet50, 16, (64, 64, 3), 1000),
    "mobilenet": Entry(mobilenet, t_mobilenet, 16, (64, 64, 3), 1000),
    "lstm": Entry(lstm, TorchLSTM, 64, (50, 32)),
    "transformer": Entry(transformer, TorchTransformer, 32, (64, 128)),
    "minilm": Entry(minilm, TorchMiniLM, 32, (16,), draw_inputs=draw_tokens, adamw=True),
    "tabular": Entry(
        lambda: zoo.tabular(CENSUS, 2, MEMBERS, HIDDEN, DIM), TorchTabular, 256, CENSUS, 2, draw_census_rows, True
    ),
}
