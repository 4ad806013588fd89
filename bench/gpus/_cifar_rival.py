"""The recipe of conf/cifar10-fast.toml in eager PyTorch on a GPU."""

from __future__ import annotations

import argparse
import io
import math
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch.utils.data import DataLoader, Dataset

from bench.deep._fast_cnn_rival import apply_muon, build_module
from bench.gpus._runner import get_torch_device, wait_for_device

SIDE = 32
DECODED_BATCH = 1000
MUON_ITERATIONS = 5


def decode(files: list[bytes]) -> Any:
    """Return images (N, H, W, 3)."""
    return torch.from_numpy(np.stack([np.asarray(Image.open(io.BytesIO(file)).convert("RGB")) for file in files]))


def decode_in_parallel(rows: Any, workers: int) -> tuple[Any, Any]:
    """Return the images and the class indices of rows that have every class."""
    files: Any = rows["x"].tolist()
    loader = DataLoader(files, DECODED_BATCH, num_workers=workers, collate_fn=decode, multiprocessing_context="fork")
    return torch.cat(list(loader)), torch.from_numpy(np.unique(rows["y"], return_inverse=True)[1])


def normalize(config: dict[str, Any], images: Any) -> Any:
    """Standardize images (N, H, W, 3)."""
    mean, std = (torch.tensor(config["data"][key], device=images.device) for key in ("mean", "std"))
    return (images - mean) / std


class AugmentedImages(Dataset[Any]):
    """Decoded images with a transform per sample, like torchvision's CIFAR10."""

    def __init__(self, config: dict[str, Any], images: Any, labels: Any) -> None:
        from torchvision import transforms

        _, crop, cutout = config["training"]["augment"]
        area = (cutout["size"] / SIDE) ** 2
        self.images = images.numpy()
        self.labels = labels.tolist()
        self.transform = transforms.Compose(
            [
                transforms.RandomHorizontalFlip(),
                transforms.RandomCrop(SIDE, crop["padding"], padding_mode=crop["mode"]),
                transforms.ToTensor(),
                transforms.Normalize(*(np.divide(config["data"][key], 255).tolist() for key in ("mean", "std"))),
                transforms.RandomErasing(1, (area, area), (1, 1)),
            ]
        )

    def __len__(self) -> int:
        return len(self.labels)

    def __getitem__(self, index: int) -> tuple[Any, int]:
        return self.transform(Image.fromarray(self.images[index])), self.labels[index]


class ResidentBatches:
    """Augments all images on their device at the start of each epoch."""

    def __init__(self, config: dict[str, Any], images: Any, labels: Any) -> None:
        _, crop, cutout = config["training"]["augment"]
        channels_first = normalize(config, images).permute(0, 3, 1, 2)
        padded = torch.nn.functional.pad(channels_first, (crop["padding"],) * 4, crop["mode"])
        self.padded = padded.permute(0, 2, 3, 1).to(torch.bfloat16).contiguous()
        self.labels = labels
        self.hole = cutout["size"]
        self.batch = config["training"]["batch_size"]

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        count = len(self.labels)
        device = self.labels.device
        order = torch.randperm(count, device=device)
        pixels = torch.arange(SIDE, device=device)
        rows, columns = pixels + torch.randint(self.padded.shape[1] - SIDE + 1, (2, count, 1), device=device)
        columns = torch.where(torch.rand(count, 1, device=device) < 0.5, columns, columns.flip(1))
        images = self.padded[order[:, None, None], rows[:, :, None], columns[:, None]]
        offsets = pixels - torch.randint(SIDE, (2, count, 1), device=device) + self.hole // 2
        in_rows, in_columns = (offsets >= 0) & (offsets < self.hole)
        images.masked_fill_((in_rows[:, :, None] & in_columns[:, None])[..., None], 0)
        return zip(images.permute(0, 3, 1, 2).split(self.batch), self.labels[order].split(self.batch), strict=True)


def train_epochs(config: dict[str, Any], net: Any, batches: Any, steps: int, device: str) -> Iterator[float]:
    """Train, and yield the wall time after each epoch of `steps` batches."""
    muon = SimpleNamespace(**config["optimizer"], iterations=MUON_ITERATIONS)
    momenta = {p: torch.zeros_like(p) for p in net.parameters() if p.ndim == 4}
    groups = [
        {"params": [p for p in net.parameters() if p.ndim == axes], "weight_decay": decay}
        for axes, decay in ((1, 0.0), (2, muon.weight_decay))
    ]
    adamw = torch.optim.AdamW(groups, betas=(muon.beta1, muon.beta2), fused=True)
    loss = torch.nn.CrossEntropyLoss(label_smoothing=config["loss"]["label_smoothing"])
    warm_up = config["schedule"]["warmup_epochs"] * steps
    total = config["training"]["epochs"] * steps
    for first in range(0, total, steps):
        for step, (x, y) in enumerate(batches, first):
            lr = muon.lr * min((step + 1) / warm_up, (total - step) / (total - warm_up))
            net.zero_grad()
            with torch.autocast(device, torch.bfloat16):
                logits = net(x.to(device, non_blocking=True).contiguous(memory_format=torch.channels_last))
            loss(logits.float(), y.to(device, non_blocking=True)).backward()
            with torch.autocast(device, torch.bfloat16):
                for kernel, momentum in momenta.items():
                    apply_muon(kernel, momentum, lr, muon)
            for group in adamw.param_groups:
                group["lr"] = lr
            adamw.step()
        yield wait_for_device()


def train_and_score(
    args: argparse.Namespace, config: dict[str, Any], train: Any, test: Any, started: float, *, is_resident: bool
) -> dict[str, float]:
    """Return the times since `started`, and the test accuracy."""
    device = get_torch_device(args)
    torch.backends.cudnn.benchmark = True
    images, labels = decode_in_parallel(train, args.loader_workers)
    batch = config["training"]["batch_size"]
    net = build_module(config["model"]["filters"]).to(device)
    if is_resident:
        batches: Any = ResidentBatches(config, images.to(device), labels.to(device))
    else:
        batches = DataLoader(
            AugmentedImages(config, images, labels),
            batch,
            shuffle=True,
            num_workers=args.loader_workers,
            pin_memory=device == "cuda",
            persistent_workers=True,
            multiprocessing_context="fork",
        )
    marks = [wait_for_device(), *train_epochs(config, net, batches, math.ceil(len(labels) / batch), device)]
    images, labels = decode_in_parallel(test, args.loader_workers)
    with torch.no_grad(), torch.autocast(device, torch.bfloat16):
        parts = normalize(config, images.to(device)).permute(0, 3, 1, 2).split(batch)
        predicted = torch.cat([net.eval()(part).argmax(1) for part in parts]).cpu()
    figures = {
        "total_s": marks[-1] - started,
        "training_s": marks[-1] - marks[0],
        "last_epoch_s": marks[-1] - marks[-2],
    }
    return figures | {"accuracy": float((predicted == labels).float().mean()), "scoring_s": time.time() - marks[-1]}
