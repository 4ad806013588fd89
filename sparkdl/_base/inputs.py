"""How several named network inputs, such as table columns, are stored side by side in one array.

Tabular features reach a network as one float64 array (N, width), in which each input has its own columns. Category
indices are stored there too, since float64 is exact up to 2**53.

A sparse input, such as the n-grams of a text, varies in length. It takes one column, whose cells each hold a whole
sparse vector (see `SparseVectorBatch`). The array then has dtype object, and can be sliced and shuffled like any other.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError

BAG_ENTRY = np.dtype([("index", "<u4"), ("weight", "<f4")])
LABEL_PADDING = -100  # fills up lists of labels; PyTorch's losses ignore it


def concatenate_padded(chunks: Sequence[Array], fill: float = 0.0) -> Array:
    """Concatenate batches (N, ...). If their axis 1 varies in length, fill the shorter ones up to the longest."""
    if len({chunk.shape[1:] for chunk in chunks}) == 1:
        return np.concatenate(chunks)
    length = max(chunk.shape[1] for chunk in chunks)
    result = np.full((sum(map(len, chunks)), length, *chunks[0].shape[2:]), fill, chunks[0].dtype)
    start = 0
    for chunk in chunks:
        result[start : start + len(chunk), : chunk.shape[1]] = chunk
        start += len(chunk)
    return result


def split_histories(events: Array, lengths: Array) -> list[bytes]:
    """Serialize float32 events (M, K) to one byte string per history. `lengths` (N,) sum to M."""
    return [events[start:stop].tobytes() for start, stop in pairwise([0, *lengths.cumsum().tolist()])]


def join_histories(cells: Array, width: int) -> tuple[Array, Array]:
    """Return the events (M, width) and the lengths (N,) of serialized histories (N,).

    In a column of plain numbers, as the planner uses, each number becomes one event that repeats it.
    """
    if not cells.dtype.hasobject:
        return cells[:, None].repeat(width, axis=1), np.ones(len(cells), np.int64)
    histories = cells.tolist()
    events = np.frombuffer(b"".join(histories), np.float32).reshape(-1, width)
    return events, np.fromiter(map(len, histories), np.int64, len(cells)) // (events.itemsize * width)


@dataclass(frozen=True)
class Input:
    """One named input of a network, such as an encoded tabular column.

    Args:
        name: Name of the input.
        shape: Shape of the input within one sample.
        size: Number of category indices, where 0 is missing or padding and 1 is unseen. Numeric inputs have size 0.
        bins: Number of bins of a binned numeric input [position, value]. See `sparkdl.data.Number`.
        dim: Embedding dimension. 0 lets the network choose.
        sparse: Whether each sample is a sparse vector of length `size`, which `EmbeddingBag` reads.
    """

    name: str
    shape: tuple[int, ...] = ()
    size: int = 0
    bins: int = 0
    dim: int = 0
    sparse: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", tuple(self.shape))

    @property
    def width(self) -> int:
        """Number of columns that this input occupies in a batch's feature matrix."""
        return math.prod(self.shape)


class Inputs(tuple[int, ...]):
    """A shape tuple `(width,)` that also records which columns of a sample belong to which named network input.

    Args:
        parts: The inputs, in column order.
    """

    parts: tuple[Input, ...]

    def __new__(cls, parts: Iterable[Input]) -> Inputs:
        parts = tuple(parts)
        new = super().__new__(cls, (sum(part.width for part in parts),))
        new.parts = parts
        return new

    def __reduce__(self) -> tuple[Any, ...]:
        return Inputs, (self.parts,)

    def __eq__(self, other: object) -> bool:
        return tuple(self) == other and (not isinstance(other, Inputs) or self.parts == other.parts)

    def __hash__(self) -> int:
        return hash(tuple(self))

    def iter_column_slices(self) -> Iterator[tuple[Input, slice]]:
        """Yield each named network input with the slice of feature matrix columns that it occupies."""
        start = 0
        for part in self.parts:
            yield part, slice(start, start + part.width)
            start += part.width

    def to_json(self) -> list[dict[str, Any]]:
        """Return the names, shapes and other settings of the network's inputs as a JSON-serializable list."""
        parts = [asdict(part) | {"shape": list(part.shape)} for part in self.parts]
        return [{key: value for key, value in part.items() if key != "sparse" or value} for part in parts]

    @classmethod
    def from_json(cls, data: Iterable[Mapping[str, Any]]) -> Inputs:
        """Restore the description of a network's named inputs from the output of `to_json`."""
        return cls(Input(**{**part, "shape": tuple(part["shape"])}) for part in data)


class SparseVectorBatch(NamedTuple):
    """N sparse vectors with M nonzero entries in total, in compressed sparse row (CSR) form.

    Attributes:
        offsets: Start (N + 1,) of each vector in the other two arrays, followed by M.
        indices: Index (M,) of each entry.
        weights: Value (M,) of each entry.
    """

    offsets: Array
    indices: Array
    weights: Array

    @staticmethod
    def is_sparse_column(column: Array) -> bool:
        """Return whether a column (N,) of a sample array holds sparse vectors rather than numbers."""
        return len(column) > 0 and isinstance(column[0], bytes)

    @classmethod
    def deserialize_vectors(cls, column: Array) -> SparseVectorBatch:
        """Unpack a column (N,) of byte strings, as written by `serialize_vectors`, into sparse vectors.

        In a column of plain integers, each integer becomes a one-hot vector.
        """
        if not cls.is_sparse_column(column):
            return cls(np.arange(len(column) + 1), column.astype(np.intp), np.ones(len(column), np.float32))
        entries = np.frombuffer(b"".join(column.tolist()), BAG_ENTRY)
        offsets = np.cumsum([0, *map(len, column)]) // BAG_ENTRY.itemsize
        return cls(offsets, entries["index"].astype(np.intp), entries["weight"])

    def serialize_vectors(self) -> Array:
        """Serialize each sparse vector to one byte string, and return an object array (N,) of the byte strings.

        The result fits in a single column of a batch's feature matrix.
        """
        entries = np.empty(len(self.indices), BAG_ENTRY)
        entries["index"], entries["weight"] = self.indices, self.weights
        data, bounds = entries.tobytes(), (self.offsets * BAG_ENTRY.itemsize).tolist()
        return np.array([data[start:stop] for start, stop in pairwise(bounds)], object)

    def check_indices(self, size: int) -> None:
        """Raise ValueError unless all indices are valid for an embedding table with `size` rows."""
        for index in (self.indices.min(initial=0), self.indices.max(initial=0)):
            if not 0 <= index < size:
                raise InvalidValueError(
                    f"Embedding indices must be in 0..{size - 1}; got {index}. Increase the embedding size."
                )
