"""Labels with one class per word or time step. Shards store each row's list as JSON text."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array, Shape
from sparkdl.data.io.arrow import (
    get_logical_type,
    is_list,
    is_number,
    is_text,
)
from sparkdl.data.io.columns import get_decoded_column
from sparkdl.data.io.normalize import (
    measure_lists,
    null_mask,
)
from sparkdl.data.label_kinds.base import LabelBatch, LabelProfile
from sparkdl.data.label_kinds.positions import Positions
from sparkdl.data.labels import LabelMap
from sparkdl.data.spec import TAGGING, DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.storage_fields import (
    StorageField,
    build_type_error,
)
from sparkdl.errors import DataError
from sparkdl.inputs import LABEL_PADDING


class Steps(Positions):
    """Lists with one class for each item of the feature's list."""

    task = TAGGING
    unit = "step"

    def matches(self, profile: LabelProfile) -> bool:
        return profile.tagged is not None

    def choose_storage(self, spec: DataSpec, schema: pa.Schema) -> StorageField:
        names = spec.label_columns
        kind = get_logical_type(schema.field(names[0]).type)
        element = get_logical_type(kind.value_type) if is_list(kind) else pa.binary()
        if not (is_text(element) or is_number(element) or pa.types.is_null(element)):
            raise build_type_error(names[0], schema, "tagging needs a list of classes", "Split or cast the column.")
        return StorageField(names, "steps", "str", (spec._label_length or 1,))

    def read(self, batch: LabelBatch) -> pa.Array:
        return read_step_labels(batch.rows, batch.spec, batch.problems)

    def list_classes(self, spec: DataSpec, stored: pa.Array) -> tuple[pa.Array, Array | None]:
        labels, rows, _, _ = _flatten(stored.to_pylist())
        return pa.array(labels), rows

    def encode(self, spec: DataSpec, stored: Array, classes: LabelMap, shape: Shape) -> Array:
        """Unknown classes get the index K. If the features are padded at their start, so are the labels."""
        width = shape[0]
        labels, rows, steps, lengths = _flatten(stored)
        if spec.pad:
            steps = steps + width - lengths[rows]
        y = np.full((len(stored), steps.max(initial=width - 1) + 1), -1)
        if labels:
            index = classes.encode(np.array(labels), unknown=len(classes.classes))
            y[rows[steps >= 0], steps[steps >= 0]] = index[steps >= 0]
        return y


def read_step_labels(batch: pa.RecordBatch, spec: DataSpec, problems: InvalidRowCollector) -> pa.Array:
    """Convert lists of classes to text, with null for each ignored step. Add rows of another length to `problems`."""
    name = spec.label_name
    lists = get_decoded_column(batch, name)
    problems.add(name, "null", np.flatnonzero(null_mask(lists)), "null")
    for feature in {*spec.features} & {*batch.schema.names}:
        steps = get_decoded_column(batch, feature)
        if is_text(steps.type):  # a tokenizer would split the words differently from their tags
            raise DataError(
                f"Tags need a list of words with one word for each tag, but column {feature!r} holds strings. Split "
                "the strings as they were tagged, for example with str.split."
            )
        if is_list(steps.type):
            lengths = measure_lists(lists), measure_lists(steps)
            rows = np.flatnonzero((lengths[0] != lengths[1]) & ~problems.bad)
            if len(rows):
                example = f"{lengths[0][rows[0]]} labels for {lengths[1][rows[0]]} steps"
                problems.add(name, f"another length than {feature!r}", rows, example)
    ignored = (LABEL_PADDING, spec.unlabelled)
    texts = (json.dumps([None if each in ignored else each for each in row or ()]) for row in lists.to_pylist())
    return pa.array(texts, pa.string())


def _flatten(stored: Iterable[str]) -> tuple[list[Any], Array, Array, Array]:
    """Return the M labels that are not ignored, their rows (M,) and steps (M,), and the length (N,) of each row."""
    lists: Sequence[list[Any]] = json.loads(f"[{','.join(stored)}]")
    lengths = np.array(list(map(len, lists)), np.intp)
    is_labeled = np.array([each is not None for row in lists for each in row], bool)
    rows, steps = np.nonzero(np.arange(lengths.max(initial=0)) < lengths[:, None])
    return [each for row in lists for each in row if each is not None], rows[is_labeled], steps[is_labeled], lengths
