"""The networks, the transforms and the training loop of images.py in PyTorch and torchvision."""

from __future__ import annotations

import io
import math
from typing import Any

import numpy as np
import pandas as pd
import torch
from PIL import Image
from torch import nn
from torchvision import tv_tensors
from torchvision.io import decode_jpeg
from torchvision.transforms import v2

from bench.deep._fast_cnn_rival import build_module

MEAN = (0.485, 0.456, 0.406)
STD = (0.229, 0.224, 0.225)
NORMALIZE = (v2.ToImage(), v2.ToDtype(torch.float32, scale=True), v2.Normalize(MEAN, STD))


def build_block(channels: int, filters: int) -> Any:
    """Build two convolutions with BatchNorm and ReLU."""
    layers: list[Any] = []
    for inputs in (channels, filters):
        layers += [nn.Conv2d(inputs, filters, 3, padding=1, bias=False), nn.BatchNorm2d(filters), nn.ReLU()]
    return nn.Sequential(*layers)


class Level(nn.Module):
    """One resolution of the zoo's `unet`, with all lower ones."""

    def __init__(self, channels: int, filters: list[int]) -> None:
        super().__init__()
        own, *lower = filters
        self.before = build_block(channels, own)
        inner = Level(own, lower) if lower[1:] else build_block(own, lower[0])
        self.lower = nn.Sequential(nn.MaxPool2d(2), inner, nn.Conv2d(lower[0], own, 1), nn.Upsample(scale_factor=2))
        self.after = build_block(2 * own, own)

    def forward(self, x: Any) -> Any:
        x = self.before(x)
        return self.after(torch.cat([x, self.lower(x)], 1))


def build_network(name: str, filters: list[int], classes: int, seed: int) -> Any:
    """Build `unet` or `fast_cnn` with sparkdl's initialization."""
    net: Any
    if name == "unet":
        net = nn.Sequential(Level(3, filters), nn.Conv2d(filters[0], classes, 1))
    else:
        net = build_module(filters)[:-1].append(nn.Linear(filters[-1], classes))
    torch.manual_seed(seed)
    for p in net.parameters():
        if p.ndim > 1:
            (nn.init.kaiming_normal_ if p.ndim == 4 else nn.init.xavier_uniform_)(p)
    return net.to(memory_format=torch.channels_last)


def build_augmentation(size: tuple[int, int], **crop: Any) -> Any:
    """Build a random resized crop and a flip, followed by the normalization."""
    return v2.Compose([v2.RandomResizedCrop(size, **crop), v2.RandomHorizontalFlip(), *NORMALIZE])


def transform_files(files: list[bytes], side: int, batch_size: int, backend: str) -> None:
    """Decode and augment minibatches of JPEG files, as "Pillow" images or as uint8 "tensors"."""
    augmentation = build_augmentation((side, side))

    def decode(file: bytes) -> Any:
        if backend == "Pillow":
            return Image.open(io.BytesIO(file)).convert("RGB")
        return decode_jpeg(torch.frombuffer(bytearray(file), dtype=torch.uint8), "RGB")

    for start in range(0, len(files), batch_size):
        torch.stack([augmentation(decode(file)) for file in files[start : start + batch_size]])


def load_batch(rows: pd.DataFrame, transform: Any) -> Any:
    """Decode and transform images with their classes or masks."""
    pairs = []
    for x, y in zip(rows.x, rows.y, strict=True):
        label = tv_tensors.Mask(np.array(Image.open(io.BytesIO(y)), np.int64)) if isinstance(y, bytes) else y
        pairs.append(transform(Image.open(io.BytesIO(x)).convert("RGB"), label))
    x, y = torch.utils.data.default_collate(pairs)
    return x.contiguous(memory_format=torch.channels_last), y


def train_and_score(recipe: Any, train: pd.DataFrame, test: pd.DataFrame, seed: int) -> float:
    """Return the test accuracy, or the mean IoU of a U-Net."""
    classes = recipe.classes
    net = build_network(recipe.network, recipe.filters, classes, seed)
    optimizer = torch.optim.Adam(net.parameters(), recipe.lr)
    steps = math.ceil(len(train) / recipe.batch_size)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, recipe.epochs * steps)
    augmentation = build_augmentation(recipe.size, **recipe.crop)
    for _ in range(recipe.epochs):
        for rows in np.array_split(torch.randperm(len(train)).numpy(), steps):
            x, y = load_batch(train.iloc[rows], augmentation)
            optimizer.zero_grad()
            nn.functional.cross_entropy(net(x), y, ignore_index=classes).backward()
            optimizer.step()
            schedule.step()
    has_masks = recipe.network == "unet"
    center = [] if has_masks else [v2.Resize(round(recipe.size[0] / 0.875)), v2.CenterCrop(recipe.size)]
    x, y = load_batch(test, v2.Compose([*center, *NORMALIZE]))
    with torch.no_grad():
        predicted = torch.cat([net.eval()(part).argmax(1) for part in x.split(16)])
    counts = torch.bincount((y * classes + predicted)[y < classes], minlength=classes**2).reshape(classes, classes)
    hits = counts.diag()
    return float((hits / (counts.sum(0) + counts.sum(1) - hits)).mean() if has_masks else hits.sum() / counts.sum())
