"""Deterministic image augmentation.

Augmentations apply to stored images (N, H, W, C), before scaling and standardization. Their random numbers are hashes
of (seed, epoch, row), so results do not depend on the number of workers or the batch size.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, UNIT, check_fields
from sparkdl._base.typing import Array
from sparkdl.columns.vision.views import Box, enlarge_bilinear, get_size, sample_nearest
from sparkdl.data.shards.hashing import GOLDEN, combine_hashes, mix64
from sparkdl.errors import InvalidValueError

PURPOSE = 3  # random stream ID, used in the seed (seed, stream, epoch, row)
CROP_ATTEMPTS = 10
MAX_RATIO = 1000
LUMA = (0.299, 0.587, 0.114)  # weights of red, green and blue in grey (ITU-R BT.601)


class Augmentation(ABC):
    """Base class of image augmentations. `draws` is the number of random values needed per image."""

    draws: int

    def __post_init__(self) -> None:
        check_fields(self)

    @abstractmethod
    def __call__(self, x: Array, u: Array) -> Array:
        """Augment a batch of images.

        Args:
            x: Images (N, H, W, C). They may be modified in place.
            u: Uniform random numbers in [0, 1), shape (N, draws).

        Returns:
            Images of the same shape and dtype.
        """

    def transform_labels(self, y: Array, u: Array, size: tuple[int, int], fill: int) -> Array:
        """Move per-pixel labels as the images were moved. An augmentation that moves pixels overrides this method.

        Args:
            y: Labels (N, h, w, K), possibly at another resolution than the images. They may be modified in place.
            u: The random numbers of the images.
            size: The height and the width of the images.
            fill: The label of the pixels that come from outside an image.

        Returns:
            Labels of the same shape and dtype. By default they are unchanged.
        """
        return y


@dataclass(frozen=True)
class Flip(Augmentation):
    """Random horizontal flip.

    Args:
        rate: Probability of flipping an image.
    """

    rate: float = field(default=0.5, metadata=UNIT)
    draws = 1

    def __call__(self, x: Array, u: Array) -> Array:
        for i in np.flatnonzero(u[:, 0] < self.rate):
            for plane in x[i].transpose(2, 0, 1):  # NumPy is slow if its inner loop runs over a few channels
                plane[...] = plane[:, ::-1]
        return x

    def transform_labels(self, y: Array, u: Array, size: tuple[int, int], fill: int) -> Array:
        return self(y, u)


@dataclass(frozen=True)
class RandomCrop(Augmentation):
    """Pads each image and crops it back to its size at a random offset (He et al. 2016).

    Args:
        padding: Pixels added on each side.
        mode: Pad with "zeros", or "reflect" the image.
    """

    padding: int = field(default=4, metadata=NATURAL)
    mode: Literal["zeros", "reflect"] = "zeros"
    draws = 2

    def __call__(self, x: Array, u: Array) -> Array:
        _, h, w, _ = x.shape
        if self.mode == "reflect" and self.padding >= min(h, w):
            raise InvalidValueError(
                f"RandomCrop(padding={self.padding}): reflect padding must be smaller than the {h} x {w} image."
            )
        return self.transform_labels(x, u, (h, w), 0)

    def transform_labels(self, y: Array, u: Array, size: tuple[int, int], fill: int) -> Array:
        _, h, w, _ = y.shape
        zoom = h / size[0]
        margin = math.ceil(zoom * min(self.padding, max(size)))  # a crop that lies further out is all padding, too
        sides = ((0, 0), (margin, margin), (margin, margin), (0, 0))
        shifts = np.rint(zoom * (np.floor(u * float(2 * self.padding + 1)) - float(self.padding)))
        padded = np.pad(y, sides, constant_values=fill) if self.mode == "zeros" else np.pad(y, sides, "reflect")
        for i, (top, left) in enumerate(shifts.clip(-margin, margin).astype(int) + margin):
            y[i] = padded[i, top : top + h, left : left + w]
        return y


@dataclass(frozen=True)
class RandomResizedCrop(Augmentation):
    """Resizes a region of random area and proportions to the size of the network's images (Szegedy et al. 2015).

    From image files, a fit takes the region of the whole original, before any other augmentation. A classifier is then
    scored on the center: see `DataSpec.crop_fraction`.

    Args:
        scale: The least and the greatest share of the image's area.
        ratio: The least and the greatest width of the region, relative to its height. The default is 3/4 to 4/3 times
            that ratio of the network's images.

    Raises:
        ValueError: If a range is not positive and ascending, or `scale` exceeds 1.
    """

    scale: tuple[float, float] = (0.08, 1.0)
    ratio: tuple[float, float] | None = None
    draws = 2 + 2 * CROP_ATTEMPTS

    def __post_init__(self) -> None:
        for name, limit in (("scale", 1), ("ratio", MAX_RATIO)):
            bounds = getattr(self, name)
            if name == "ratio" and bounds is None:
                continue
            if np.shape(bounds) != (2,) or not 0 < bounds[0] <= bounds[1] <= limit:
                raise InvalidValueError(
                    f"RandomResizedCrop: {name} must be two ascending numbers in (0, {limit}]; got {bounds}. Pass, for "
                    "example, (0.5, 1.0)."
                )
            object.__setattr__(self, name, tuple(map(float, bounds)))

    def __call__(self, x: Array, u: Array) -> Array:
        size = x.shape[1], x.shape[2]
        for image, own in zip(x, u.tolist(), strict=True):
            image[...] = _clip_to_dtype(enlarge_bilinear(image, self.choose_box(own, size, size)), x.dtype)
        return x

    def transform_labels(self, y: Array, u: Array, size: tuple[int, int], fill: int) -> Array:
        for labels, own in zip(y, u.tolist(), strict=True):
            labels[...] = sample_nearest(labels, self.choose_box(own, size, size), get_size(labels))
        return y

    def choose_box(self, u: Sequence[float], target: tuple[int, int], source: tuple[int, int]) -> Box:
        """Return the first of an image's random regions that fits into the source, or else the central one."""
        low, high = self.ratio or (3 / 4 * target[1] / target[0], 4 / 3 * target[1] / target[0])
        own = source[1] / source[0]
        for u_area, u_ratio in zip(u[2::2], u[3::2], strict=True):
            area = self.scale[0] + u_area * (self.scale[1] - self.scale[0])
            width = math.sqrt(area * low * (high / low) ** u_ratio / own)
            height = area / width
            if width <= 1 and height <= 1:
                return Box(u[0] * (1 - width), u[1] * (1 - height), width, height)
        return Box.center(source, min(max(own, low), high))


