"""The built-in augmentations and the scaling of images, on a device and for a whole minibatch at once.

Each augmentation maps images x (N, H, W, C) and the host's random numbers u (N, draws) to images of the same type.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.images import Size
from sparkdl.columns.vision.augment import LUMA, Augmentation, ColorJitter, Cutout, Flip, RandomCrop, RandomResizedCrop
from sparkdl.columns.vision.augmenter import Augmenter
from sparkdl.columns.vision.views import Box
from sparkdl.data.preprocess import MAX_FLOAT32_MEAN, Preprocess
from sparkdl.device.passes import Pass, upload


def augment(
    augmenter: Augmenter, draws: Sequence[tuple[Augmentation, Tensor]], x: Tensor, y: Tensor, c: Pass
) -> tuple[Tensor, Tensor]:
    """Apply steps with their random numbers to images, and to their encoded labels if those have a value per pixel."""
    images = x.movedim(1, 3) if augmenter.channels_first else x
    size = images.shape[1], images.shape[2]
    for step, u in draws:
        images = AUGMENTATIONS[type(step)](step, images, u, c)
    x = (images.movedim(3, 1) if augmenter.channels_first else images).contiguous()
    if augmenter.label_axis is None:
        return x, y
    maps = y.movedim(1, 3) if augmenter.label_axis else y.reshape(*y.shape[:3], -1)
    for step, u in draws:
        if isinstance(step, Flip):
            maps = _flip(step, maps, u, c)
        elif isinstance(step, RandomCrop):
            maps = _crop(step, maps, u, c, size, -1 if augmenter.info.classes else 0)
        elif isinstance(step, RandomResizedCrop):
            positions = _locate_pixels(step, maps, u, size, c)
            maps = _take_pixels(maps, *(each.long().clamp(max=each.shape[1] - 1) for each in positions))
    return x, (maps.movedim(3, 1) if augmenter.label_axis else maps.reshape(y.shape)).contiguous()


class Scaling:
    """A `Preprocess` that keeps no padding, as one multiply-add that also converts the stored type."""

    def __init__(self, preprocess: Preprocess, stored: np.dtype[Any], device: torch.device) -> None:
        std = np.ones(1) if preprocess.std is None else np.atleast_1d(preprocess.std)
        offset = np.zeros(1) if preprocess.mean is None else -preprocess.mean / std
        work = np.result_type(stored, np.float64 if np.abs(offset).max() > MAX_FLOAT32_MEAN else preprocess.dtype)
        self._offset = upload(offset.astype(work), device)
        self._factor = upload((preprocess.scale / std).astype(work), device)
        self._dtype = getattr(torch, preprocess.dtype)

    def __call__(self, x: Tensor) -> Tensor:
        return torch.addcmul(self._offset, x, self._factor).to(self._dtype)


def _flip(step: Flip, x: Tensor, u: Tensor, c: Pass) -> Tensor:
    return torch.where((u < step.rate)[:, :, None, None], x.flip(2), x)


def _crop(step: RandomCrop, x: Tensor, u: Tensor, c: Pass, size: Size | None = None, fill: int = 0) -> Tensor:
    """Shift images, or the labels of images of another `size`."""
    _, h, w, _ = x.shape
    size = size or (h, w)
    zoom = h / size[0]
    margin = math.ceil(zoom * min(step.padding, max(size)))
    shifts = (u * float(2 * step.padding + 1)).floor() - float(step.padding)
    shifts = (shifts if zoom == 1 else (zoom * shifts).round()).clamp(-margin, margin).long() + margin
    # For each shift, the source of each row and column. It is negative in the zeros.
    options: dict[str, Any] = {"mode": "reflect"} if step.mode == "reflect" else {"constant_values": -1}
    padded = (np.pad(np.arange(side), margin, **options) for side in (h, w))
    tables = (np.lib.stride_tricks.sliding_window_view(each, len(each) - 2 * margin) for each in padded)
    rows, columns = (c.tensor(table)[shifts[:, axis]] for axis, table in enumerate(tables))
    moved = _take_pixels(x, rows, columns)
    if step.mode == "reflect":
        return moved
    return moved.masked_fill((torch.minimum(rows[:, :, None], columns[:, None]) < 0)[..., None], fill)


def _crop_and_resize(step: RandomResizedCrop, x: Tensor, u: Tensor, c: Pass) -> Tensor:
    pixels = x
    for axis, positions in enumerate(_locate_pixels(step, x, u, (x.shape[1], x.shape[2]), c), 1):
        shape = len(x), *((-1, 1) if axis == 1 else (1, -1)), 1
        index = (positions - 0.5).floor()
        share = (positions - 0.5 - index).to(_choose_work_dtype(x)).view(shape)
        sides = ((index + side).clamp(0, x.shape[axis] - 1).long().view(shape).expand(x.shape) for side in (0, 1))
        pixels = torch.lerp(*(pixels.gather(axis, side).to(share.dtype) for side in sides), share)
    return _convert(pixels, x.dtype)


def _locate_pixels(step: RandomResizedCrop, x: Tensor, u: Tensor, size: Size, c: Pass) -> list[Tensor]:
    """Do as `choose_box` and `Box.locate_pixels` do. Return the positions of x's rows (N, H) and columns (N, W)."""
    own = size[1] / size[0]
    low, high = step.ratio or (3 / 4 * own, 4 / 3 * own)
    area = step.scale[0] + u[:, 2::2] * (step.scale[1] - step.scale[0])
    width = (area * (low / own) * (u[:, 3::2] * math.log(high / low)).exp()).sqrt()
    sides = torch.stack([width, area / width], 2)
    has_fit, first = (sides <= 1).all(2).max(1, keepdim=True)
    sides = sides.take_along_dim(first[:, :, None], 1)[:, 0]
    center = c.tensor(Box.center(size, min(max(own, low), high)), torch.float64)
    box = torch.where(has_fit, torch.cat([u[:, :2] * (1 - sides), sides], 1), center)
    centers = (c.tensor((np.arange(count) + 0.5) / count, torch.float64) for count in x.shape[1:3])
    return [len(at) * (box[:, i, None] + box[:, i + 2, None] * at) for i, at in zip((1, 0), centers, strict=True)]


