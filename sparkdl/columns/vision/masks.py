"""Reading the classes of a mask from gray values, palette indices or colors.

A color's class is its gray value if it is gray, and otherwise the decimal number 1RRRGGGBBB. It thus depends on no
other file, and not on the rows that a fit has sampled.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.images import import_pillow, open_mask
from sparkdl._base.limits import explain_memory_error
from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError

COLOR_BASE = 1_000_000_000
MAX_COLORS = 256  # of one mask; a photo has more
MIN_BLENDS = 8  # values that fill no area, from which a mask may be antialiased
MAX_BLENDS = 32  # beyond which it is
RINGING_RADIUS = 8  # JPEG's errors stay in the blocks that contain an edge
MAX_RINGING = 48  # gray levels by which an area may differ from black or white
STRAY_SHARE = 0.01  # of the pixels far from edges, that may have a value of their own


class Swatch(NamedTuple):
    """A class value in a mask file, the class number of its color, and whether the value is a palette index."""

    value: int
    color: int
    is_index: bool


class Mask(NamedTuple):
    """A decoded mask: its classes (H, W), their colors, and whether blurred edges were rounded to 0 and 255."""

    classes: Array
    swatches: Collection[Swatch] = ()
    is_rounded: bool = False


@explain_memory_error("decode a mask")
def decode_mask(data: bytes, *, by_color: bool = False, finds_blends: bool = True) -> Mask:
    """Decode a mask file to one class per pixel, in the upright orientation.

    Args:
        data: Content of the file.
        by_color: Whether a pixel of a palette or 1-bit image has the class of its color instead of its index.
        finds_blends: Whether lossless files are checked for antialiased edges.

    Returns:
        The classes (H, W) and their colors.

    Raises:
        ValueError: If the file is damaged, or if compression or antialiasing has mixed more than two classes.
    """
    image, is_lossy = open_mask(data)
    has_palette = image.mode in ("P", "PA", "1")
    if has_palette and not by_color:
        return _read_indices(image)
    classes = _read_colors(image.convert("RGB") if has_palette or image.mode == "CMYK" else image)
    values, blends = _list_values(classes)
    may_be_blurred = finds_blends and blends >= MIN_BLENDS and values[0] == 0 and values[-1] <= 255
    if (is_lossy or may_be_blurred) and (rounded := _round_to_black_and_white(image)) is not None:
        return Mask(rounded, is_rounded=True)
    if is_lossy:
        raise InvalidValueError(
            "lossy compression changes the classes, unless they are black and white. Save masks as PNG"
        )
    if (finds_blends and blends > MAX_BLENDS) or np.count_nonzero(values >= COLOR_BASE) > MAX_COLORS:
        raise InvalidValueError(
            f"its {len(values):,} values look like blends of classes. Draw and resize masks without antialiasing"
        )
    return Mask(classes, [Swatch(value, value, False) for value in values[:MAX_COLORS].tolist()])


def have_conflicts(swatches: Collection[Swatch]) -> bool:
    """Return whether distinct swatches give a palette index two colors, or a color two classes."""
    indices = [swatch.value for swatch in swatches if swatch.is_index]
    pairs = {(swatch.value, swatch.color) for swatch in swatches}
    return len({*indices}) < len(indices) or len({color for _, color in pairs}) < len(pairs)


def _read_indices(image: Any) -> Mask:
    indices = np.atleast_3d(image)[:, :, 0].astype(np.int32)
    colors = _number_colors(np.reshape(image.getpalette() or [0, 0, 0, 255, 255, 255], (-1, 3))).tolist()
    used = np.flatnonzero(np.bincount(indices.ravel())[: len(colors)]).tolist()
    # A palette that repeats a color means two classes by it.
    return Mask(indices, [Swatch(i, colors[i], True) for i in used if colors.index(colors[i]) == i])


def _read_colors(image: Any) -> Array:
    pixels = np.atleast_3d(image)
    with np.errstate(invalid="ignore"):
        classes = _number_colors(pixels) if pixels.shape[2] > 2 else pixels[:, :, 0].astype(np.int32)
    if image.mode == "F" and (classes != pixels[:, :, 0]).any():
        raise InvalidValueError("a pixel must be one integer; got fractions. Convert them to class numbers")
    alpha = pixels[:, :, -1]
    if image.mode.endswith("A") and np.isin(classes[alpha < alpha.max()], classes[alpha == alpha.max()]).any():
        raise InvalidValueError("its classes differ only in their transparency. Convert them to class numbers")
    return classes


def _number_colors(rgb: Array) -> Array:
    """rgb (..., 3 or 4) -> the class of each color (...)."""
    red, green, blue = (rgb[..., channel].astype(np.int32) for channel in range(3))
    return np.where((red == green) & (red == blue), red, COLOR_BASE + 1_000_000 * red + 1000 * green + blue)


def _list_values(classes: Array) -> tuple[Array, int]:
    """Return a mask's sorted values, and the number of probable edge blends: values that fill no 2 x 2 block."""
    corner = classes[1:, 1:]
    is_solid = (corner == classes[1:, :-1]) & (corner == classes[:-1, 1:]) & (corner == classes[:-1, :-1])
    # The first pixel of each run is enough, and spares sorting them all.
    values = np.union1d(classes[:, 0], classes[:, 1:][classes[:, 1:] != classes[:, :-1]])
    solid = np.union1d(corner[:, :1][is_solid[:, :1]], corner[:, 1:][is_solid[:, 1:] & ~is_solid[:, :-1]])
    has_areas = 2 * np.count_nonzero(is_solid) > is_solid.size
    return values, len(values) - len(solid) if has_areas else 0


def _round_to_black_and_white(image: Any) -> Array | None:
    """Threshold a blurred binary mask to 0 and 255. Return None if edge blur does not explain its other values."""
    pillow = import_pillow()
    gray = np.asarray(image.convert("L"))
    if 0 < gray.max() <= 127:  # small class numbers, which rounding would erase
        return None
    rounded = (gray > 127) * np.uint8(255)
    errors = np.abs(np.asarray(image.convert("RGB"), np.int16) - rounded[:, :, None]).max(axis=2).astype(np.uint8)
    area_error = pillow.Image.fromarray(errors).filter(pillow.ImageFilter.MinFilter(3)).getextrema()[1]
    is_far = np.asarray(pillow.Image.fromarray(rounded).filter(pillow.ImageFilter.BoxBlur(RINGING_RADIUS))) == rounded
    levels = np.flatnonzero(np.bincount(gray[is_far]) > STRAY_SHARE * np.count_nonzero(is_far))
    has_similar_levels = (np.diff(levels) < 128).any()  # such as the class numbers 0, 1 and 2
    return None if area_error > MAX_RINGING or has_similar_levels else rounded.astype(np.int32)
