"""The label kind of segmentation, with one class per pixel."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array, Shape
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.columns.labels.base import LabelBatch, LabelProfile, to_fixed_binary, to_matrix
from sparkdl.columns.labels.indices import LabelMap
from sparkdl.columns.labels.positions import Positions
from sparkdl.columns.matrices import get_decoded_column
from sparkdl.columns.vision.image_columns import read_masks
from sparkdl.columns.vision.payloads import MASK_DTYPE
from sparkdl.columns.vision.values import holds_image_files
from sparkdl.data.spec import SEGMENTATION, DataSpec
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
)
from sparkdl.read.io.arrow import get_logical_type, is_list, is_number

log = logging.getLogger(__name__)

VOID = 255  # marks unlabeled pixels in Pascal VOC and Cityscapes
MAX_ABSENT_CLASSES = 30  # of a data set whose masks are used in part


class Masks(Positions):
    """Segmentation masks, given as image files, file paths or nested lists of classes."""

    task = SEGMENTATION
    unit = "pixel"
    modality = "image"
    shape_advice = "Give each mask the size of its image."

    def matches(self, profile: LabelProfile) -> bool:
        return profile.holds_images

    def list_file_columns(self, spec: DataSpec) -> list[str]:
        return [*spec.features, *spec.label_columns]

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        kind = get_logical_type(schema.field(spec.label_columns[0]).type)
        if not (holds_image_files(kind) or (is_list(kind) and is_number(unnest(kind)[1]))):
            rule = "segmentation needs masks: PNG files as bytes or paths, or nested lists of classes"
            raise build_type_error(
                spec.label_name, schema, rule, 'For one class per image, use a network such as "cnn".'
            )
        size = spec.shape[:2] if spec.shape and spec.resize != "none" else None
        fraction = spec.crop_fraction or 1.0
        return StorageField(spec.label_columns, "mask", MASK_DTYPE, size, resize=spec.resize, crop_fraction=fraction)

    def read(self, batch: LabelBatch) -> pa.Array:
        masks = get_decoded_column(batch.rows, batch.storage.name)
        y, batch.storage, payloads, _, hashes = read_masks(
            batch.storage, masks, batch.problems, batch.image_sizes, batch.spec
        )
        batch.stored |= {"y": payloads, "y_hash": hashes}
        return to_fixed_binary(y)

    def list_classes(self, spec: DataSpec, stored: pa.Array) -> tuple[pa.Array, Array | None]:
        masks = to_matrix(stored, np.int32)
        is_labeled = masks != spec.unlabelled
        return pa.array(masks[is_labeled]), np.repeat(np.arange(len(masks), dtype=np.int32), is_labeled.sum(axis=1))

    def drop_marks(self, spec: DataSpec, counts: dict[Any, int]) -> DataSpec:
        """Treat 255 or a negative mask value as unlabeled if it is not adjacent to the class indices."""
        marks = [label for label in counts if label == VOID or label < 0]
        others = counts.keys() - marks
        is_apart = len(others) > 1 and max(others) < min(VOID - 1, 2 * len(others) + MAX_ABSENT_CLASSES)
        if spec.unlabelled is not None or len(marks) != 1 or not is_apart:
            return spec
        log.info("the mask value %d marks unlabeled pixels. To learn it as a class, list it in `classes`", marks[0])
        del counts[marks[0]]
        return replace(spec, unlabelled=marks[0])

    def imply_classes(self, count_outputs: Callable[[], int]) -> list[int] | None:
        return list(range(max(2, count_outputs())))

    def encode(self, spec: DataSpec, stored: Array, classes: LabelMap, shape: Shape) -> Array:
        return np.where(stored == spec.unlabelled, -1, classes.encode(stored, unknown=-1))

    def format_label(self, spec: DataSpec, row: Mapping[str, Any], stored: Array) -> list[Any]:
        return [", ".join(map(str, np.unique(stored)))]
