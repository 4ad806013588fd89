"""Measuring the features that form one array, after the rows have been read.

The default scaling follows from this profile and the network. The scaling therefore belongs to the `FitSpec`, and
workers never take their preprocessing from the shards.
"""

from __future__ import annotations

import logging
import math
from dataclasses import replace

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.api.registries import IMAGE_RULES
from sparkdl.backends import Backend, Shards
from sparkdl.columns.text.detection import MIN_SPARSE_SIZE
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.shards.shard import RawRowArrays
from sparkdl.data.stats.input_profile import is_image_shape, measure_inputs
from sparkdl.data.stats.quantiles import resample_by_weight
from sparkdl.fitting.shards.sample import read_spaced_rows

log = logging.getLogger(__name__)

SPARSE_SHARE = 0.01  # of nonzero entries, below which a wide vector should not be dense
PROFILE_ROWS = 16_384
PROFILE_VALUES = 1 << 21
PROFILE_IMAGES = 2048
PROFILE_SIDE = 32


def add_profile(shards: Shards, backend: Backend) -> None:
    """Measure a sample of the network's inputs, and store the result in `shards.info`. Tables scale themselves."""
    info = shards.info
    scaling = info.preprocess
    is_image = is_image_shape(info.shape)
    if not isinstance(scaling, Preprocess) or (info.spec.standardize and not is_image):
        return
    if is_image:
        x, y, w = read_spaced_rows(shards, backend, PROFILE_IMAGES, reduce=_shrink_rows)
    else:
        x, y, w = read_spaced_rows(shards, backend, min(PROFILE_ROWS, PROFILE_VALUES / math.prod(info.shape)))
    if not len(x):
        return
    if x.ndim == 2 and x.shape[1] >= MIN_SPARSE_SIZE and np.count_nonzero(x) < SPARSE_SHARE * x.size:
        inform(
            log,
            'column %r is mostly zeros, but is stored as dense rows. In data.columns, set its kind to "sparse_vector" '
            "and its size to %d",
            info.spec.features[0],
            x.shape[1],
        )
    with np.errstate(all="ignore"):
        # A mean per pixel does not fit the shrunken images, but is known to give unit scale.
        inputs = np.zeros_like(x[:1]) if info.spec.standardize else replace(scaling, dtype="float64")(x)
        profile = measure_inputs(inputs if info.spec.standardize else inputs[resample_by_weight(w)])
        if is_image:
            profile = profile._replace(augmentations=IMAGE_RULES["augmentations"](x, y, info))
    shards.info = replace(info, profile=profile)  # type: ignore[misc]


def _shrink_rows(rows: RawRowArrays) -> RawRowArrays:
    return rows._replace(x=_shrink_images(rows.x), y=_shrink_images(rows.y) if rows.y.ndim > 2 else rows.y)


def _shrink_images(x: Array) -> Array:
    """Keep evenly spaced rows and columns of images (N, H, W, C), which preserves the distribution of the pixels."""
    for axis in (1, 2):
        size = x.shape[axis]
        x = x.take(np.linspace(0, size - 1, min(size, PROFILE_SIDE)).round().astype(int), axis)
    return x
