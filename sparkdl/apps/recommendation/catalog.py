"""The catalog, which numbers the item ids that a recommender knows."""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.errors import DataError
from sparkdl.read.io.in_memory import to_arrow_table
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.source.frames import convert_frame
from sparkdl.read.source.opening import open_source
from sparkdl.tasks.groups import Frame

MAX_ITEMS = 2**24 - 1  # float32 inputs hold these numbers exactly


def choose_id_type(kind: pa.DataType, column: str) -> pa.DataType:
    """Return the type in which item ids are kept. Floats pass as integers, since pandas stores those with gaps so."""
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        return pa.string()
    if pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind):
        return pa.uint64() if pa.types.is_uint64(kind) else pa.int64()
    raise DataError(f"column {column!r} must hold strings or integers as item ids; got {kind}. Cast it to strings.")


def open_ids(ids: Any, column: str) -> Frame | None:
    """Return a frame's column, or a collection of ids, as a Spark DataFrame or an Arrow table with only that column."""
    if ids is None:
        return None
    ids = convert_frame(ids)
    if (source := open_source(ids)).spark is not None:
        source = source.match_columns([column])
        require_columns_exactly_once([column], source.column_names)
        return source.read_columns([column])
    if hasattr(ids, "columns"):
        table = to_arrow_table(ids, [column])
        require_columns_exactly_once([column], table.column_names)
        return pa.table({column: decode_arrow_encodings(table[column].combine_chunks())})
    listed = [ids] if isinstance(ids, str) or not isinstance(ids, Iterable) else list(ids)
    is_unsigned = any(isinstance(value, int) and value >= 2**63 for value in listed)
    try:
        values = pa.array(listed, pa.uint64() if is_unsigned else None)
    except (pa.ArrowException, OverflowError) as e:
        raise DataError(f"The ids for column {column!r} must be all strings or all 64-bit integers: {e}") from e
    return pa.table({column: values.cast(pa.string()) if pa.types.is_null(values.type) else values})


def check_ids_exact(ids: pa.Array, column: str) -> None:
    """Raise DataError if the ids are floats so large that neighboring integers have been rounded to the same one."""
    if not pa.types.is_floating(ids.type):
        return
    values = ids.to_numpy(zero_copy_only=False)
    bits = np.finfo(values.dtype).nmant + 1
    if (rounded := values[np.abs(values) >= 2.0**bits]).size:
        raise DataError(
            f"column {column!r} holds ids as floats, which are exact only below 2**{bits}; got {rounded[0]}. Read the "
            'ids as integers or strings. In pandas, integers with gaps need the dtype "Int64".'
        )


def cast_ids(ids: pa.Array, kind: pa.DataType, column: str) -> pa.Array:
    """Convert item ids to `kind` without loss. NaN becomes null."""
    check_ids_exact(ids, column)
    try:
        if pa.types.is_floating(ids.type):
            ids = pc.if_else(pc.is_nan(ids), None, ids).cast(pa.int64())
        return ids.cast(kind)
    except (pa.ArrowInvalid, pa.ArrowNotImplementedError) as e:
        raise DataError(
            f"column {column!r} must hold item ids of type {kind}; got {ids.type} ({e}). Use integers or strings, the "
            "same as in training."
        ) from e


