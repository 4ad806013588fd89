"""Decoding of image files and Spark image structs to uint8 arrays."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._images import Size
from sparkdl._typing import Array
from sparkdl.data.vision.views import ImageView
from sparkdl.errors import InvalidValueError

OPENCV = {0: 1, 16: 3, 24: 4}  # channels of each 8-bit OpenCV type, which Spark calls `mode`


def decode_image(
    data: bytes, channels: int | None, size: Size | None = None, resize: str = "none", *, legacy: bool = False
) -> Array:
    """Decode a PNG, JPEG or other image file to upright uint8 pixels (height, width, channels).

    Args:
        data: Content of the file.
        channels: Convert to 1 (gray), 3 (RGB) or 4 (RGBA) channels. None keeps the image's own.
        size: Target (height, width).
        resize: "stretch" scales each axis bilinearly, "crop" scales uniformly and crops the center, "none" keeps the
            size.
        legacy: Ignore the EXIF orientation and drop transparency, as models up to sparkdl 0.2.0 expect.

    Raises:
        ValueError: If the data is not an image, is damaged, or has pixels without a recognizable range.
        DataError: If Pillow is not installed.
    """
    return ImageView(size, channels, resize, legacy=legacy).render(data)[0]


def spark_image_to_array(
    image: Mapping[str, Any],
    channels: int | None,
    size: Size | None = None,
    resize: str = "none",
    *,
    legacy: bool = False,
) -> Array:
    """Convert a BGR struct from Spark's image data source to RGB uint8 (height, width, channels).

    See `decode_image` for the other arguments and the errors. Pillow is needed only to resize or change channels.
    """
    native, shape = OPENCV.get(image["mode"]), (image["height"], image["width"], image["nChannels"])
    if native is None or native != shape[2] or min(shape) < 1 or len(image["data"]) != shape[0] * shape[1] * native:
        raise InvalidValueError(
            f"not a valid 8-bit image: Spark image mode {image['mode']}, shape {shape}, "
            f"{len(image['data'])} bytes; expected 1, 3 or 4 channels and one byte per value"
        )
    pixels: Array = np.frombuffer(image["data"], np.uint8).reshape(shape)
    pixels = pixels[:, :, [2, 1, 0, 3][:native] if native > 1 else [0]]
    return ImageView(size, channels, resize, legacy=legacy).render(pixels)[0]
