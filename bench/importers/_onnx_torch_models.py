"""Fifteen small PyTorch networks that represent commonly imported ONNX models."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.functional import interpolate

__all__ = ["NETS"]


class Recurrent(nn.Module):
    """A recurrent layer with a classifier on its last step."""

    def __init__(self, kind: Any, **options: Any) -> None:
        super().__init__()
        self.layer = kind(3, 5, batch_first=True, **options)
        self.head = nn.Linear(10 if options.get("bidirectional") else 5, 2)

    def forward(self, x: Any) -> Any:
        """x (N, T, 3) -> (N, 2)."""
        return self.head(self.layer(x)[0][:, -1])


class Encoder(nn.Module):
    """A transformer block with mean pooling and a classifier."""

    def __init__(self) -> None:
        super().__init__()
        block = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True, activation="gelu")
        self.blocks = nn.TransformerEncoder(block, 1, enable_nested_tensor=False)
        self.head = nn.Linear(8, 3)

    def forward(self, x: Any) -> Any:
        """x (N, T, 8) -> (N, 3)."""
        return self.head(self.blocks(x).mean(1))


class Excited(nn.Module):
    """Squeeze and excitation (Hu et al. 2018) after a convolution."""

    def __init__(self) -> None:
        super().__init__()
        self.conv, self.pool = nn.Conv2d(3, 8, 3, padding=1), nn.AdaptiveAvgPool2d(1)
        self.squeeze, self.excite = nn.Conv2d(8, 2, 1), nn.Conv2d(2, 8, 1)

    def forward(self, x: Any) -> Any:
        """x (N, 3, H, W) -> (N, 8, H, W)."""
        y = self.conv(x).relu()
        return y * torch.sigmoid(self.excite(self.squeeze(self.pool(y)).relu()))


class Residual(nn.Module):
    """A ResNet block with pooling and a classifier."""

    def __init__(self) -> None:
        super().__init__()
        self.stem, self.norm = nn.Conv2d(3, 8, 3, padding=1, bias=False), nn.BatchNorm2d(8)
        self.body, self.head = nn.Conv2d(8, 8, 3, padding=1), nn.Linear(8, 4)

    def forward(self, x: Any) -> Any:
        """x (N, 3, H, W) -> (N, 4)."""
        y = self.norm(self.stem(x)).relu()
        y = (y + self.body(y)).relu()
        return self.head(torch.flatten(nn.functional.adaptive_avg_pool2d(y, 1), 1))


class UNet(nn.Module):
    """A one-level U-Net: downsampling, upsampling and a skip connection."""

    def __init__(self) -> None:
        super().__init__()
        self.down, self.up = nn.Conv2d(3, 4, 3, stride=2, padding=1), nn.Conv2d(7, 2, 3, padding=1)

    def forward(self, x: Any) -> Any:
        """x (N, 3, H, W) -> (N, 2, H, W)."""
        small = interpolate(self.down(x), size=x.shape[2:], mode="bilinear", align_corners=False)
        return self.up(torch.cat([x, small], 1))


class Tokens(nn.Module):
    """Token and position embeddings with normalization, mean pooling and a classifier."""

    def __init__(self) -> None:
        super().__init__()
        self.table, self.places = nn.Embedding(11, 4), nn.Parameter(torch.randn(1, 6, 4))
        self.norm, self.head = nn.LayerNorm(4), nn.Linear(4, 2)

    def forward(self, x: Any) -> Any:
        """x (N, 6) -> (N, 2)."""
        return self.head(self.norm(self.table(x) + self.places).mean(1))


def mobile(activation: nn.Module) -> nn.Module:
    """Build MobileNet-style convolutions with the given activation."""
    first = (nn.Conv2d(3, 8, 3, stride=2, padding=1, bias=False), nn.BatchNorm2d(8), activation)
    second = (nn.Conv2d(8, 8, 3, padding=1, groups=8), activation)
    return nn.Sequential(*first, *second, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 3))


def convolutions() -> nn.Module:
    """Build 1D convolutions with average pooling and group normalization."""
    first = (nn.Conv1d(3, 6, 3, padding=1), nn.ELU(), nn.AvgPool1d(2), nn.Conv1d(6, 4, 1), nn.GroupNorm(2, 4))
    return nn.Sequential(*first, nn.AdaptiveAvgPool1d(1), nn.Flatten())


def images() -> Any:
    """Two images (3, 8, 8)."""
    return torch.randn(2, 3, 8, 8)


def sequences() -> Any:
    """Two sequences of six steps."""
    return torch.randn(2, 6, 3)


NETS: dict[str, tuple[Callable[[], nn.Module], Callable[[], Any]]] = {
    "mlp": (lambda: nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 3)), lambda: torch.randn(2, 4)),
    "cnn": (
        lambda: nn.Sequential(nn.Conv2d(3, 6, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(54, 5)),
        images,
    ),
    "conv1d": (convolutions, lambda: torch.randn(2, 3, 8)),
    "resnet": (Residual, images),
    "se": (Excited, images),
    "relu6": (lambda: mobile(nn.ReLU6()), images),
    "hardswish": (lambda: mobile(nn.Hardswish()), images),
    "prelu": (lambda: mobile(nn.PReLU(8)), images),
    "gelu": (
        lambda: nn.Sequential(nn.Linear(4, 8), nn.GELU(), nn.LayerNorm(8), nn.Linear(8, 3)),
        lambda: torch.randn(2, 4),
    ),
    "unet": (UNet, images),
    "lstm": (lambda: Recurrent(nn.LSTM), sequences),
    "bilstm": (lambda: Recurrent(nn.LSTM, num_layers=2, bidirectional=True), sequences),
    "gru": (lambda: Recurrent(nn.GRU), sequences),
    "encoder": (Encoder, lambda: torch.randn(2, 5, 8)),
    "embedding": (Tokens, lambda: torch.randint(0, 11, (2, 6))),
}
