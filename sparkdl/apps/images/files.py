"""Detection of a column of image files, and the choice of how the images and their masks are decoded."""

from __future__ import annotations

import logging
import math
import pickle
import statistics
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from typing import Any, Literal

import pyarrow as pa

from sparkdl._base.images import PixelRange, open_reduced_image, read_deep_pixels
from sparkdl._base.limits import MAX_RESIZED_SIDE, check_limit, explain_memory_error
from sparkdl._base.typing import Shape
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.vision.decode import spark_image_to_array
from sparkdl.columns.vision.masks import decode_mask, have_conflicts
from sparkdl.columns.vision.ranges import choose_pixel_range
from sparkdl.columns.vision.values import IMAGE_NAME, IMAGE_SIGNATURE, holds_image_files, load_image_value
from sparkdl.columns.vision.views import ANY_RANGE
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec, add_guesses, forbids_cropping, list_guesses
from sparkdl.errors import ConfigError
from sparkdl.nn.zoo.families import MAX_IMAGE_SIDE
from sparkdl.read.io.arrow import get_logical_type, is_spark_image_type, is_text
from sparkdl.read.source.base import Source

log = logging.getLogger(__name__)

FIRST_IMAGES = 16
SAMPLE_IMAGES = 128
SAMPLE_BYTES = 1 << 25
MAX_SAMPLE_ROWS = 100_000
CROP_FRACTION = 224 / 256

Rows = list[Sequence[Any]]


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
    if not is_declared and ((max_side is None and may_be_categories) or (spec.shape and len(spec.shape) != 3)):
        return spec
    is_settled = is_declared and (max_side is None or spec.shape is not None)
    compares = spec.reading.preserves_images and not is_spark
    is_local = source.spark is None
    if is_settled and not (compares and is_local):  # which spares a Spark job; reading the rows warns instead
        return spec
    labels = source.get_fields(spec.label_columns)
    masks = [f.name for f in labels if compares and spec.has_masks and holds_image_files(get_logical_type(f.type))]
    first = source.sample_rows([*spec.features, *masks], FIRST_IMAGES)
    spaced = cache(partial(_sample_spaced_rows, source, [*spec.features, *masks], first))
    measure = partial(_measure_image, declared=spec.shape)
    shapes = list(_read_files(first, 0, measure))
    if not shapes:
        return spec
    sizes = {shape[:2] if spec.channels else shape for shape in shapes}
    keeps_size = is_settled or (is_declared and len(sizes) == 1)
    shape = spec.shape or (known.shape if known else None)
    if compares:
        is_free = is_local or (shape is None and not keeps_size)
        spec = _choose_decoding(spec, spaced() if is_free or _has_deep_files(first) else first)
    if keeps_size:
        return spec
    if shape is None:
        shapes = list(_read_files(spaced(), 0, measure)) or shapes
        shape = _choose_shape(shapes, max_side or MAX_IMAGE_SIDE, spec.channels)
    has_arrays = any(unnest(get_logical_type(field.type))[0] for field in labels)
    resize = _choose_resize(spec, known, spec.has_masks or (has_arrays and not spec.tags))
    log.info("column %r holds images, which are fitted to %s. Set data.shape to change that", spec.features[0], shape)
    described = replace(spec, image="spark" if is_spark else "encoded", shape=shape)
    return add_guesses(described, resize=resize) if spec.resize == "none" else described


def choose_column_range(source: Source, name: str) -> PixelRange | None:
    """Return the pixel range of a sample of the column `name`, or None unless it has files of more than 8 bits."""
    if not any(holds_image_files(get_logical_type(field.type)) for field in source.get_fields([name])):
        return None
    first = source.sample_rows([name], FIRST_IMAGES)
    if not first or (source.spark is not None and not _has_deep_files(first)):  # which spares a Spark job
        return None
    return _choose_range(_sample_spaced_rows(source, [name], first))


def choose_cropping(spec: DataSpec, known: DataInfo | None) -> DataSpec:
    """Return `spec` with the resize mode and the center-crop fraction that are used at inference time.

    `known` describes the training data of a stored model, whose settings are the defaults.

    Raises:
        ConfigError: If `crop_fraction` is set, but the features are not images that are resized, or if images
            are resized to too many pixels.
    """
    if spec.crop_fraction is not None and (spec.image == "none" or spec.shape is None):
        raise ConfigError(
            f"data.crop_fraction applies to image files with a data.shape; got {spec.crop_fraction} for "
            f"{list(spec.features)}. Remove it, or set data.image and data.shape."
        )
    if spec.shape is not None and spec.resize != "none":
        check_limit("The height times the width in data.shape", math.prod(spec.shape[:2]), MAX_RESIZED_SIDE**2)
    spec = _revise_guesses(spec, known)
    fraction = spec.crop_fraction or (known.spec.crop_fraction if known else None)
    if spec.shape is None or not (fraction or spec.crop_area):
        return spec
    is_classifier = spec.tags or (spec.target == "classes" and not spec.has_masks)
    if fraction is None and spec.crop_area and is_classifier:
        # Random crops enlarge the objects, so the scored region is enlarged too, but by no more than they are.
        fraction = max(CROP_FRACTION, round(math.sqrt(spec.crop_area), 3))
    return replace(spec, resize=_choose_resize(spec, known, spec.has_masks), crop_fraction=fraction)


