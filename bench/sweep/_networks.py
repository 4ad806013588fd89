"""PyTorch modules of the kinds that users bring."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import nn


class DeepFM(nn.Module):
    """Eight id columns that share tables of 1.6 million rows. With `hashes`, the module reduces the ids itself."""

    def __init__(self, hashes: bool = False, ids: int = 200000) -> None:
        super().__init__()
        self.hashes, self.ids = hashes, ids
        self.register_buffer("offsets", torch.arange(8) * ids)
        self.vectors, self.weights = nn.Embedding(8 * ids, 16), nn.Embedding(8 * ids, 1)
        self.deep = nn.Sequential(nn.Linear(128, 128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 1))
        nn.init.normal_(self.vectors.weight, std=0.01)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        x = (x % self.ids if self.hashes else x) + self.offsets
        v = self.vectors(x)
        pairs = 0.5 * (v.sum(1) ** 2 - (v**2).sum(1)).sum(1, keepdim=True)
        return (self.weights(x).sum(1) + pairs + self.deep(v.flatten(1))).squeeze(1)


class FTTransformer(nn.Module):
    """A token per numeric column, and two blocks with dropout on the attention weights."""

    def __init__(self, columns: int = 24, width: int = 96) -> None:
        super().__init__()
        self.scale, self.shift = (nn.Parameter(torch.randn(columns, width) / 10) for _ in range(2))
        self.start = nn.Parameter(torch.randn(1, 1, width) / 10)
        block = nn.TransformerEncoderLayer(width, 8, 2 * width, 0.2, "gelu", batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(block, 2, enable_nested_tensor=False)
        self.head = nn.Linear(width, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        tokens = torch.cat([self.start.expand(x.shape[0], -1, -1), x[..., None] * self.scale + self.shift], 1)
        return self.head(self.blocks(tokens)[:, 0])


class MaskedEncoder(nn.Module):
    """nn.TransformerEncoder with a padding mask and its default dropout."""

    def __init__(self) -> None:
        super().__init__()
        self.words, self.positions = nn.Embedding(5000, 128, padding_idx=0), nn.Parameter(torch.randn(128, 128) / 10)
        self.blocks = nn.TransformerEncoder(nn.TransformerEncoderLayer(128, 4, 256, batch_first=True), 2)
        self.head = nn.Linear(128, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = self.blocks(self.words(x) + self.positions, src_key_padding_mask=x == 0)
        keep = (x != 0).unsqueeze(-1)
        return self.head((h * keep).sum(1) / keep.sum(1))


class Recurrent(nn.Module):
    def __init__(self, cell: type[nn.Module]) -> None:
        super().__init__()
        self.cell = cell(16, 64, 2, batch_first=True, bidirectional=True)
        self.head = nn.Linear(128, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.head(self.cell(x)[0].mean(1))


class TextCNN(nn.Module):
    """Convolutions of three widths, each with the maximum over time."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(5000, 128, padding_idx=0)
        self.convolutions = nn.ModuleList(nn.Conv1d(128, 100, width) for width in (3, 4, 5))
        self.head = nn.Linear(300, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = self.words(x).transpose(1, 2)
        return self.head(torch.cat([F.relu(conv(h)).max(2).values for conv in self.convolutions], 1))


class UNet(nn.Module):
    """Two levels with GroupNorm: one rises by a transposed convolution, and one by bilinear upsampling."""

    def __init__(self) -> None:
        super().__init__()

        def block(inputs: int, outputs: int) -> Any:
            return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.GroupNorm(8, outputs), nn.SiLU())

        self.top, self.middle, self.bottom = block(3, 16), block(16, 32), block(32, 64)
        self.rise, self.middle_up, self.top_up = nn.ConvTranspose2d(64, 32, 2, 2), block(64, 32), block(48, 16)
        self.head = nn.Conv2d(16, 4, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        top = self.top(x)
        middle = self.middle(F.max_pool2d(top, 2))
        h = self.middle_up(torch.cat([middle, self.rise(self.bottom(F.max_pool2d(middle, 2)))], 1))
        return self.head(self.top_up(torch.cat([top, F.interpolate(h, scale_factor=2, mode="bilinear")], 1)))


def build_generator() -> nn.Module:
    """An image-to-image network with reflection padding, InstanceNorm and nearest upsampling."""

    def block(inputs: int, outputs: int, stride: int = 1) -> Any:
        conv = nn.Conv2d(inputs, outputs, 3, stride)
        return nn.ReflectionPad2d(1), conv, nn.InstanceNorm2d(outputs, affine=True), nn.LeakyReLU(0.2)

    rise = nn.Upsample(scale_factor=2), *block(32, 16), nn.Conv2d(16, 3, 3, padding=1), nn.Tanh()
    return nn.Sequential(*block(3, 16), *block(16, 32, 2), *block(32, 32), *rise)


def build_volume_network() -> nn.Module:
    def block(inputs: int, outputs: int) -> Any:
        return nn.Conv3d(inputs, outputs, 3, padding=1), nn.BatchNorm3d(outputs), nn.ReLU(), nn.MaxPool3d(2)

    return nn.Sequential(*block(1, 16), *block(16, 32), nn.AdaptiveAvgPool3d(1), nn.Flatten(), nn.Linear(32, 2))


def build_small_mlp() -> nn.Module:
    hidden = nn.Linear(30, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Dropout(0.1), nn.Linear(128, 64), nn.ReLU()
    return nn.Sequential(*hidden, nn.Linear(64, 2))


def focal_loss(scores: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    loss = F.cross_entropy(scores, labels, reduction="none")
    return ((1 - torch.exp(-loss)) ** 2 * loss).mean()


def build_vae() -> nn.Module:
    import lightning

    class VAE(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.encoder = nn.Sequential(nn.Linear(784, 400), nn.ReLU(), nn.Linear(400, 40))
            self.decoder = nn.Sequential(nn.Linear(20, 400), nn.ReLU(), nn.Linear(400, 784), nn.Sigmoid())

        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return self.encoder(x)[:, :20]

        def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
            x, _ = batch
            mean, log_variance = self.encoder(x).chunk(2, 1)
            restored = self.decoder(mean + torch.randn_like(mean) * torch.exp(0.5 * log_variance))
            divergence = -0.5 * (1 + log_variance - mean**2 - log_variance.exp()).sum(1)
            return (F.binary_cross_entropy(restored, x, reduction="none").sum(1) + divergence).mean()

        def configure_optimizers(self) -> Any:
            return torch.optim.Adam(self.parameters(), 1e-3)

    return VAE()
