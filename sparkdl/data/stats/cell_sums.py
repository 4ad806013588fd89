"""Sums by integer key, in bounded memory, that merge to the same result in any order."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError

MAX_VALUES = 1 << 21  # of all cells together
QUANTUM = 2.0**-12  # terms are rounded to multiples of this, which float64 adds exactly
NO_LIMIT = np.iinfo(np.int64).max

# From the highest bits down, a cell holds a group, the indices of a first and a second value, and a fold.
INDEX_BITS = 18
FOLD_BITS = 4
MAX_INDEX = (1 << INDEX_BITS) - 1
FOLD_MASK = (1 << FOLD_BITS) - 1
SECOND_SHIFT = FOLD_BITS
FIRST_SHIFT = SECOND_SHIFT + INDEX_BITS
GROUP_SHIFT = FIRST_SHIFT + INDEX_BITS


class CellSums(NamedTuple):
    """For each of M cells, the sum of its rows' weights and of their C weighted targets.

    Indices count from the most frequent value. Single values are ranked by their index, and pairs after them by the
    product of their indices. If the cells are too many, those of the highest ranks are dropped. Ranks depend on no
    count, so a cell that remains has all of its rows.

    Attributes:
        cells: The cells (M,), ascending.
        sums: Their sums (M, 1 + C).
        limit: The rank from which cells are dropped.
    """

    cells: Array
    sums: Array
    limit: int = NO_LIMIT

    @classmethod
    def create_empty(cls, targets: int) -> CellSums:
        """Create sums without any cell."""
        return cls(np.empty(0, np.int64), np.empty((0, 1 + targets)))

    def add(self, other: CellSums) -> CellSums:
        """Add the sums of `other` by cell. Its cells may repeat, in any order."""
        cells, sums, limit = self._concatenate(other)
        order = np.argsort(cells, kind="stable")
        starts = find_runs(cells[order])
        return CellSums(cells[order[starts]], np.add.reduceat(sums[order], starts, dtype=np.float64), limit)._prune()

    def unite(self, other: CellSums) -> CellSums:
        """Return each cell's sums from the side with more weight, or else from `other`. No row counts twice."""
        cells, sums, limit = other._concatenate(self)
        order = np.lexsort((-sums[:, 0].astype(np.float32), cells))
        chosen = order[find_runs(cells[order])]
        return CellSums(cells[chosen], sums[chosen], limit)._prune()

    def select(self, is_kept: Array) -> CellSums:
        """Return the cells that a mask (M,) selects."""
        return CellSums(self.cells[is_kept], self.sums[is_kept], self.limit)

    def _concatenate(self, other: CellSums) -> CellSums:
        limit = min(self.limit, other.limit)
        both = CellSums(np.concatenate([self.cells, other.cells]), np.concatenate([self.sums, other.sums]), limit)
        return both if limit == NO_LIMIT else both.select(_compute_ranks(both.cells) < limit)

    def _prune(self) -> CellSums:
        if self.sums.size <= MAX_VALUES:
            return self
        most = MAX_VALUES // self.sums.shape[1]
        ranks = _compute_ranks(self.cells)
        limit = int(np.partition(ranks, most)[most])
        return self._replace(limit=limit).select(ranks < limit)

    def to_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, with the arrays compressed and in Base64."""
        data = np.diff(self.cells, prepend=0).astype("<i8").tobytes() + self.sums.astype("<f4").tobytes()
        return {
            "cells": len(self.cells),
            "data": base64.b64encode(zlib.compress(data, 1)).decode(),
            "limit": self.limit,
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any], targets: int) -> CellSums:
        """Rebuild the sums from the output of `to_json`. Raise ValueError if it is corrupt."""
        count = int(data["cells"])
        try:
            raw = zlib.decompressobj().decompress(base64.b64decode(data["data"]), 8 * MAX_VALUES)
        except zlib.error as e:
            raise InvalidValueError(f"the saved target statistics are corrupt: {e}") from e
        sums = np.frombuffer(raw, "<f4", offset=8 * count).reshape(count, 1 + targets)
        return cls(np.frombuffer(raw, "<i8", count).cumsum(), sums, int(data["limit"]))


def find_runs(values: Array) -> Array:
    """Return the position of each first occurrence in sorted, non-negative values (N,)."""
    return np.flatnonzero(np.diff(values, prepend=-1))


def _compute_ranks(cells: Array) -> Array:
    first = (cells >> FIRST_SHIFT) & MAX_INDEX
    second = (cells >> SECOND_SHIFT) & MAX_INDEX
    return np.where(second == 0, first, MAX_INDEX + first * second)
