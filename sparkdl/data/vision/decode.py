"""Decoding of image files and Spark image structs to uint8 arrays."""

from __future__ import annotations

import io
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import DataError, InvalidValueError, _require_package

__all__ = ["decode_image", "spark_image_to_array"]

MODES = {1: "L", 3: "RGB", 4: "RGBA"}
OWN_CHANNELS = {"1": 1, "L": 1, "LA": 4, "RGBA": 4}  # by Pillow mode; all other modes become RGB
OPENCV = {0: 1, 16: 3, 24: 4}  # channels of each 8-bit OpenCV type, which Spark calls `mode`
EXCERPT = 12  # bytes of an invalid file shown in a message
Size = tuple[int, int]


def decode_image(data: bytes, channels: int | None, size: Size | None = None, resize: str = "none") -> Array:
    """Decode a PNG, JPEG or other image file to uint8 (height, width, channels). 16-bit pixels keep their top 8 bits.

    Args:
        data: Content of the file.
        channels: Convert to 1 (gray), 3 (RGB) or 4 (RGBA) channels. None keeps the image's own.
        size: Target (height, width).
        resize: "stretch" scales each axis bilinearly, "crop" scales uniformly and crops the center, "none" keeps the
            size.

    Raises:
        ValueError: If the data is not an 8-bit or 16-bit image.
        DataError: If Pillow is not installed.
    """
    pillow = _import_pillow()
    try:
        with pillow.Image.open(io.BytesIO(data)) as image:
            native = _to_8_bit(image)
            mode = MODES[channels or OWN_CHANNELS.get(native.mode, 3)]
            return _pillow_image_to_array(_resize_image(native.convert(mode), size, resize))
    except pillow.UnidentifiedImageError:
        raise InvalidValueError(
            f"not an image file: it begins with {data[:EXCERPT]!r}; expected PNG, JPEG or similar"
        ) from None
    except Exception as e:  # Pillow's decoders raise nearly anything on damaged bytes
        raise InvalidValueError(f"the image cannot be decoded: {e}") from e


def spark_image_to_array(
    image: Mapping[str, Any], channels: int | None, size: Size | None = None, resize: str = "none"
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
    if channels in (None, native) and (resize == "none" or shape[:2] == size):
        return pixels
    picture = _import_pillow().Image.fromarray(pixels if native > 1 else pixels[:, :, 0])
    return _pillow_image_to_array(_resize_image(picture.convert(MODES[channels or native]), size, resize))


def _to_8_bit(image: Any) -> Any:
    """Reduce an image to 8 bits per channel. Pillow's own conversion would clip at 255 instead of scaling."""
    if image.mode.startswith("I;16") or (image.mode == "I" and image.format == "PNG"):  # PNG has no wider ones
        return _import_pillow().Image.fromarray((np.asarray(image) >> 8).astype(np.uint8))
    if image.mode in ("I", "F"):
        raise InvalidValueError(f"pixels must have 8 or 16 bits; got Pillow mode {image.mode}")
    return image.convert("RGBA") if image.mode == "P" and "transparency" in image.info else image


def _resize_image(image: Any, size: Size | None, resize: str) -> Any:
    if resize == "none" or size is None or image.size == size[::-1]:
        return image
    pillow, target = _import_pillow(), size[::-1]
    if resize == "stretch":
        return image.resize(target, pillow.Image.Resampling.BILINEAR)
    return pillow.ImageOps.fit(image, target, pillow.Image.Resampling.BILINEAR)


def _pillow_image_to_array(image: Any) -> Array:
    pixels: Array = np.asarray(image, np.uint8)
    return pixels.reshape(*pixels.shape[:2], -1)


def _import_pillow() -> Any:
    with _require_package("Pillow", "Decoding images", DataError):
        import PIL
        import PIL.Image
        import PIL.ImageOps
    return PIL
