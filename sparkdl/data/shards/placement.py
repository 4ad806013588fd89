"""Which worker reads which part of the rows."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.shards.hashing import owner
from sparkdl.errors import InvalidValueError

__all__ = ["Placement"]


@dataclass(frozen=True)
class Placement:
    """`parts[rank]` is the part of the rows that a rank reads, from 0, or None for one that reads none.

    Every part has one reader. The rows of a part depend on the number of parts alone, not on who reads them; and on
    `ranges`, if given: the rows are cut by hash into so many ranges, of which each lies whole in one part.
    """

    parts: tuple[int | None, ...]
    ranges: int | None = None

    def __post_init__(self) -> None:
        found = sorted(part for part in self.parts if part is not None)
        if not found or found != list(range(len(found))):
            raise InvalidValueError(f"Each part, from 0 on, needs one rank that reads it; got {self.parts}.")

    @classmethod
    def of(cls, ranks: int, idle: int = 0, ranges: int | None = None) -> Placement:
        """One part for every rank but the first `idle`. Errors: ValueError where none is left to read."""
        return cls((*[None] * idle, *range(ranks - idle)), ranges)

    @cached_property
    def readers(self) -> Array:
        """The rank that reads each part (P,) int64."""
        found = [(part, rank) for rank, part in enumerate(self.parts) if part is not None]
        return np.array([rank for _, rank in sorted(found)], np.int64)

    def ranks_of(self, h: Array) -> Array:
        """The rank (N,) int64 that reads each row, by its hash h (N,) uint64."""
        return self._by_range[owner(h, len(self._by_range))]

    def ranges_of(self, rank: int) -> list[int]:
        """The numbers of the ranges that a rank reads."""
        found: list[int] = np.flatnonzero(self._by_range == rank).tolist()
        return found

    @property
    def largest_share(self) -> float:
        """The share of all ranges that lies in the largest part."""
        return float(np.bincount(self._by_range).max() / len(self._by_range))

    @cached_property
    def _by_range(self) -> Array:
        """The rank that reads each range."""
        parts = len(self.readers)
        ranges = self.ranges or parts
        return self.readers[np.arange(ranges) * parts // ranges]
