"""The column kind of wide vectors that are mostly zeros."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Literal, Self, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base import limits
from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.inputs import Input, SparseVectorBatch
from sparkdl._base.typing import Array
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import ColumnStats, Feature, Markers, TableColumn
from sparkdl.columns.text.values import Payloads, VariableLengthKind
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import InvalidValueError
from sparkdl.read.io.arrow import is_list, is_ml_vector_type, is_number
from sparkdl.read.io.normalize import null_mask, to_numpy_vector

VECTOR_SCALE = 0.25  # gives 50 word counts about the norm of a text's n-grams


@dataclass(frozen=True)
class SparseVector(VariableLengthKind):
    """A wide vector that is mostly zeros, such as the output of HashingTF. Only nonzero entries cost memory and time.

    Args:
        size: Length of the vectors.
        dim: Embedding dimension. 0 lets the network choose.
        numbers: Indices of the entries that are quantities, such as a year or a price. Each is encoded like a numeric
            column, and may be NaN. They are detected for a column without a declared kind.
        scale: "log" compresses the other entries logarithmically, which suits counts. "none" keeps them.
    """

    size: int = field(metadata=COUNT)
    dim: int = field(default=0, metadata=NATURAL)
    numbers: tuple[int, ...] = field(default=(), kw_only=True)
    scale: Literal["log", "none"] = field(default="log", kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        limits.check_limit("size", self.size, limits.MAX_HASH_BUCKETS)
        numbers: object = self.numbers
        if not isinstance(numbers, list | tuple) or not all(type(i) is int and 0 <= i < self.size for i in numbers):
            raise InvalidValueError(
                f"SparseVector(numbers={numbers!r}): numbers must be a list of indices from 0 to {self.size - 1}."
            )
        object.__setattr__(self, "numbers", tuple(sorted(set(numbers))))

    def inherit(self, trained: Self) -> Self:
        return replace(self, numbers=self.numbers or trained.numbers)

    def infer_source(self, name: str, arrow_type: pa.DataType) -> base.ColumnSource:
        if is_ml_vector_type(arrow_type) or (is_list(arrow_type) and is_number(arrow_type.value_type)):
            return "number"
        raise base.build_type_error(name, arrow_type, "vectors")

    def _serialize(self, name: str, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Payloads:
        """Serialize the indices and values of the nonzero elements of each Spark ML vector or array."""
        size = self.size
        lengths, rows, indices, elements = unpack_vectors(values)
        wrong = ~null_mask(values) & (lengths != size)
        with np.errstate(over="ignore"):
            weights = elements.astype(np.float32)
        is_apart = np.isin(indices, self.numbers)
        is_invalid = np.isinf(weights) | (np.isnan(weights) & ~is_apart)
        problems.add(name, "wrong vector size", np.flatnonzero(wrong), f"{lengths[wrong.argmax()]}, expected {size}")
        outside = ((indices < 0) | (indices >= size)) & ~wrong[rows]
        problems.add(name, "index outside the vector", np.unique(rows[outside]), f"size {size}")
        problems.add(name, "NaN or infinite", np.unique(rows[is_invalid]), "an entry is not finite")
        kept = weights != 0
        offsets = np.searchsorted(rows[kept], np.arange(len(values) + 1))
        cells = SparseVectorBatch(offsets, indices[kept], weights[kept]).serialize_vectors().tolist()
        return Payloads(cells, cells)

    def _read_numbers(self, values: pa.Array) -> Array:
        """Return the entries `numbers` of N vectors, (N, len(numbers)). Those of a null vector are missing."""
        x = np.zeros((len(values), len(self.numbers)))
        if values.null_count < len(values):
            _, rows, indices, elements = unpack_vectors(values)
            kept = np.isin(indices, self.numbers)
            x[rows[kept], np.searchsorted(self.numbers, indices[kept])] = elements[kept]
        x[null_mask(values)] = np.nan
        return x

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return SparseVectorFeatureEncoder(column)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return SparseVectorFeatureEncoder(column)


@dataclass(frozen=True, eq=False)
class SparseVectorFeatureEncoder(Feature):
    """Encodes a sparse vector for EmbeddingBag, without the entries that its companions read as numbers.

    The scale "log" makes each value v proportional to sign(v) log(1 + abs(v)).
    """

    @property
    def input_spec(self) -> Input:
        kind = cast(SparseVector, self.column.kind)
        return Input(self.column.name, (1,), kind.size, dim=kind.dim, sparse=True)

    def encode(self, stored: Array) -> Array:
        kind = cast(SparseVector, self.column.kind)
        offsets, indices, weights = SparseVectorBatch.deserialize_vectors(stored)
        if kind.numbers:
            kept = np.flatnonzero(~np.isin(indices, kind.numbers))
            offsets = np.searchsorted(kept, offsets)
            indices = indices[kept]
            weights = weights[kept]
        if kind.scale == "log":
            weights = VECTOR_SCALE * np.copysign(np.log1p(np.abs(weights)), weights)
        return SparseVectorBatch(offsets, indices, weights).serialize_vectors()[:, None]

    def describe(self) -> str:
        return f"sparse vector of size {self.input_spec.size:,}"


def has_vector_numbers(kinds: Mapping[str, base.Kind]) -> bool:
    """Return whether any of the columns is a sparse vector with entries that are read as numbers."""
    return any(isinstance(kind, SparseVector) and kind.numbers for kind in kinds.values())


def unpack_vectors(values: pa.Array) -> tuple[Array, Array, Array, Array]:
    """Return the lengths (N,) of Spark ML vectors or arrays, and each stored entry's row, index and value (M,)."""
    is_struct = pa.types.is_struct(values.type)
    elements = values.flatten()[3] if is_struct else values
    counts = to_numpy_vector(pc.list_value_length(elements), np.int64)
    rows = np.repeat(np.arange(len(values)), counts)
    lengths = counts
    indices = np.arange(len(rows)) - (counts.cumsum() - counts)[rows]
    if is_struct:
        types, sizes, positions, _ = values.flatten()
        has_positions = to_numpy_vector(pc.list_value_length(positions), np.int64) == counts
        sparse = (to_numpy_vector(types, np.int8) == 0) & has_positions
        lengths = np.where(sparse, to_numpy_vector(sizes, np.int64), counts)
        indices[sparse[rows]] = to_numpy_vector(positions.filter(pa.array(sparse)).flatten(), np.int64)
    return lengths, rows, indices, to_numpy_vector(elements.flatten(), np.float64)