@dataclass(frozen=True, eq=False)
class Catalog:
    """The item ids. Item number i has the id `ids[i - 1]`, and 0 is no item.

    Attributes:
        ids: Strings or 64-bit integers.
        counts: The number of users of each item in the training data.
    """

    ids: pa.Array
    counts: Array

    def __getstate__(self) -> dict[str, Any]:
        """Include the lookup, so that the workers of an executor map one copy instead of each sorting the ids."""
        return {name: getattr(self, name) for name in ("ids", "counts", "_sorted_positions")}

    @classmethod
    def from_counts(cls, counted: pa.Table, previous: Catalog | None) -> Catalog:
        """Number the items in the order of `counted`. Those of `previous` keep their numbers."""
        ids = counted["value"].combine_chunks()
        counts = counted["count"].to_numpy()
        if previous is not None:
            at = pc.index_in(previous.ids, ids).fill_null(len(ids)).to_numpy()
            new = np.setdiff1d(np.arange(len(ids)), at)
            ids = pa.concat_arrays([previous.ids, ids.take(new)])
            counts = np.append(counts, 0)[np.concatenate([at, new])]
        if len(ids) > MAX_ITEMS:
            raise DataError(f"A recommender takes at most {MAX_ITEMS:,} items; got {len(ids):,}. Drop the rarest.")
        return cls(ids, counts)

    @classmethod
    def from_arrays(cls, arrays: Mapping[str, Array]) -> Catalog:
        """Rebuild a catalog from the result of `to_arrays`."""
        if "item_ids" in arrays:
            return cls(pa.array(arrays["item_ids"]), arrays["item_counts"])
        buffers = [None, pa.py_buffer(arrays["item_offsets"]), pa.py_buffer(arrays["item_bytes"])]
        ids = pa.Array.from_buffers(pa.string(), len(arrays["item_counts"]), buffers)
        ids.validate(full=True)
        return cls(ids, arrays["item_counts"])

    def to_arrays(self) -> dict[str, Array]:
        """Return the catalog as numeric arrays, in which strings are UTF-8 bytes with offsets."""
        if not pa.types.is_string(self.ids.type):
            return {"item_ids": self.ids.to_numpy(), "item_counts": self.counts}
        _, offsets, text = self.ids.buffers()
        ends = np.frombuffer(offsets, np.int32, len(self.ids) + 1, 4 * self.ids.offset)
        item_bytes = np.frombuffer(text, np.uint8)[ends[0] : ends[-1]]
        return {"item_offsets": ends - ends[0], "item_bytes": item_bytes, "item_counts": self.counts}

    def compute_checksum(self) -> int:
        """Compute a checksum of the ids, their order and their counts."""
        return zlib.crc32(b"".join(array.tobytes() for array in self.to_arrays().values()))

    def find(self, ids: pa.Array) -> Array:
        """Return the item number of each id, or 0 if it is unknown."""
        order = self._sorted_positions
        if self._has_leading_spaces:
            ids = pc.binary_join_element_wise(" ", pc.utf8_ltrim(ids, " "), "")
        # A binary search for all ids at once. Arrow's own lookup would hash the whole catalog in every call.
        low = np.zeros(len(ids), np.intp)
        size = len(order)
        while size > 1:
            half = size // 2
            low += half * _to_mask(pc.less_equal(self.ids.take(order[low + half]), ids))
            size -= half
        if not size:
            return low
        return np.where(_to_mask(pc.equal(self.ids.take(order[low]), ids)), order[low].astype(np.int64) + 1, 0)

    @cached_property
    def _has_leading_spaces(self) -> bool:
        """Whether all item IDs start with a space, as when a CSV file has a space after each separator."""
        return pa.types.is_string(self.ids.type) and not pc.match_substring_regex(self.ids, "^ [^ ]").false_count

    @cached_property
    def _sorted_positions(self) -> Array:
        return np.asarray(pc.sort_indices(self.ids), np.int32)

    @cached_property
    def by_popularity(self) -> Array:
        """The item numbers, the most popular first."""
        return np.argsort(-self.counts, kind="stable") + 1

    @cached_property
    def log_shares(self) -> Array:
        """The logarithm of each item's smoothed share of the training data, in the order of `by_popularity`."""
        counts = self.counts[self.by_popularity - 1] + 1
        return np.asarray(np.log(counts / counts.sum()))

    @cached_property
    def popularity_ranks(self) -> Array:
        """The position in `by_popularity` of each item number. Number 0 comes last."""
        return np.append(len(self.ids), np.argsort(self.by_popularity))


def _to_mask(flags: pa.Array) -> Array:
    return np.asarray(flags.fill_null(False).to_numpy(zero_copy_only=False))
