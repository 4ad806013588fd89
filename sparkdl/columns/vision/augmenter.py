"""Applying augmentations to stored rows: in the layout of their images, and together with per-pixel labels."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import cast

import numpy as np

from sparkdl._base.images import Size
from sparkdl._base.typing import Array, Shape
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.pretrained import Image
from sparkdl.columns.text.values import join_payloads, split_row_bytes_by_column
from sparkdl.columns.value_types import build_record_dtype
from sparkdl.columns.vision.augment import AUGMENTATIONS, Augmentation, RandomResizedCrop, apply_steps, draw_for_steps
from sparkdl.columns.vision.payloads import MASK_DTYPE, PayloadDecoder
from sparkdl.data.info import DataInfo
from sparkdl.data.shards.shard import attach_variable_length_bytes

NO_CLASS = int(np.iinfo(MASK_DTYPE).min)  # of the pixels that come from outside an image, which the loss ignores
MIN_MAP_SIDE = 4  # a smaller label at another resolution than its image is rather a matrix

Draws = list[tuple[Augmentation, Array]]


def find_tuned_images(info: DataInfo) -> dict[int, Image]:
    """Return the kinds of the image columns whose encoders are fine-tuned, by position."""
    columns = info.preprocess.columns if isinstance(info.preprocess, TableEncoder) else ()
    return {i: c.kind for i, c in enumerate(columns) if isinstance(c.kind, Image) and c.kind.is_fine_tuned}


@dataclass(frozen=True)
class Augmenter:
    """Augments the minibatches of a fit. With `channels_first`, the features are images (C, H, W)."""

    steps: Sequence[Augmentation]
    info: DataInfo
    seed: int
    channels_first: bool = False

    def __call__(self, rows: Array, epoch: int, decoder: PayloadDecoder, x: Array, y: Array) -> tuple[Array, Array]:
        """Decode and augment stored features and labels, possibly in place. `rows` (N,) index the whole dataset."""
        return self.apply(draw_for_steps(self.steps, self.seed, epoch, rows), decoder, x, y)

    def apply(self, draws: Draws, decoder: PayloadDecoder, x: Array, y: Array) -> tuple[Array, Array]:
        """Decode stored features and labels, and apply some steps with their random numbers, possibly in place."""
        if isinstance(self.info.preprocess, TableEncoder):
            return self._augment_columns(self.info.preprocess, x, draws), y
        if self.crops_originals(decoder):
            x, y, draws = _crop_originals(decoder, x, y, draws)
        else:
            x, y = decoder.decode(x, y)
        if self.channels_first:
            x = np.moveaxis(apply_steps(np.moveaxis(x, 1, 3), draws), 3, 1)
        else:
            x = apply_steps(x, draws)
        return x, y if self.label_axis is None else self._move_labels(y, self.label_axis, draws)

    def crops_originals(self, decoder: PayloadDecoder) -> bool:
        """Return whether the first random resized crop applies while decoding, before the other steps."""
        # Other per-pixel labels than masks describe the fitted image, so only that one can be cropped.
        return decoder.has_originals and (decoder.mask is not None or self.label_axis is None)

    def list_objections(self, has_real_targets: bool, safe: Sequence[Augmentation]) -> Iterator[str]:
        """Yield a warning if some steps may invalidate the label. The kinds of the `safe` steps are known not to."""
        label = f"the label {self.info.spec.label_name!r}"
        shape = self.info.target_shape
        if self.label_axis is not None:
            if unknown := [s for s in self.steps if not _moves_labels(s) and type(s) not in AUGMENTATIONS.values()]:
                yield (
                    f"training.augment: {_name(unknown)} changes the images, but not {label}, which has a value per "
                    "pixel. Define the method transform_labels, which returns the labels unchanged if no pixel moves"
                )
            # Two real values per pixel are usually a direction, as in optical flow.
            may_be_invalid = has_real_targets and len(shape) == 3 and shape[0 if self.label_axis else 2] == 2
        else:
            may_be_map = len(shape) > 1 or (bool(shape) and shape[0] % np.prod(self._size) == 0)
            may_be_invalid = has_real_targets or (may_be_map and not self.info.spec.tags)
        moving = [step for step in self.steps if _moves_labels(step) and type(step) not in map(type, safe)]
        if may_be_invalid and moving:
            yield (
                f"training.augment moves the pixels with {_name(moving)}, but cannot adjust the values of {label}. If "
                "they depend on positions, as coordinates, sizes and angles do, the model learns from wrong labels. In "
                "that case keep only color_jitter and cutout, or give a per-pixel label the shape (height, width, ...)"
            )

    @cached_property
    def _size(self) -> Size:
        tuned = find_tuned_images(self.info).values()
        shape = next((kind.get_encoder().in_shape for kind in tuned), self.info.shape)
        return (shape[1], shape[2]) if self.channels_first else (shape[0], shape[1])

    @cached_property
    def label_axis(self) -> int | None:
        """The axis of a per-pixel label at which its height and width begin, or None for any other label."""
        shape = self.info.target_shape
        if len(shape) not in (2, 3) or isinstance(self.info.preprocess, TableEncoder):
            return None
        axes = [axis for axis in range(len(shape) - 1) if _is_scaled(shape[axis : axis + 2], self._size)]
        return axes[-1 if self.channels_first else 0] if axes else None

    def _move_labels(self, y: Array, axis: int, draws: Draws) -> Array:
        maps = np.moveaxis(y, 1, 3) if axis else y.reshape(*y.shape[:3], -1)
        for step, u in draws:
            if _moves_labels(step):
                maps = step.transform_labels(maps, u, self._size, NO_CLASS if self.info.classes else 0)
        return np.moveaxis(maps, 3, 1) if axis else maps.reshape(y.shape)

    def _augment_columns(self, encoder: TableEncoder, x: Array, draws: Draws) -> Array:
        """Replace the payloads of fine-tuned image columns with augmented pixels. Missing images stay missing."""
        records = x["record"].copy().view(build_record_dtype(encoder.columns))
        columns = split_row_bytes_by_column(encoder.columns, records, x["payload"])
        for i, kind in find_tuned_images(self.info).items():
            present = np.flatnonzero(columns[i].astype(bool))
            stored = columns[i][present]
            own = [(step, u[present]) for step, u in draws]
            if self.info.spec.crop_area:
                images, _, own = _crop_originals(PayloadDecoder(kind.crop_view, None, True), stored, present, own)
            else:
                pixels = [kind.unpack_payload(payload) for payload in stored]
                images = np.array(pixels, np.uint8).reshape(-1, *kind.get_encoder().in_shape)
            for row, image in zip(present, apply_steps(images, own), strict=True):
                columns[i][row] = image.tobytes()
        return attach_variable_length_bytes(records, join_payloads(records, columns))


def _crop_originals(decoder: PayloadDecoder, x: Array, y: Array, draws: Draws) -> tuple[Array, Array, Draws]:
    """Decode the regions of the first random resized crop. Also return the remaining steps."""
    size = cast(Size, decoder.image and decoder.image.size)
    for i, (step, u) in enumerate(draws):
        if isinstance(step, RandomResizedCrop):
            crops = [partial(step.choose_box, each, size) for each in u.tolist()]
            return *decoder.decode(x, y, crops), draws[:i] + draws[i + 1 :]
    return *decoder.decode(x, y), draws


def _moves_labels(step: Augmentation) -> bool:
    inherited = Augmentation.transform_labels
    return getattr(type(step), "transform_labels", inherited) is not inherited


def _is_scaled(sides: Shape, size: Size) -> bool:
    """Return whether two sides are those of an image, possibly times or divided by an integer."""
    small, large = sorted((tuple(sides), size))
    factor = round(large[0] / small[0])
    is_multiple = all(abs(factor * own - other) < factor for own, other in zip(small, large, strict=True))
    return is_multiple and (factor == 1 or small[0] > MIN_MAP_SIDE < small[1])


def _name(steps: Sequence[Augmentation]) -> str:
    return " and ".join(type(step).__name__ for step in steps)