def _jitter_colors(step: ColorJitter, x: Tensor, u: Tensor, c: Pass) -> Tensor:
    work = _choose_work_dtype(x)
    amounts = c.tensor([step.brightness, step.contrast, step.saturation], torch.float64)
    light, contrast, color = (1 + amounts * (2 * u - 1)).to(work).T[:, :, None, None, None]
    pixels = x[..., :3]
    is_rgb = pixels.shape[3] == 3
    gray = (pixels * c.tensor(LUMA, work)).sum(3, keepdim=True) if is_rgb else pixels.to(work)
    offset = (1 - contrast) * light * gray.mean((1, 2, 3), keepdim=True)
    factor = contrast * light
    if is_rgb:
        offset = torch.addcmul(offset, gray, (1 - color) * factor)
        factor = color * factor
    pixels = _convert(torch.addcmul(offset, pixels, factor), x.dtype)
    return torch.cat([pixels, x[..., 3:]], 3) if x.shape[3] > 3 else pixels


def _cut_out(step: Cutout, x: Tensor, u: Tensor, c: Pass) -> Tensor:
    _, h, w, _ = x.shape
    corners = (u * c.tensor([h, w], torch.float64)).long() - step.size // 2
    distances = c.tensor(np.arange(max(h, w))) - corners[:, :, None]
    is_inside = (distances >= 0) & (distances < step.size)
    if x.is_floating_point():
        mean = x.mean((1, 2), keepdim=True, dtype=torch.float64)
    else:
        mean = x.sum((1, 2), keepdim=True).div(h * w, rounding_mode="trunc")
    return torch.where(is_inside[:, 0, :h, None, None] & is_inside[:, 1, None, :w, None], mean.to(x.dtype), x)


def _take_pixels(x: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
    """Select each image's rows (N, H) and columns (N, W). The index -1 is the last."""
    images = torch.arange(len(x), device=x.device)[:, None, None]
    return x[images, rows[:, :, None], columns[:, None]]


def _choose_work_dtype(x: Tensor) -> torch.dtype:
    return torch.float64 if x.dtype in (torch.int32, torch.int64, torch.float64) else torch.float32


def _convert(x: Tensor, dtype: torch.dtype) -> Tensor:
    """Convert floats to a type. For an integer type, round and clip them."""
    if not dtype.is_floating_point:
        x = x.round().clamp(torch.iinfo(dtype).min, torch.iinfo(dtype).max)
    return x.to(dtype)


AUGMENTATIONS: dict[type, Callable[[Any, Tensor, Tensor, Pass], Tensor]] = {
    ColorJitter: _jitter_colors,
    Cutout: _cut_out,
    Flip: _flip,
    RandomCrop: _crop,
    RandomResizedCrop: _crop_and_resize,
}
