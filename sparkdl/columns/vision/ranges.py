"""Choice and checking of the pixel range that scales image files of more than 8 bits."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from sparkdl._base.images import PixelRange, read_deep_pixels
from sparkdl._base.limits import explain_memory_error
from sparkdl._base.typing import Array
from sparkdl.data.stats.invalid_rows import CLIPPED, UNSCALED, InvalidRowCollector

USUAL_MAXIMA = (1, 255, 1023, 4095, 16383, 65535)
MARGIN = 1 / 4  # of the sample's span, on each side, for the images outside the sample
MARKER_GAP = 8  # spans of all other values, beyond which an extreme value marks a missing or saturated pixel
SAMPLE_PIXELS = 4096  # of each image
MIN_LEVELS = 8  # of 256, that most pixels should span
OUTLIER_GAP = 2  # spans of most pixels, beyond which the others are clipped if they would erase the contrast


def choose_pixel_range(images: Iterable[Array]) -> PixelRange | None:
    """Return a (low, high) pixel range that covers sampled images with a margin, or None if they have no contrast."""
    rng = np.random.default_rng(0)
    parts = [np.append(rng.choice(x.ravel(), min(x.size, SAMPLE_PIXELS), False), (x.min(), x.max())) for x in images]
    values = np.concatenate([[], *parts])
    values = values[np.isfinite(values)]
    levels = np.unique(values).tolist()
    if len(levels) < 2:
        return None
    low, high = _drop_markers(levels)
    first, last = np.quantile(values, (0.01, 0.99))
    if 0 < 256 * (last - first) < MIN_LEVELS * (high - low):
        reach = OUTLIER_GAP * float(last - first)
        low, high = max(low, float(first) - reach), min(high, float(last) + reach)
    for top in USUAL_MAXIMA:
        if low >= 0 and high <= top <= 2 * (high - low):
            return 0.0, float(top)
    margin = MARGIN * (high - low)
    digits = 1 - int(np.floor(np.log10(margin)))  # two of the margin's, which keeps the ends readable
    floor = 0.0 if low >= 0 else -np.inf
    return max(round(low - margin, digits), floor), round(high + margin, digits)


@explain_memory_error("decode an image")
def check_pixel_range(
    content: object, pixel_range: PixelRange | None, column: str, row: int, problems: InvalidRowCollector
) -> None:
    """Add a notice to `problems` if `content` is an image file of more than 8 bits that exceeds `pixel_range`."""
    if not isinstance(content, bytes) or (values := read_deep_pixels(content)) is None:
        return
    low, high = values.min(), values.max()
    if pixel_range is None or low < pixel_range[0] or high > pixel_range[1]:
        example = f"{8 * values.itemsize}-bit values from {low:g} to {high:g}"
        problems.add(column, CLIPPED if pixel_range else UNSCALED, np.array([row]), example, keep=True)


def _drop_markers(levels: list[float]) -> PixelRange:
    """Return the minimum and maximum of sorted distinct values, ignoring an outlier such as a no-data marker."""
    if len(levels) < MIN_LEVELS:
        return levels[0], levels[-1]
    reach = MARKER_GAP * (levels[-2] - levels[1])
    kept = [level for level in levels if levels[1] - reach <= level <= levels[-2] + reach]
    return kept[0], kept[-1]
