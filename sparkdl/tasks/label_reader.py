"""Reading a model's targets from rows that lack its features."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.data import DataInfo
from sparkdl.data.preprocess import Preprocess
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.pack import labeled_batch_to_arrays
from sparkdl.data.spec import DataSpec
from sparkdl.tasks.base import Task

FEATURE = "__sparkdl_feature"  # a placeholder, because the converter of labeled rows needs one
LABEL_SETTINGS = (
    "label",
    "label_classes",
    "label_unit",
    "tags",
    "spaced_tags",
    "tag_names",
    "missing",
    "weight",
    "dtype",
    "unlabelled",
    "palette",
    "task",
)


class Targets(NamedTuple):
    """The positions (N,) of the rows with a valid label, their targets and weights, and which the model knows."""

    positions: Array
    y: Array
    w: Array
    is_known: Array


@dataclass(frozen=True)
class LabelReader:
    """Converts label columns as evaluation does, and skips rows whose label is missing or invalid."""

    task: Task
    data: DataInfo

    @classmethod
    def from_training_data(cls, task: Task, data: DataInfo) -> LabelReader:
        """Keep only what concerns the labels, so that the reader is small enough to send to the executors."""
        settings = {name: getattr(data.spec, name) for name in LABEL_SETTINGS}
        spec = DataSpec((FEATURE,), text=data.evaluation_spec.text, handle_invalid="skip", **settings)
        spec = spec.with_reading(data.spec.reading).with_target(data.spec.target)
        return cls(task, replace(data, spec=spec, shape=(1,), preprocess=Preprocess(spec.dtype)))

    @classmethod
    def for_numbers(cls, task: Task, column: str) -> LabelReader:
        """Create the reader of one real-valued column."""
        spec = DataSpec((FEATURE,), column, task="regression", dtype="float64", handle_invalid="skip")
        return cls(task, DataInfo(spec, (1,), (), (), (), Preprocess(spec.dtype)))

    @property
    def columns(self) -> tuple[str, ...]:
        """The label columns and the weight column."""
        return tuple(name for name in self.data.spec.required_columns if name != FEATURE)

    def read(self, rows: pa.Table) -> Targets | None:
        """Convert `columns`. Return None if no row has a valid label."""
        table = rows.append_column(FEATURE, pa.array(np.zeros(len(rows))))
        (batch,) = table.combine_chunks().to_batches()
        storage = resolve_column_storage(self.data.evaluation_spec, batch.schema)
        converted = labeled_batch_to_arrays(batch, self.data.match_training_column_types(storage))
        if converted is None:
            return None
        y, is_known = self.task.encode_targets(converted.rows.y, self.data)
        w = np.ones(len(y)) if converted.rows.w is None else converted.rows.w.astype(np.float64)
        return Targets(np.flatnonzero(converted.usable), y, w, is_known)
