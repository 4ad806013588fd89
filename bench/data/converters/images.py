"""CIFAR-10, MNIST, flower photos and street scenes."""

from __future__ import annotations

import io
from pathlib import Path

import numpy as np
import pandas as pd
from PIL import Image

from bench.data.archives import read_members
from bench.data.converters._draws import permute, shuffle, split_quarter

JPEG_QUALITY = 80
FLOWER_SIDE = 128
STREET_SIZE = (128, 96)
DIGITS = 6000


def convert_cifar(archive: Path) -> pd.DataFrame:
    """Return all JPEG files with their class names and the original split."""
    rows = [
        {"x": content, "y": path.parent.name, "_test": split == "test"}
        for split in ("train", "test")
        for path, content in read_members(archive, f"{split}/*/*.jpg")
    ]
    return shuffle(pd.DataFrame(rows))


def convert_cifar_subset(split: str, per_class: int, archive: Path) -> pd.DataFrame:
    """Return the first JPEG files of each class."""
    files = read_members(archive, f"{split}/*/*.jpg")
    rows = pd.DataFrame({"image": content, "class_name": path.parent.name} for path, content in files)
    rows.insert(1, "label", rows.class_name.factorize()[0].astype(np.int32))
    return permute(rows.groupby("label").head(per_class), seed=1)


def convert_mnist(split: str, archive: Path) -> pd.DataFrame:
    """Return the 784 pixels and the digit of each PNG file."""
    rows = [
        {"features": np.asarray(_decode(content)).ravel(), "label": np.int32(path.parent.name)}
        for path, content in read_members(archive, f"{split}/*/*.png")
    ]
    return permute(pd.DataFrame(rows), seed=0)


def convert_digits(archive: Path) -> pd.DataFrame:
    """Split a sample of MNIST's test images."""
    rows = convert_mnist("test", archive).head(DIGITS)
    return split_quarter(pd.DataFrame({"x": rows.features, "y": rows.label.astype(np.int64)}))


def convert_flowers(archive: Path) -> pd.DataFrame:
    """Shrink the photos to a shorter side of FLOWER_SIDE."""
    rows = []
    for path, content in read_members(archive, "flower_photos/*/*.jpg"):
        photo = _decode(content)
        scale = FLOWER_SIDE / min(photo.size)
        size = (round(photo.width * scale), round(photo.height * scale))
        rows.append({"x": _shrink_photo(photo, size), "y": path.parent.name})
    return split_quarter(pd.DataFrame(rows))


def convert_streets(archive: Path) -> pd.DataFrame:
    """Shrink CamVid's photos and masks. Its validation images become training rows."""
    rows = []
    for split in ("test", "train", "val"):
        photos = read_members(archive, f"CamVid/{split}/*.png")
        masks = read_members(archive, f"CamVid/{split}annot/*.png")
        for (_, photo), (_, mask) in zip(photos, masks, strict=True):
            x = _shrink_photo(_decode(photo), STREET_SIZE)
            y = _encode(_decode(mask).resize(STREET_SIZE, Image.Resampling.NEAREST), "PNG")
            rows.append({"x": x, "y": y, "_test": split == "test"})
    return shuffle(pd.DataFrame(rows))


def _shrink_photo(photo: Image.Image, size: tuple[int, int]) -> bytes:
    return _encode(photo.convert("RGB").resize(size, Image.Resampling.LANCZOS), "JPEG", quality=JPEG_QUALITY)


def _decode(content: bytes) -> Image.Image:
    return Image.open(io.BytesIO(content), formats=("JPEG", "PNG"))


def _encode(image: Image.Image, file_format: str, **options: int) -> bytes:
    file = io.BytesIO()
    image.save(file, file_format, **options)
    return file.getvalue()
