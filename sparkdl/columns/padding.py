"""Bringing lists of varying length to one length.

Padding goes at the start, so that a recurrent network ends on the last real step even if it masks nothing.
"""

from __future__ import annotations

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Shape
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.read.io.arrow import map_leaf_types


def pad_lists(name: str, lists: pa.ListArray, shape: Shape, problems: InvalidRowCollector) -> pa.ListArray:
    """Give each list of the column `name` its last `shape[0]` steps, with zeros before a shorter list. Nulls stay."""
    length, *step_shape = shape
    offsets = lists.offsets.to_numpy().astype(np.int64)
    problems.count_truncated(name, np.diff(offsets), length, "last", "data.shape")
    steps = lists.values.slice(offsets[0], offsets[-1] - offsets[0])
    offsets -= offsets[0]
    zeros = pa.array([np.zeros(step_shape).tolist()], map_leaf_types(steps.type, lambda _: pa.float64()))
    positions = offsets[1:, None] + np.arange(-length, 0)
    positions[positions < offsets[:-1, None]] = len(steps)
    padded = pa.concat_arrays([steps, zeros.cast(steps.type)]).take(positions.ravel())
    return pa.ListArray.from_arrays(length * np.arange(len(lists) + 1), padded, mask=lists.is_null())
