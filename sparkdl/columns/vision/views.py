"""Fitting a region of an image, or of its mask, to the shape that a network takes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.images import PixelRange, Size, convert_channels, import_pillow, open_reduced_image
from sparkdl._base.limits import explain_memory_error
from sparkdl._base.typing import Array

Source = bytes | Array  # the content of an image file, or uint8 pixels (H, W, C)
BILINEAR = 2  # Pillow's number of the filter
ANY_RANGE = (0.0, 1.0)
MIN_KEPT_SHARE = 0.01  # of an image that is resized whole before it is cropped, which bounds its memory


class Box(NamedTuple):
    """A region, in fractions of the image's width and height, so that it also applies at another resolution."""

    left: float = 0.0
    top: float = 0.0
    width: float = 1.0
    height: float = 1.0

    @classmethod
    def center(cls, size: Size, ratio: float, fraction: float = 1.0) -> Box:
        """Return the largest central region whose width is `ratio` times its height, scaled by `fraction`."""
        own = size[1] / size[0]
        width = fraction * min(1.0, ratio / own)
        height = fraction * min(1.0, own / ratio)
        return cls((1 - width) / 2, (1 - height) / 2, width, height)

    def locate_pixels(self, source: Size, target: Size) -> tuple[Array, Array]:
        """Return where the centers of the target's rows and columns lie in the source, in pixels from its corner."""
        rows, columns = ((np.arange(count) + 0.5) / count for count in target)
        return source[0] * (self.top + self.height * rows), source[1] * (self.left + self.width * columns)


ChooseBox = Callable[[Size], Box]


@dataclass(frozen=True)
class ImageView:
    """How images of any size become a network's inputs.

    Attributes:
        size: The (height, width) of the result. None keeps each image's own.
        channels: The channels of the result. None keeps each image's own.
        resize: "crop", "stretch" or "none", as in `DataSpec`.
        crop_fraction: The share of each side that the central region keeps.
        ignores_metadata: Whether the EXIF orientation and transparency of files are ignored.
        reduces: Whether a JPEG file is decoded at 1/2, 1/4 or 1/8 of its size if that leaves enough pixels.
        pixel_range: The values that become black and white in files of more than 8 bits.
        crops_after_resizing: Whether the whole image is resized before its center is cropped, as in torchvision.
    """

    size: Size | None
    channels: int | None
    resize: str = "none"
    crop_fraction: float = 1.0
    ignores_metadata: bool = False
    reduces: bool = False
    pixel_range: PixelRange | None = None
    crops_after_resizing: bool = False

    def find_center(self, source: Size) -> Box:
        """Return the region that is scored, in an image of this size."""
        height, width = self.size if self.size and self.resize == "crop" else source
        return Box.center(source, width / height, self.crop_fraction)

    @explain_memory_error("decode an image")
    def render(self, source: Source, choose_box: ChooseBox | None = None) -> tuple[Array, Size]:
        """Return the uint8 pixels (H, W, C) of a region, by default the central one, and the size of the source.

        Raises:
            ValueError: If a file is not an image, or is damaged or too large.
        """
        target = self.size if choose_box or self.resize != "none" else None
        choose = choose_box or self.find_center

        def find_scale(size: Size) -> float:
            box = choose(size)
            return max(target[0] / size[0] / box.height, target[1] / size[1] / box.width) if target else 1.0

        if isinstance(source, np.ndarray):
            size = get_size(source)
            is_fitted = target is None or (size == target and choose(size) == Box())
            if is_fitted and self.channels in (None, source.shape[2]):
                return source, size  # which needs no Pillow
            image = import_pillow().Image.fromarray(source if source.shape[2] > 1 else source[:, :, 0])
            image = convert_channels(image, self.channels, ignores_metadata=self.ignores_metadata)
        else:
            reduction = find_scale if self.reduces else None
            image, size = open_reduced_image(source, self.channels, reduction, self.ignores_metadata, self.pixel_range)
        if target is not None:
            left, top, width, height = choose(size)
            right = min(left + width, 1.0)
            bottom = min(top + height, 1.0)
            corners = left * image.width, top * image.height, right * image.width, bottom * image.height
            if self.crops_after_resizing and choose_box is None and width * height > MIN_KEPT_SHARE:
                image = self._resize_and_crop(image, target)
            else:
                image = image.resize(target[::-1], BILINEAR, corners)
        return np.asarray(image, np.uint8).reshape(image.height, image.width, -1), size

    def _resize_and_crop(self, image: Any, target: Size) -> Any:
        """Resize a whole Pillow image and crop its center, with the rounding of torchvision."""
        height, width = (round(side / self.crop_fraction) for side in target)
        if self.resize == "crop":
            height, width = (
                max(height, width * image.height // image.width),
                max(width, height * image.width // image.height),
            )
        top = round((height - target[0]) / 2)
        left = round((width - target[1]) / 2)
        return image.resize((width, height), BILINEAR).crop((left, top, left + target[1], top + target[0]))

    def render_mask(self, mask: Array, box: Box | None = None) -> Array:
        """Return the classes (H, W) of a region, by default the central one."""
        if self.size is None or (box is None and self.resize == "none"):
            return mask
        return sample_nearest(mask, box or self.find_center(get_size(mask)), self.size)


def get_size(pixels: Array) -> Size:
    """Return the height and the width of an array (H, W, ...)."""
    return pixels.shape[0], pixels.shape[1]


def measure_source(source: Source, ignores_metadata: bool) -> Size:
    """Return the upright size of an image. A JPEG file is decoded at its lowest resolution."""
    if isinstance(source, np.ndarray):
        return get_size(source)
    return open_reduced_image(source, None, lambda size: 1 / max(size), ignores_metadata, ANY_RANGE)[1]


def sample_nearest(pixels: Array, box: Box, size: Size) -> Array:
    """Resize a region of an array (H, W, ...) without mixing values, as classes require."""
    for axis, positions in enumerate(box.locate_pixels(get_size(pixels), size)):
        pixels = pixels.take(positions.astype(np.intp), axis, mode="clip")
    return pixels


def enlarge_bilinear(pixels: Array, box: Box) -> Array:
    """Enlarge a region of an array (H, W, C) of any type to the whole array's size. The result holds floats."""
    size = get_size(pixels)
    pixels = pixels.astype(np.result_type(pixels.dtype, np.float32))
    for axis, positions in enumerate(box.locate_pixels(size, size)):
        index, share = np.divmod(positions - 0.5, 1.0)
        before, after = (pixels.take(index.astype(np.intp) + step, axis, mode="clip") for step in (0, 1))
        pixels = before + (after - before) * np.expand_dims(share, (1 - axis, 2)).astype(pixels.dtype)
    return pixels