@dataclass(frozen=True)
class ColorJitter(Augmentation):
    """Scales brightness, contrast and saturation, in that order, by random factors in [1 - amount, 1 + amount].

    Integer images are rounded and clipped. An alpha channel is unchanged.

    Args:
        brightness: Maximum relative change of the pixel values.
        contrast: Maximum relative change of the distance from the image's mean gray level.
        saturation: Maximum relative change of the distance from each pixel's gray level. Ignored for grayscale.
    """

    brightness: float = field(default=0.2, metadata=UNIT)
    contrast: float = field(default=0.2, metadata=UNIT)
    saturation: float = field(default=0.2, metadata=UNIT)
    draws = 3

    def __call__(self, x: Array, u: Array) -> Array:
        work = np.result_type(x.dtype, np.float32)
        amounts = np.array([self.brightness, self.contrast, self.saturation])
        factors = (1 + amounts * (2 * u - 1)).astype(work)
        for image, (light, contrast, color) in zip(x[..., :3], factors, strict=True):  # one image fits in cache
            pixels = image.astype(work)
            gray = _to_gray(pixels)
            # Luma is linear, so the three adjustments fold into one affine map.
            offset = (1 - contrast) * light * gray.mean()
            if pixels.shape[2] == 3:
                pixels *= color * contrast * light
                gray *= (1 - color) * contrast * light
                gray += offset
                pixels += gray
            else:
                pixels *= contrast * light
                pixels += offset
            image[...] = _clip_to_dtype(pixels, x.dtype)
        return x


