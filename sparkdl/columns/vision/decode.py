"""Conversion of Spark image structs to uint8 arrays."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError

OPENCV = {0: 1, 16: 3, 24: 4}  # channels of each 8-bit OpenCV type, which Spark calls `mode`


def spark_image_to_array(image: Mapping[str, Any]) -> Array:
    """Convert a BGR struct from Spark's image data source to RGB uint8 (height, width, channels)."""
    native, shape = OPENCV.get(image["mode"]), (image["height"], image["width"], image["nChannels"])
    if native is None or native != shape[2] or min(shape) < 1 or len(image["data"]) != shape[0] * shape[1] * native:
        raise InvalidValueError(
            f"not a valid 8-bit image: Spark image mode {image['mode']}, shape {shape}, "
            f"{len(image['data'])} bytes; expected 1, 3 or 4 channels and one byte per value"
        )
    pixels: Array = np.frombuffer(image["data"], np.uint8).reshape(shape)
    return pixels[:, :, [2, 1, 0, 3][:native] if native > 1 else [0]]
