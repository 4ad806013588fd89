"""Photos and masks for the tests of the image pipeline, written by Pillow."""

from __future__ import annotations

import io

import numpy as np
import pyarrow as pa
from pyarrow import csv

from sparkdl.columns.vision.views import ImageView


def encode(pixels, form="PNG", mode=None, **options):
    from PIL import Image

    image = Image.fromarray(pixels)
    (image.convert(mode) if mode else image).save(file := io.BytesIO(), form, **options)
    return file.getvalue()


def draw_ramps(height, width, blue=0):
    """Return pixels whose red and green tell their row and column, from 0 to 255."""
    rows, columns = np.indices((height, width)) + 0.5
    return np.dstack([255 * rows / height, 255 * columns / width, np.full_like(rows, blue)]).round().astype(np.uint8)


def make_photos(count=12, height=150, width=200):
    files = [encode(draw_ramps(height, width + i, blue=5 * i), "JPEG", quality=95) for i in range(count)]
    return pa.table({"x": files, "y": np.arange(count) % 2})


def write_photos(folder):
    """Write `make_photos` to one subfolder per class, and a table of their paths. Return the sources by name."""
    rows = make_photos().to_pylist()
    names = [f"photos/{'ab'[row['y']]}/{i}.jpg" for i, row in enumerate(rows)]
    for name, row in zip(names, rows, strict=True):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(row["x"])
    labels = ["ab"[row["y"]] for row in rows]
    csv.write_csv(pa.table({"image": names, "label": labels}), folder / "photos.csv")
    return {
        "files": pa.table({"image": [row["x"] for row in rows], "label": labels}),
        "paths": pa.table({"image": [str(folder / name) for name in names], "label": labels}),
        "table": folder / "photos.csv",
        "folder": folder / "photos",
    }


def draw_squares(count, seed=0, size=(16, 20)):
    """Return images with a red and a green square, and masks with the classes 0, 1 and 2."""
    rng = np.random.default_rng(seed)
    side = min(size) // 3
    masks = np.zeros((count, *size), np.uint8)
    for mask in masks:
        for label in (1, 2):
            top, left = rng.integers(0, np.subtract(size, side) + 1)
            mask[top : top + side, left : left + side] = label
    pixels = rng.integers(0, 80, (count, *size, 3)) + 150 * (masks[..., None] == (1, 2, 3))
    return pixels.astype(np.uint8), masks


def to_files(pixels, masks):
    return pa.table({"x": list(map(encode, pixels)), "y": list(map(encode, masks))})


def decode_image(file, channels, size=None, resize="none", *, ignores_metadata=False):
    """Decode the bytes of an image file to uint8 pixels (H, W, C), as a fit does."""
    return ImageView(size, channels, resize, ignores_metadata=ignores_metadata).render(file)[0]
