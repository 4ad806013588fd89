"""Features that form one array: finding their shape before the rows are read, and measuring them afterwards."""

from __future__ import annotations

import logging
import math
from dataclasses import replace

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.api.sources import Source
from sparkdl.api.training.recipes.inputs import IMAGE_RULES
from sparkdl.api.training.sample import read_spaced_rows
from sparkdl.backends import Backend, Shards
from sparkdl.data import DataInfo, DataSpec, Preprocess
from sparkdl.data.io.arrow import get_logical_type, is_number
from sparkdl.data.io.columns import measure_value
from sparkdl.data.shards.shard import RawRowArrays
from sparkdl.data.stats.input_profile import is_image_shape, measure_inputs
from sparkdl.data.stats.quantiles import resample_by_weight
from sparkdl.data.tabular.kinds.tensors import unnest
from sparkdl.data.text.detection import MIN_SPARSE_SIZE
from sparkdl.nn.zoo.families import SEQUENCE_NETWORKS, get_image_side

log = logging.getLogger(__name__)

SHAPE_ROWS = 16
SPARSE_SHARE = 0.01  # of nonzero entries, below which a wide vector should not be dense
PROFILE_ROWS = 16_384
PROFILE_VALUES = 1 << 21
PROFILE_IMAGES = 2048
PROFILE_SIDE = 32


def expect_image_files(spec: DataSpec) -> DataSpec:
    """Return the spec with which to open the data of a network that may take images.

    The readers accept a folder of images, and complete the relative paths in a table, only for a declared image column.
    `describe_arrays` then finds out what the column holds.
    """
    is_open = len(spec.features) == 1 and not spec.columns and not spec.numbers and spec.image == "none"
    return replace(spec, image="encoded", shape=None) if is_open else spec


def describe_arrays(
    spec: DataSpec, source: Source, known: DataInfo | None, network: str | None, reads_tokens: bool
) -> DataSpec:
    """Return the spec with the shape, the decoding and the padding that a single feature column needs.

    `known` describes the data of a stored model, and `network` is a name in the model zoo. Unless a sequence
    network `reads_tokens`, each number of a flat list of floats is one step.
    """
    fields = source.get_fields(spec.features)
    if len(spec.features) != 1 or not fields or spec.columns or spec.numbers:
        return spec
    kind = get_logical_type(fields[0].type)
    depth, element = unnest(kind)
    side = get_image_side(network)
    if not depth:
        described: DataSpec = IMAGE_RULES["files"](spec, source, kind, known, side)
        return described
    if not is_number(element) or spec.image != "none":
        return spec
    if known is not None and known.spec.pad:
        spec = replace(spec, pad=True)
    if spec.shape is not None:
        return spec
    if isinstance(fields[0].type, pa.FixedShapeTensorType) and (side or network in SEQUENCE_NETWORKS):
        shape = tuple(fields[0].type.shape)
    elif spec.pad or network in SEQUENCE_NETWORKS:
        is_series = network in SEQUENCE_NETWORKS and not reads_tokens and pa.types.is_floating(element)
        step = _measure_first_array(spec, source, depth)[1:] if depth > 1 else (1,) * is_series
        return _describe_sequences(spec, source, step, known)
    elif not (side and depth == 2 and (shape := _measure_first_array(spec, source, depth))):
        return spec
    return replace(spec, shape=(*shape, 1) if side and len(shape) == 2 else shape)


def _describe_sequences(spec: DataSpec, source: Source, step: tuple[int, ...], known: DataInfo | None) -> DataSpec:
    """Pad lists to the longest one if their lengths differ. `step` is the shape of one element."""
    shortest, longest = source.measure_lengths(spec, spec.features[0])
    if not longest:
        return spec
    if shortest == longest and not spec.pad:
        return replace(spec, shape=(longest, *step))
    if known is not None:
        longest = max(longest, known.shape[0])
    log.info("column %r holds lists of varying length, which are padded to %d steps", spec.features[0], longest)
    return replace(spec, shape=(longest, *step), pad=True)


def _measure_first_array(spec: DataSpec, source: Source, depth: int) -> tuple[int, ...]:
    shapes = (measure_value(row[0]) for row in source.sample_rows(spec.features, SHAPE_ROWS))
    return next((shape for shape in shapes if len(shape) == depth and all(shape)), ())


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
        log.warning(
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