def _revise_guesses(spec: DataSpec, known: DataInfo | None) -> DataSpec:
    """Return `spec` with its guessed `pixel_range`, `palette` and `resize` options chosen again.

    A PyTorch import guesses these options before the loss and the stored model's description `known` are available.
    """
    options: dict[str, Any] = {}
    for name in ("pixel_range", "palette"):
        stored = getattr(known.spec, name) if known else None
        is_open = name in list_guesses(spec) or getattr(spec, name) is None
        if is_open and (stored or not spec.reading.preserves_images):
            options[name] = stored
    if "resize" in list_guesses(spec):
        options["resize"] = _choose_resize(replace(spec, resize="none"), known, spec.resize == "stretch")
    return replace(spec, **options, _guessed=())


def _choose_resize(spec: DataSpec, known: DataInfo | None, needs_whole_image: bool) -> Literal["crop", "stretch"]:
    """Return the declared or stored mode. Otherwise crop, unless the label, such as a mask, covers the whole image."""
    for each in (spec, known.spec if known else spec):
        if each.resize != "none":
            return each.resize
    if spec.crop_fraction and spec.reading.crops_after_resizing and not spec.has_masks:  # torchvision's center crop
        return "crop"
    return "stretch" if needs_whole_image or forbids_cropping(spec) else "crop"


def _sample_spaced_rows(source: Source, names: Sequence[str], first: Rows) -> Rows:
    """Return evenly spaced rows from a larger sample than `first`, as data is often sorted by class."""
    size = len(pickle.dumps([value for row in first for value in row]))
    rows = source.sample_rows(names, max(min(SAMPLE_BYTES * len(first) // size, MAX_SAMPLE_ROWS), FIRST_IMAGES))
    return rows[:: math.ceil(len(rows) / SAMPLE_IMAGES)]


def _choose_decoding(spec: DataSpec, rows: Rows) -> DataSpec:
    """Return the spec with `pixel_range` and `palette` inferred from sampled rows of an image and an optional mask."""
    if spec.pixel_range is None and (span := _choose_range(rows)):
        spec = add_guesses(spec, pixel_range=span)
    if spec.palette is None and len(rows[0]) > 1:
        swatches = {swatch for mask in _read_files(rows, 1, decode_mask) for swatch in mask.swatches}
        colors_repeat = len({swatch.color for swatch in swatches}) <= len(rows)  # or else they are drawn at random
        if colors_repeat and have_conflicts(swatches):
            log.info("the palettes of the masks differ, so each color is one class. See data.palette")
            spec = add_guesses(spec, palette="colors")
        elif have_conflicts(swatches):
            spec = add_guesses(spec, palette="indices")
    return spec


def _has_deep_files(rows: Rows) -> bool:
    return any(pixels.size for pixels in _read_files(rows, 0, read_deep_pixels))


def _choose_range(rows: Rows) -> PixelRange | None:
    if span := choose_pixel_range(_read_files(rows, 0, read_deep_pixels)):
        log.info("the images have more than 8 bits, and are scaled from %g to %g. See data.pixel_range", *span)
    return span


def _read_files[T](rows: Rows, column: int, read: Callable[[Any], T | None]) -> Iterator[T]:
    """Yield the result of `read` for each image in a column. Invalid values are skipped here and reported later."""
    for value in (row[column] for row in rows):
        if isinstance(value, str) and not IMAGE_NAME.fullmatch(value):
            continue
        with suppress(TypeError, ValueError), explain_memory_error("decode an image"):
            content = load_image_value(value.asDict() if hasattr(value, "asDict") else value)
            if (result := read(bytes(content) if isinstance(content, bytearray) else content)) is not None:
                yield result


def _measure_image(content: Any, declared: Shape | None) -> Shape | None:
    if isinstance(content, dict):
        return tuple(spark_image_to_array(content).shape)
    if not IMAGE_SIGNATURE.match(content) or len(content) == math.prod(declared or ()):  # raw pixels
        return None
    image, size = open_reduced_image(content, None, lambda size: 1 / max(size), False, ANY_RANGE)
    return size[0], size[1], len(image.getbands())


def _choose_shape(shapes: list[Shape], max_side: int, channels: int | None) -> Shape:
    """Return the median size, reduced until its shorter side is at most `max_side`."""
    heights, widths, depths = zip(*shapes, strict=True)
    size = statistics.median_low(heights), statistics.median_low(widths)
    factor = min(1.0, max_side / min(size))
    return (*(round(factor * side) for side in size), channels or min(max(depths), 3))
