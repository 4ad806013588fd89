"""Recognizing a column of image files, and choosing the size to which they are decoded."""

from __future__ import annotations

import logging
import math
import pickle
import statistics
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from typing import Any, Literal

import pyarrow as pa

from sparkdl._typing import Shape
from sparkdl.api.sources import Source
from sparkdl.data import DataInfo, DataSpec
from sparkdl.data.io.arrow import get_logical_type, is_spark_image_type, is_text
from sparkdl.data.tabular.kinds.tensors import unnest
from sparkdl.data.vision.decode import decode_image, spark_image_to_array
from sparkdl.data.vision.values import IMAGE_NAME, IMAGE_SIGNATURE, holds_image_files, load_image_value
from sparkdl.errors import ConfigError
from sparkdl.nn.zoo.families import MAX_IMAGE_SIDE

log = logging.getLogger(__name__)

FIRST_IMAGES = 16
SAMPLE_IMAGES = 128
SAMPLE_BYTES = 1 << 25
MAX_SAMPLE_ROWS = 100_000
CROP_FRACTION = 224 / 256


def describe_images(
    spec: DataSpec, source: Source, kind: pa.DataType, known: DataInfo | None, max_side: int | None
) -> DataSpec:
    """Return the spec with the image options that its only feature, of the type `kind`, needs.

    `known` describes the data of a stored model. `max_side` is set if the network takes files only as images.
    """
    is_declared = spec.image != "none"
    is_spark = is_spark_image_type(kind)
    if not (is_spark or holds_image_files(kind)) or (known is not None and len(known.shape) != 3):
        return spec
    may_be_categories = is_text(kind) and not spec.has_masks and spec.shape is None
    if max_side is None and (is_declared or may_be_categories):
        return spec
    if spec.shape is not None and (is_declared or len(spec.shape) != 3):
        return spec
    values = [row[0] for row in source.sample_rows(spec.features, FIRST_IMAGES)]
    shapes = list(_measure_images(values, spec.shape))
    sizes = {shape[:2] if spec.channels else shape for shape in shapes}
    if not shapes or (is_declared and len(sizes) == 1):
        return spec
    shape = spec.shape or (known.shape if known else None)
    if shape is None:
        # Rows are often sorted by class, so the first images need not be typical.
        count = min(SAMPLE_BYTES * len(values) // len(pickle.dumps(values)), MAX_SAMPLE_ROWS)
        rows = source.sample_rows(spec.features, max(count, FIRST_IMAGES))
        spaced = (row[0] for row in rows[:: math.ceil(len(rows) / SAMPLE_IMAGES)])
        shape = _choose_shape(list(_measure_images(spaced, None)) or shapes, max_side or MAX_IMAGE_SIDE, spec.channels)
    has_arrays = any(unnest(get_logical_type(field.type))[0] for field in source.get_fields(spec.label_columns))
    resize = _choose_resize(spec, known, spec.has_masks or (has_arrays and not spec.tags))
    log.info("column %r holds images, which are fitted to %s. Set data.shape to change that", spec.features[0], shape)
    return replace(spec, image="spark" if is_spark else "encoded", shape=shape, resize=resize)


def choose_cropping(spec: DataSpec, known: DataInfo | None) -> DataSpec:
    """Return the spec with the region of each image that is scored. A stored model, `known`, keeps its own.

    Raises:
        ConfigError: If `crop_fraction` is set, but the features are not images that are resized.
    """
    if spec.crop_fraction is not None and (spec.image == "none" or spec.shape is None):
        raise ConfigError(
            f"data.crop_fraction applies to image files with a data.shape; got {spec.crop_fraction} for "
            f"{list(spec.features)}. Remove it, or set data.image and data.shape."
        )
    fraction = spec.crop_fraction or (known.spec.crop_fraction if known else None)
    if spec.shape is None or not (fraction or spec.crop_area):
        return spec
    is_classifier = spec.tags or (spec.target == "classes" and not spec.has_masks)
    if fraction is None and spec.crop_area and is_classifier:
        # Random crops enlarge the objects, so the scored region is enlarged too, but by no more than they are.
        fraction = max(CROP_FRACTION, round(math.sqrt(spec.crop_area), 3))
    return replace(spec, resize=_choose_resize(spec, known, spec.has_masks), crop_fraction=fraction)


def _choose_resize(spec: DataSpec, known: DataInfo | None, needs_whole_image: bool) -> Literal["crop", "stretch"]:
    """Return the declared or stored mode. Otherwise crop, unless the label, such as a mask, covers the whole image."""
    for each in (spec, known.spec if known else spec):
        if each.resize != "none":
            return each.resize
    return "stretch" if needs_whole_image else "crop"


def _measure_images(values: Iterable[Any], declared: Shape | None) -> Iterator[Shape]:
    """Yield the shape of each value that is an image. The others are reported when all rows are read."""
    for value in values:
        if isinstance(value, str) and not IMAGE_NAME.fullmatch(value):
            continue
        with suppress(TypeError, ValueError):
            content = load_image_value(value.asDict() if hasattr(value, "asDict") else value)
            if isinstance(content, dict):
                yield spark_image_to_array(content, None).shape
            elif IMAGE_SIGNATURE.match(content) and len(content) != math.prod(declared or ()):  # or else raw pixels
                yield decode_image(bytes(content), None).shape


def _choose_shape(shapes: list[Shape], max_side: int, channels: int | None) -> Shape:
    """Return the median size, reduced until its shorter side is at most `max_side`."""
    heights, widths, depths = zip(*shapes, strict=True)
    size = statistics.median_low(heights), statistics.median_low(widths)
    factor = min(1.0, max_side / min(size))
    return (*(round(factor * side) for side in size), channels or min(max(depths), 3))
