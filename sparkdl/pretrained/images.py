"""Resizing and cropping of images, as a pretrained model expects them."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

import numpy as np

from sparkdl._base.images import PixelRange, Size, convert_channels, open_reduced_image
from sparkdl._base.limits import explain_memory_error
from sparkdl._base.typing import Array
from sparkdl.errors import DataError
from sparkdl.pretrained._extra import import_optional_module

MAX_ASPECT_RATIO = 20  # narrower images are cropped before they are enlarged, which bounds their memory
DRAFT_MARGIN = 1.5  # a draft keeps this many times the resolution that is needed
UNCROPPED_SIZE = 384  # from this size on, ConvNextImageProcessor stretches an image instead of cropping it


@dataclass(frozen=True)
class ImageProcessor:
    """Converts N images to uint8 RGB pixels (N, size, size, 3) when called. None becomes a black image.

    An image is the content of an image file, or a uint8 array of shape (H, W) or (H, W, C).

    Args:
        size: Side of the result in pixels.
        shorter_side: Length to which the shorter side is scaled before the center is cropped. None stretches the image.
        resample: Number of the Pillow filter: 2 is bilinear and 3 is bicubic.
        squash: Scale both sides to `shorter_side` before the center is cropped.
        round_offset: Round the offset of the crop, as torchvision does. transformers rounds it down.
        legacy: Ignore the EXIF orientation and drop transparency.
        pixel_range: The values that become black and white in files of more than 8 bits. By default, it is guessed for
            each file.
        draft: Decode large JPEG files at a reduced size, and resize only the center. This changes the pixels slightly.
    """

    size: int
    shorter_side: int | None = None
    resample: int = 2
    squash: bool = field(default=False, kw_only=True)
    round_offset: bool = field(default=False, kw_only=True)
    legacy: bool = field(default=False, kw_only=True)
    pixel_range: PixelRange | None = field(default=None, kw_only=True)
    draft: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "pixel_range", self.pixel_range and tuple(self.pixel_range))  # JSON has a list

    @explain_memory_error("decode and resize images for the encoder")
    def __call__(self, images: Sequence[bytes | Array | None]) -> Array:
        pixels = np.zeros((len(images), self.size, self.size, 3), np.uint8)
        find_scale = self._find_draft_scale if self.draft else None
        for i, image in enumerate(images):
            if image is not None:
                pixels[i] = np.asarray(self._resize(_open_rgb(image, self.legacy, self.pixel_range, find_scale)))
        return pixels

    def _find_draft_scale(self, size: Size) -> float:
        return min(1.0, DRAFT_MARGIN * (self.shorter_side or self.size) / min(size))

    def _resize(self, image: Any) -> Any:
        if self.shorter_side is None:
            return image.resize((self.size, self.size), self.resample)
        if self.squash:
            width = height = self.shorter_side
        else:
            shorter = min(image.size)
            if self.legacy or shorter < self.shorter_side:
                kept = (min(side, MAX_ASPECT_RATIO * shorter) for side in image.size)
                image = image.crop(self._locate_center(image.size, *kept))
            width, height = (self.shorter_side * side // shorter for side in image.size)
        box = self._locate_center((width, height), self.size, self.size)
        if self.draft and self.size <= self.shorter_side:
            source = np.multiply(box, image.size * 2) / (width, height, width, height)
            return image.resize((self.size, self.size), self.resample, tuple(source))
        return image.resize((width, height), self.resample).crop(box)

    def _locate_center(self, whole: tuple[int, int], width: int, height: int) -> tuple[int, int, int, int]:
        to_integer = round if self.round_offset else math.floor
        left = to_integer((whole[0] - width) / 2)
        top = to_integer((whole[1] - height) / 2)
        return left, top, left + width, top + height

    @classmethod
    def _from_record(cls, record: Mapping[str, Any]) -> ImageProcessor:
        """Rebuild a stored processor. `legacy` defaults to True if the record lacks that key."""
        return cls(**{"legacy": True, **record})

    def to_basic(self) -> ImageProcessor:
        """Return a processor that ignores EXIF and transparency, and crops only for sizes below `UNCROPPED_SIZE`."""
        shorter_side = self.shorter_side if self.size < UNCROPPED_SIZE else None
        return ImageProcessor(self.size, shorter_side, self.resample, legacy=True)


def describe_processor(processor: Any) -> dict[str, Any]:
    """Return the settings of a tokenizer or an image processor, without the optional keys that are unset."""
    return {key: value for key, value in asdict(processor).items() if value or key not in ("pixel_range", "draft")}


def _open_rgb(
    value: bytes | Array,
    ignores_metadata: bool,
    pixel_range: PixelRange | None,
    find_scale: Callable[[Size], float] | None = None,
) -> Any:
    """Convert an image file or a pixel array to an RGB Pillow image."""
    pillow = import_optional_module("PIL.Image")
    if isinstance(value, np.ndarray):
        if value.dtype != np.uint8 or value.ndim < 2 or value.shape[2:] not in ((), (1,), (3,), (4,)) or not value.size:
            raise DataError(f"Pixels must be uint8 of shape (H, W) or (H, W, C); got {value.dtype} {value.shape}.")
        image = pillow.fromarray(value[:, :, 0] if value.shape[2:] == (1,) else value)
        return convert_channels(image, 3, ignores_metadata=ignores_metadata)
    try:
        return open_reduced_image(value, 3, find_scale, ignores_metadata, pixel_range)[0]
    except ValueError as e:
        raise DataError(f"The encoder cannot decode an image: {e}.") from e
