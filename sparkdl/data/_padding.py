"""Padding of a column of lists to one length."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl.data.io.normalize import null_mask, to_numpy_vector


def pad_lists(lists: pa.Array, least: int, fill: float) -> pa.Array:
    """Fill up flat lists of numbers to the longest one, and to at least `least` elements. Nulls stay nulls."""
    lengths = to_numpy_vector(pc.list_value_length(lists), np.int64)
    length = int(lengths.max(initial=least))
    elements = pa.concat_arrays([lists.flatten().cast(pa.float64(), safe=False), pa.array([fill], pa.float64())])
    positions = np.full((len(lists), length), len(elements) - 1)
    positions[np.arange(length) < lengths[:, None]] = np.arange(len(elements) - 1)
    offsets = np.arange(len(lists) + 1, dtype=np.int32) * length
    return pa.ListArray.from_arrays(offsets, elements.take(positions.ravel()), mask=pa.array(null_mask(lists)))
