"""Resizing and cropping of images, as a pretrained model expects them."""

from __future__ import annotations

import io
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import DataError
from sparkdl.pretrained.source import import_optional_module

__all__ = ["ImageProcessor"]

MAX_ASPECT_RATIO = 20  # narrower images are cropped before they are enlarged, which bounds their memory


@dataclass(frozen=True)
class ImageProcessor:
    """Converts N images to uint8 RGB pixels (N, size, size, 3) when called. None becomes a black image.

    An image is the content of an image file, or a uint8 array of shape (H, W) or (H, W, C).

    Args:
        size: Side of the result in pixels.
        shorter_side: Length to which the shorter side is scaled before the center is cropped. None stretches the image.
        resample: Number of the Pillow filter: 2 is bilinear and 3 is bicubic.
    """

    size: int
    shorter_side: int | None = None
    resample: int = 2

    def __call__(self, images: Sequence[bytes | Array | None]) -> Array:
        pixels = np.zeros((len(images), self.size, self.size, 3), np.uint8)
        for i, image in enumerate(images):
            if image is not None:
                pixels[i] = np.asarray(self._resize(_open_rgb(image)))
        return pixels

    def _resize(self, image: Any) -> Any:
        if self.shorter_side is None:
            return image.resize((self.size, self.size), self.resample)
        shorter = min(image.size)
        image = _crop_center(image, *(min(side, MAX_ASPECT_RATIO * shorter) for side in image.size))
        scaled = image.resize(tuple(self.shorter_side * side // shorter for side in image.size), self.resample)
        return _crop_center(scaled, self.size, self.size)


def _crop_center(image: Any, width: int, height: int) -> Any:
    left, top = (image.width - width) // 2, (image.height - height) // 2
    return image.crop((left, top, left + width, top + height))


def _open_rgb(value: bytes | Array) -> Any:
    """Convert an image file or a pixel array to an RGB Pillow image."""
    pillow = import_optional_module("PIL.Image")
    if isinstance(value, np.ndarray):
        if value.dtype != np.uint8 or value.ndim < 2 or value.shape[2:] not in ((), (1,), (3,), (4,)) or not value.size:
            raise DataError(f"Pixels must be uint8 of shape (H, W) or (H, W, C); got {value.dtype} {value.shape}.")
        return pillow.fromarray(value[:, :, 0] if value.shape[2:] == (1,) else value).convert("RGB")
    try:
        with pillow.open(io.BytesIO(value)) as image:
            if image.mode.startswith("I"):  # Pillow would clip 16-bit pixels at 255 instead of scaling them
                return pillow.fromarray((np.asarray(image) >> 8).astype(np.uint8)).convert("RGB")
            return image.convert("RGBA").convert("RGB") if image.mode == "P" else image.convert("RGB")
    except Exception as e:  # Pillow's decoders raise nearly anything on damaged bytes
        raise DataError(f"An image encoder takes the bytes of an image file; cannot decode {value!r:.40}.") from e
