"""Images and masks as byte strings in the shards, which workers decode for each minibatch.

An image's payload is its file, or else its pixels behind a header. A mask's payload is its deflated classes.

A shard's schema says how to decode them, so its readers get plain arrays. Only the `Augmenter` sees payloads, to decode
a random region instead of the center.
"""

from __future__ import annotations

import json
import math
import struct
import zlib
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.images import Size
from sparkdl._base.typing import Array
from sparkdl.columns.vision.views import Box, ChooseBox, ImageView, Source, get_size, sample_nearest

MAGIC = b"\0PIX"  # with which no image file begins
HEADER = struct.Struct("<4s3I")  # MAGIC, height, width, channels
MASK_DTYPE = "int32"
SMALL_VALUES = 64 * 64 * 3  # up to this size, opening a file would take much of the time of a small network
MAX_ZOOM = 4  # a crop of 8 % of the area still has a source pixel for each of the network's
MAX_DECODED_RATIO = 32  # a file with more pixels per needed pixel is too slow to decode in every epoch


def pack_pixels(pixels: Array) -> bytes:
    """Return the payload of pixels (H, W, C)."""
    return HEADER.pack(MAGIC, *pixels.shape) + pixels.tobytes()


def unpack_image(payload: bytes) -> Source:
    """Return the file or the pixels that a payload holds."""
    return _unpack_pixels(payload, "uint8") if payload.startswith(MAGIC) else payload


def keeps_file(source: Source, size: Size, shape: Sequence[int]) -> bool:
    """Return whether a source of this size is a file that is better to store than its pixels of this shape."""
    is_smaller = isinstance(source, bytes) and max(len(source), SMALL_VALUES) < math.prod(shape)
    return is_smaller and math.prod(size) <= MAX_DECODED_RATIO * math.prod(shape[:2])


def pack_original(source: Source, size: Size, view: ImageView) -> bytes:
    """Return the payload of a whole image, at no more than the resolution that random crops can use."""
    useful = _limit_size(size, view)
    if keeps_file(source, size, (*useful, view.channels or 3)):
        return bytes(source)
    return pack_pixels(replace(view, size=useful).render(source, lambda _: Box())[0])


def reduce_mask(mask: Array, view: ImageView) -> Array:
    """Return a whole mask (H, W) at no more than the resolution that random crops can use."""
    return sample_nearest(mask, Box(), _limit_size(get_size(mask), view))


def pack_mask(mask: Array) -> bytes:
    """Return the payload of classes (H, W)."""
    return zlib.compress(pack_pixels(mask.astype(MASK_DTYPE)[:, :, None]), 1)


class PayloadDecoder(NamedTuple):
    """Decodes the features and the labels of stored rows. A column without a view holds no payloads.

    `has_originals` says that stored pixels are whole images. Otherwise they are the view's results.
    """

    image: ImageView | None = None
    mask: ImageView | None = None
    has_originals: bool = False

    def to_metadata(self) -> dict[str, str]:
        """Return the metadata with which a shard's feature column describes the payloads."""
        views = [view and asdict(view) for view in (self.image, self.mask)]
        return {"payloads": json.dumps([*views, self.has_originals])} if any(views) else {}

    @classmethod
    def from_schema(cls, schema: pa.Schema) -> PayloadDecoder:
        """Read the result of `to_metadata` from the schema of a shard."""
        if (text := schema.field("x").metadata.get(b"payloads")) is None:
            return cls()
        *views, has_originals = json.loads(text)
        image, mask = (view and ImageView(**view | {"size": tuple(view["size"])}) for view in views)
        return cls(image, mask, has_originals)

    def decode(self, x: Array, y: Array, crops: Sequence[ChooseBox] = ()) -> tuple[Array, Array]:
        """Return images (N, H, W, C) and masks (N, H, W) in place of payloads (N,). `crops` need the originals."""
        boxes = {}
        if self.image is not None:
            sources = map(unpack_image, x)
            x = np.empty((len(y), *(self.image.size or ()), self.image.channels or 0), np.uint8)
            for i, source in enumerate(sources):
                if crops:
                    x[i], size = self.image.render(source, crops[i])
                    boxes[i] = crops[i](size)
                else:
                    x[i] = self.image.render(source)[0] if self.has_originals or isinstance(source, bytes) else source
        if self.mask is not None:
            masks = (_unpack_pixels(zlib.decompress(payload), MASK_DTYPE)[:, :, 0] for payload in y)
            y = np.empty((len(y), *(self.mask.size or ())), MASK_DTYPE)
            for i, mask in enumerate(masks):
                y[i] = self.mask.render_mask(mask, boxes.get(i)) if self.has_originals else mask
        return x, y


def _unpack_pixels(payload: bytes, dtype: str) -> Array:
    return np.ndarray(HEADER.unpack_from(payload)[1:], dtype, payload, HEADER.size)


def _limit_size(size: Size, view: ImageView) -> Size:
    height, width = view.size or size
    factor = min(1.0, MAX_ZOOM * max(height / size[0], width / size[1]))
    return round(factor * size[0]), round(factor * size[1])
