"""Validating conversion of columns of images and of masks. Every file is decoded here, so none can fail later."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.images import Size
from sparkdl._base.typing import Array
from sparkdl.columns.vision import payloads
from sparkdl.columns.vision.decode import spark_image_to_array
from sparkdl.columns.vision.masks import decode_mask
from sparkdl.columns.vision.ranges import check_pixel_range
from sparkdl.columns.vision.values import describe_image_value, load_image_value
from sparkdl.columns.vision.views import Box, get_size
from sparkdl.data.shards.hashing import hash_rows
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import NOT_A_MASK, NOT_AN_IMAGE, ROUNDED, InvalidRowCollector
from sparkdl.data.storage_fields import StorageField
from sparkdl.errors import InvalidValueError
from sparkdl.read.io.arrow import is_list
from sparkdl.read.io.normalize import null_mask


class DecodedColumn(NamedTuple):
    """N images or masks.

    Attributes:
        pixels: The flattened samples (N, D). Invalid rows are zeros.
        field: The field, with an undeclared shape taken from the first valid row.
        payloads: What the shards store for each row (N,), if they do not store `pixels`.
        sizes: The size of each valid row's source.
        hashes: A hash (N,) of each source for the shards, which does not depend on the cropping.
    """

    pixels: Array
    field: StorageField
    payloads: Array
    sizes: dict[int, Size]
    hashes: Array


def read_images(
    field: StorageField, values: pa.Array, problems: InvalidRowCollector, *, finds_unscaled: bool = True
) -> DecodedColumn:
    """Decode a column of image files, paths or Spark image structs, and add the invalid rows to `problems`.

    With `finds_unscaled`, files of more than 8 bits are reported if the field has no pixel range. That check decodes
    such files a second time.
    """
    view = field.view

    def read(row: int) -> tuple[Array, bytes, Size, int]:
        content = load_image_value(values[row].as_py()) or b""
        source = content if isinstance(content, bytes) else spark_image_to_array(content)
        pixels, size = view.render(source)
        if finds_unscaled or field.pixel_range:
            check_pixel_range(source, field.pixel_range, field.name, row, problems)
        if field.payloads == "none":
            return pixels, b"", size, 0
        if size == get_size(pixels):  # such files train the same model as arrays
            whole = pixels if field.crop_fraction == 1 else view.render(source, lambda _: Box())[0]
            identity = int(hash_rows(whole.reshape(1, -1))[0])
        else:
            identity = _hash_bytes(source if isinstance(source, bytes) else source.tobytes())
        if field.payloads == "originals":
            return pixels, payloads.pack_original(source, size, view), size, identity
        is_kept = payloads.keeps_file(source, size, pixels.shape)
        return pixels, content if is_kept else payloads.pack_pixels(pixels), size, identity

    return _read_rows(field, values, problems, read, NOT_AN_IMAGE)


def read_masks(
    field: StorageField,
    values: pa.Array,
    problems: InvalidRowCollector,
    image_sizes: Mapping[int, Size],
    spec: DataSpec,
) -> DecodedColumn:
    """Read files, paths or lists of classes, and fit them to the network as their images are fitted."""
    view = field.view
    decode = partial(decode_mask, by_color=spec.palette == "colors", finds_blends=spec.reading.preserves_images)

    def read(row: int) -> tuple[Array, bytes, Size, int]:
        if is_list(values.type):
            mask = _convert_lists(values[row].values, image_sizes.get(row))
        else:
            value = values[row].as_py()
            mask, swatches, is_rounded = decode(load_image_value(value) or b"")
            problems.swatches.update(swatches)
            if is_rounded:
                problems.add(field.name, ROUNDED, np.array([row]), describe_image_value(value), keep=True)
        size = get_size(mask)
        height, width = image_sizes.get(row, size)
        # Each side of a mask at another resolution may have been rounded.
        if view.resize != "none" and abs(height * size[1] - width * size[0]) > max(height + width, sum(size)):
            raise InvalidValueError(f"its size {size} lacks the proportions of the upright image, {(height, width)}")
        whole = payloads.reduce_mask(mask, view) if field.payloads == "originals" else mask
        classes = view.render_mask(whole)
        stored = payloads.pack_mask(whole if field.payloads == "originals" else classes)
        return classes, stored, size, _hash_bytes(mask.astype(payloads.MASK_DTYPE).tobytes())

    return _read_rows(field, values, problems, read, NOT_A_MASK)


def _hash_bytes(content: bytes) -> int:
    return int.from_bytes(blake2b(content, digest_size=8).digest(), "little")


def _convert_lists(elements: pa.Array, image_size: Size | None) -> Array:
    """Convert one row's nested lists, or its flat list with a class for each pixel of the image, to a mask (H, W)."""
    shape = [len(elements)]
    while is_list(elements.type):
        lengths = pc.list_value_length(elements).unique().to_pylist()
        if len(lengths) != 1 or not lengths[0]:
            raise InvalidValueError("its rows must be lists of equal length")
        shape += lengths
        elements = elements.flatten()
    if image_size is not None and shape == [math.prod(image_size)]:
        shape = list(image_size)
    if len(shape) == 3 and 1 in (shape[0], shape[2]):
        del shape[2 if shape[2] == 1 else 0]
    if len(shape) != 2:
        raise InvalidValueError(f"it must have the shape (height, width); got {tuple(shape)}")
    if elements.null_count:
        raise InvalidValueError("a class is null. Give such pixels the loss's ignore_index")
    try:
        return np.asarray(elements.cast(payloads.MASK_DTYPE)).reshape(shape)
    except pa.ArrowInvalid:
        raise InvalidValueError('classes must be 32-bit integers. For other values, use the loss "mse"') from None


def _read_rows(
    field: StorageField,
    values: pa.Array,
    problems: InvalidRowCollector,
    read: Callable[[int], tuple[Array, bytes, Size, int]],
    reason: str,
) -> DecodedColumn:
    problems.add(field.name, "null", np.flatnonzero(null_mask(values)), "null")
    shape = field.shape
    x = np.zeros((len(values), math.prod(shape or (0,))), field.dtype)
    stored = np.full(len(values), b"", object)
    sizes = {}
    hashes = np.zeros(len(values), np.uint64)
    for row in map(int, np.flatnonzero(~problems.bad)):
        try:
            pixels, stored[row], sizes[row], hashes[row] = read(row)
        except (TypeError, ValueError) as e:
            name = "a list" if is_list(values.type) else describe_image_value(values[row].as_py())
            problems.add(field.name, reason, np.array([row]), f"{name}: {e}")
            continue
        if shape is None:
            shape = pixels.shape
            x = np.zeros((len(values), pixels.size), field.dtype)
        if not field.has_declared_shape:
            problems.record_sample_shape(field.name, pixels.shape, row)
        if pixels.shape == shape:
            x[row] = pixels.reshape(-1)
        elif not field.has_declared_shape:
            problems.bad[row] = True
        else:
            text = f"height, width, channels {pixels.shape}, expected {shape}"
            problems.add(field.name, "wrong size", np.array([row]), text)
    return DecodedColumn(x, replace(field, shape=shape, learnt=not field.has_declared_shape), stored, sizes, hashes)
