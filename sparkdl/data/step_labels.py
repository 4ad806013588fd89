"""Labels with one class per word or time step. Shards store each row's list as JSON text."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.data.io.arrow import is_list, is_text
from sparkdl.data.io.columns import get_decoded_column
from sparkdl.data.io.normalize import null_mask, to_numpy_vector
from sparkdl.data.labels import LabelMap
from sparkdl.data.spec import DataSpec
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.inputs import LABEL_PADDING


def measure_lists(lists: pa.Array) -> Array:
    """Return the length (N,) of each list, and 0 for null."""
    return to_numpy_vector(pc.list_value_length(lists).fill_null(0), np.int64)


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


def flatten_step_labels(stored: Iterable[str]) -> tuple[list[Any], Array, Array, Array]:
    """Return the M labels that are not ignored, their rows (M,) and steps (M,), and the length (N,) of each row."""
    lists: Sequence[list[Any]] = json.loads(f"[{','.join(stored)}]")
    lengths = np.array(list(map(len, lists)), np.intp)
    is_labeled = np.array([each is not None for row in lists for each in row], bool)
    rows, steps = np.nonzero(np.arange(lengths.max(initial=0)) < lengths[:, None])
    return [each for row in lists for each in row if each is not None], rows[is_labeled], steps[is_labeled], lengths


def encode_step_labels(stored: Array, classes: LabelMap, width: int, *, pads_start: bool) -> Array:
    """Convert stored rows to class indices (N, at least `width`). Ignored steps get -1, and unknown classes K.

    With `pads_start`, each row ends in the last of `width` columns, as its features do.
    """
    labels, rows, steps, lengths = flatten_step_labels(stored)
    if pads_start:
        steps = steps + width - lengths[rows]
    y = np.full((len(stored), steps.max(initial=width - 1) + 1), -1)
    if labels:
        index = classes.encode(np.array(labels), unknown=len(classes.classes))
        y[rows[steps >= 0], steps[steps >= 0]] = index[steps >= 0]
    return y