@dataclass(frozen=True)
class Cutout(Augmentation):
    """Fills a random square with the image's mean color (DeVries and Taylor 2017).

    Args:
        size: Side of the square in pixels. It is centered on a random pixel and clipped to the image.
    """

    size: int = field(default=8, metadata=COUNT)
    draws = 2

    def __call__(self, x: Array, u: Array) -> Array:
        _, h, w, _ = x.shape
        exact = np.int64 if x.dtype.kind in "iu" else np.float64
        for image, (row, col) in zip(x, (u * (h, w)).astype(int).tolist(), strict=True):
            top, left = row - self.size // 2, col - self.size // 2
            hole = image[max(top, 0) : top + self.size, max(left, 0) : left + self.size]
            mean = image.sum(axis=0, dtype=exact).sum(axis=0) / (h * w)  # summing rows first vectorizes better
            hole[...] = mean.astype(x.dtype)
        return x


AUGMENTATIONS: Mapping[str, type[Augmentation]] = {
    "color_jitter": ColorJitter,
    "cutout": Cutout,
    "flip": Flip,
    "random_crop": RandomCrop,
    "random_resized_crop": RandomResizedCrop,
}


def augment(steps: Sequence[Augmentation], x: Array, rows: Array, seed: int, epoch: int) -> Array:
    """Apply a sequence of augmentations to a batch of images.

    Args:
        steps: Augmentations, in order.
        x: Images (N, H, W, C). They may be modified in place.
        rows: Global row index of each image, shape (N,).
        seed: Random seed.
        epoch: Epoch number.

    Returns:
        Images of the same shape and dtype.

    Raises:
        ValueError: If `x` is not four-dimensional.
    """
    if x.ndim != 4:
        raise InvalidValueError(f"augmentation needs images (H, W, C); got samples {x.shape[1:]}. Set data.shape.")
    return apply_steps(x, draw_for_steps(steps, seed, epoch, rows))


def apply_steps(x: Array, draws: Sequence[tuple[Augmentation, Array]]) -> Array:
    """Apply each augmentation with its random numbers to images (N, H, W, C), possibly in place."""
    for step, u in draws:
        x = step(x, u)
    return x


def draw_for_steps(
    steps: Sequence[Augmentation], seed: int, epoch: int, rows: Array
) -> list[tuple[Augmentation, Array]]:
    """Pair each augmentation with its random numbers (N, draws) for these rows."""
    u = sample_uniform_per_row(seed, epoch, rows, sum(step.draws for step in steps))
    return list(zip(steps, np.split(u, np.cumsum([step.draws for step in steps]), axis=1), strict=False))


def sample_uniform_per_row(seed: int, epoch: int, rows: Array, draws: int) -> Array:
    """Return uniform random numbers (N, draws) in [0, 1) that depend only on seed, epoch and row index."""
    parts = [np.full(len(rows), n % 2**64, np.uint64) for n in (seed, PURPOSE, epoch)]
    h = combine_hashes([*(mix64(part) for part in parts), rows.astype(np.uint64)])
    z = mix64(h[:, None] + GOLDEN * np.arange(1, draws + 1, dtype=np.uint64))
    u: Array = (z >> np.uint64(11)) * 2.0**-53
    return u


def _to_gray(x: Array) -> Array:
    """Convert an RGB image (H, W, 3) to luma (H, W, 1). Grayscale images are returned unchanged."""
    return x @ np.array(LUMA, x.dtype)[:, None] if x.shape[2] == 3 else x


def _clip_to_dtype(x: Array, dtype: Any) -> Array:
    """If `dtype` is an integer type, round `x` and clip it to that type's range, in place."""
    if dtype.kind in "iu":
        limits = np.iinfo(dtype)
        np.clip(np.rint(x, out=x), limits.min, limits.max, out=x)
    return x
