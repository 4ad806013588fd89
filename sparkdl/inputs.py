"""The layout of samples that consist of several named inputs.

Tabular features reach a network as one float64 array (N, width), in which each input has its own columns. Category
indices are stored there too, since float64 is exact up to 2**53.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

__all__ = ["Input", "Inputs"]


@dataclass(frozen=True)
class Input:
    """One named input of a network, such as an encoded tabular column.

    Args:
        name: Name of the input.
        shape: Shape of the input within one sample.
        size: Number of category indices, where 0 is missing or padding and 1 is unseen. Numeric inputs have size 0.
        bins: Number of bins of a binned numeric input [position, value]. See `sparkdl.data.Number`.
        dim: Embedding dimension. 0 lets the network choose.
    """

    name: str
    shape: tuple[int, ...] = ()
    size: int = 0
    bins: int = 0
    dim: int = 0

    def __post_init__(self) -> None:
        object.__setattr__(self, "shape", tuple(self.shape))

    @property
    def width(self) -> int:
        """Number of array columns that this input occupies."""
        return math.prod(self.shape)


class Inputs(tuple[int, ...]):
    """A sample shape `(width,)` that also records the named inputs within it.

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

    def slices(self) -> Iterator[tuple[Input, slice]]:
        """Yield each input with the slice of array columns that it occupies."""
        start = 0
        for part in self.parts:
            yield part, slice(start, start + part.width)
            start += part.width

    def to_json(self) -> list[dict[str, Any]]:
        """Return the inputs as a JSON-serializable list."""
        return [{k: list(v) if isinstance(v, tuple) else v for k, v in asdict(part).items()} for part in self.parts]

    @classmethod
    def from_json(cls, data: Iterable[Mapping[str, Any]]) -> Inputs:
        """Rebuild the inputs from the output of `to_json`."""
        return cls(Input(**{**part, "shape": tuple(part["shape"])}) for part in data)
