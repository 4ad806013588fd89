"""The scale of numeric arrays, measured on a sample of the training rows."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.columns.vision.augment import Augmentation

MAX_CHANNELS = 4  # of an image
MAX_DEVIATIONS = 16  # that a sampled value keeps from the mean, after scaling
MIN_PIXELS = 32  # of a flattened image
UNIT_STD = (0.2, 2.0)  # which includes values from 0 to 1
FAR_STD = (0.005, 10.0)


class Scales(NamedTuple):
    """The mean and the divisor that bring each channel to unit scale. Both broadcast to the shape of a sample."""

    mean: Array
    std: Array

    @property
    def is_unit(self) -> bool:
        """Whether scaling would change little."""
        low, high = UNIT_STD
        return bool(((np.abs(self.mean) <= 1) & (low <= self.std) & (self.std <= high)).all())

    def without_centering(self) -> Scales:
        """Return the scales under which zero stays zero."""
        return Scales(np.zeros_like(self.mean), np.hypot(self.mean, self.std))

    def find_far_channels(self) -> Array:
        """Return the flat indices of the channels whose scale keeps a network from training well."""
        low, high = FAR_STD
        return np.flatnonzero((np.hypot(self.mean, self.std) > high) | (self.std < low))


class InputProfile(NamedTuple):
    """Per-channel statistics and label-preserving augmentations, estimated from a sample of the training rows.

    Attributes:
        scales: The scales of all values.
        unpadded_scales: The same without the steps of a sequence that are all zeros.
        augmentations: The changes of an image that keep its label.
    """

    scales: Scales
    unpadded_scales: Scales
    augmentations: tuple[Augmentation, ...] = ()


def is_image_shape(shape: Shape) -> bool:
    """Return whether samples of this shape are images (H, W, C)."""
    return len(shape) == 3 and shape[2] <= MAX_CHANNELS


def measure_inputs(x: Array) -> InputProfile:
    """Measure samples x (N, ..., C). Images in PyTorch's order (N, C, H, W) are recognized by their few channels."""
    if x.ndim == 4 and x.shape[1] <= MAX_CHANNELS < x.shape[3]:
        by_channel = measure_inputs(np.moveaxis(x, 1, 3)).scales
        scales = Scales(*(values[:, None, None] for values in by_channel))
        return InputProfile(scales, scales)
    rows = x.reshape(-1, x.shape[-1])
    scales = _measure_scales(rows)
    if x.ndim != 3:
        return InputProfile(scales, scales)
    is_used = np.count_nonzero(x, axis=2) > 0
    unpadded = _measure_scales(x[is_used])
    # Padding comes first and stays zero. If zeros are also values, centering would give them two meanings.
    has_later_zeros = (is_used[:, :-1] & ~is_used[:, 1:]).any()
    return InputProfile(scales, unpadded.without_centering() if has_later_zeros else unpadded)


def _measure_scales(rows: Array) -> Scales:
    """Measure the columns of rows (N, C), without their non-finite values."""
    columns = np.ascontiguousarray(rows.T, np.float64)
    is_finite = np.isfinite(columns)
    counts = np.maximum(is_finite.sum(axis=1), 1)
    values = np.where(is_finite, columns, 0.0)
    mean = values.sum(axis=1) / counts
    deviations = np.where(is_finite, np.abs(values - mean[:, None]), 0.0)
    std = np.sqrt(np.square(deviations).sum(axis=1) / counts)
    std = np.maximum(std, deviations.max(axis=1, initial=0.0) / MAX_DEVIATIONS)
    is_constant = std <= 1e-12 * np.abs(mean)
    std = np.where(is_constant, np.maximum(np.abs(mean), 1.0), std)
    is_indicator = ((values == 0) | (values == 1)).all(axis=1)
    if not is_indicator.all() and _holds_pixels(values):
        # The own deviation of a pixel at the border would magnify its rare strokes.
        is_background = (values == np.median(values, axis=1, keepdims=True)).mean(axis=1) > 0.5
        return Scales(mean, np.where(is_background, values.std(), std))
    return Scales(np.where(is_indicator, 0.0, mean), np.where(is_indicator, 1.0, std))


def has_rare_pixels(x: Array) -> bool:
    """Return whether x (N, D) holds pixels, some so nearly constant that standardization would magnify them."""
    if not _holds_pixels(x.T):
        return False
    return bool((MAX_DEVIATIONS * x.std(axis=0) < np.ptp(x)).any())


def _holds_pixels(columns: Array) -> bool:
    """Return whether there are many columns (C, N), of which most span the same range."""
    return len(columns) >= MIN_PIXELS and bool(np.median(np.ptp(columns, axis=1)) > 0.9 * np.ptp(columns))
