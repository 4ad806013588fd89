"""Sums by integer key, in bounded memory, that merge to the same result in any order."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError, reraise_as

QUANTUM = 2.0**-12  # terms are rounded to multiples of this, which float64 adds exactly
NO_LIMIT = np.iinfo(np.int64).max

# From the highest bits down, a cell holds the index of a third value, a group, the indices of a first and a second
# value, and a fold. A third index above MAX_THIRD_INDEX makes the cell negative, and such cells are never stored.
INDEX_BITS = 18
FOLD_BITS = 4
FOLDS = 8  # a power of two, numbered from 1; a row in fold 0 reads all of them, and the cells of fold 0
GROUP_BITS = 6
MAX_GROUPS = 1 << GROUP_BITS
MAX_INDEX = (1 << INDEX_BITS) - 1
MAX_THIRD_INDEX = MAX_INDEX >> 1
FOLD_MASK = (1 << FOLD_BITS) - 1
SECOND_SHIFT = FOLD_BITS
FIRST_SHIFT = SECOND_SHIFT + INDEX_BITS
GROUP_SHIFT = FIRST_SHIFT + INDEX_BITS
THIRD_SHIFT = GROUP_SHIFT + GROUP_BITS
KEY_SHIFTS = (FIRST_SHIFT, SECOND_SHIFT, THIRD_SHIFT)


class CellSums(NamedTuple):
    """Sums for target statistics: for each of M cells, the total weight and the C weighted targets of its rows.

    A cell is an integer key that packs a group of columns, the indices of their values, and a cross-validation fold.

    Indices count from the most frequent value, and a cell's rank is the product of its indices. If a group has too many
    cells, those of the highest ranks are dropped. Ranks depend on no count, so a cell that remains has all of its rows.

    Attributes:
        cells: The cells (M,), ascending.
        sums: Their sums (M, 1 + C).
        limit: The rank from which cells are dropped, for all groups or for each of MAX_GROUPS.
        budget: The most cells of one group. It is not saved.
        rows: The number of rows (M,) in each cell. It is not saved, and None stands for the weights.
    """

    cells: Array
    sums: Array
    limit: int | tuple[int, ...] = NO_LIMIT
    budget: int = NO_LIMIT
    rows: Array | None = None

    @classmethod
    def create_empty(cls, targets: int, budget: int = NO_LIMIT) -> CellSums:
        """Create sums without any cell."""
        return cls(np.empty(0, np.int64), np.empty((0, 1 + targets)), budget=budget)

    @property
    def groups(self) -> Array:
        """The group (M,) of each cell."""
        return np.asarray((self.cells >> GROUP_SHIFT) & (MAX_GROUPS - 1))

    @property
    def row_counts(self) -> Array:
        """The number of rows (M,) in each cell."""
        return self.sums[:, 0] if self.rows is None else self.rows

    @property
    def limits(self) -> Array:
        """The rank (MAX_GROUPS,) from which each group's cells are dropped."""
        return np.full(MAX_GROUPS, self.limit, np.int64)

    def add(self, *others: CellSums) -> CellSums:
        """Add the sums of `others` by cell. Their cells may repeat, in any order."""
        every = self._concatenate(*others)
        has_few_runs = np.count_nonzero(every.cells[1:] < every.cells[:-1]) <= MAX_GROUPS
        order = np.argsort(every.cells, kind="stable" if has_few_runs else "quicksort")  # the former merges runs
        cells = every.cells.take(order)
        starts = find_runs(cells)
        sums = np.add.reduceat(every.sums.take(order, axis=0), starts, dtype=np.float64)
        rows = np.add.reduceat(every.row_counts.take(order), starts)
        return every._replace(cells=cells.take(starts), sums=sums, rows=rows)._prune()

    def unite(self, other: CellSums) -> CellSums:
        """Merge two sums that may share rows. A value keeps the side with more weight, or `other` on a tie."""
        values = np.concatenate([other.cells, self.cells]) >> FOLD_BITS
        is_own = np.arange(len(values)) >= len(other.cells)
        weights = np.concatenate([other.sums[:, 0], self.sums[:, 0]]).astype(np.float32)
        _, which = np.unique(values, return_inverse=True)
        own, others = (np.bincount(which, weights * mask).astype(np.float32) for mask in (is_own, ~is_own))
        is_kept = (own > others)[which] == is_own
        return other.select(is_kept[~is_own]).add(self.select(is_kept[is_own]))

    def drop_rare(self, min_rows: int) -> CellSums:
        """Drop the values that have fewer than `min_rows` rows in all folds together."""
        return self.select(self._sum_over_folds(self.row_counts) >= min_rows)

    def pool_folds(self, min_rows: int) -> CellSums:
        """Merge each value's cells with fewer than `min_rows` rows into fold 0, so that no cell reveals single rows.

        If the merged cell still has too few rows, all of the value's cells are merged.
        """
        is_pooled = (self.row_counts < min_rows) | (self.cells & FOLD_MASK == 0)
        pooled = self._sum_over_folds(self.row_counts * is_pooled)
        is_pooled |= (pooled > 0) & (pooled < min_rows)
        return self._replace(cells=np.where(is_pooled, self.cells & ~FOLD_MASK, self.cells)).add()

    def unpool(self, other: CellSums, min_rows: int) -> CellSums:
        """Undo `pool_folds` for the cells that `other` has: move their sums out of fold 0. No value's total changes."""
        is_pooled = np.isin(other.cells & ~FOLD_MASK, self.cells) & ~np.isin(other.cells, self.cells)
        moved = other.select(is_pooled & (other.row_counts < min_rows))
        return self.add(moved, CellSums(moved.cells & ~FOLD_MASK, -moved.sums, rows=-moved.row_counts))

    def _sum_over_folds(self, terms: Array) -> Array:
        """Sum the per-cell `terms` (M,) over the folds of each value, and return that total for each cell."""
        starts = find_runs(self.cells >> FOLD_BITS)
        return np.repeat(np.add.reduceat(terms, starts), np.diff(starts, append=len(terms)))

    def select(self, chosen: Array) -> CellSums:
        """Return the cells that a mask (M,) or ascending positions select."""
        return self._replace(cells=self.cells[chosen], sums=self.sums[chosen], rows=self.row_counts[chosen])

    def select_groups(self, is_kept: Array) -> CellSums:
        """Return the groups that a mask (G,) selects, numbered from 0 again."""
        kept = self.select(is_kept[self.groups])
        skipped = np.cumsum(~is_kept)[kept.groups]
        limits = np.full(MAX_GROUPS, NO_LIMIT)
        limits[: is_kept.sum()] = self.limits[np.flatnonzero(is_kept)]
        return kept._replace(cells=kept.cells - (skipped << GROUP_SHIFT))._drop_from(limits)

    def _concatenate(self, *others: CellSums) -> CellSums:
        parts = (self, *others)
        cells = np.concatenate([part.cells for part in parts])
        sums = np.concatenate([part.sums for part in parts])
        rows = np.concatenate([part.row_counts for part in parts])
        every = CellSums(cells, sums, budget=min(part.budget for part in parts), rows=rows)
        return every._drop_from(np.min([part.limits for part in parts], axis=0))

    def _prune(self) -> CellSums:
        if len(self.cells) <= self.budget:
            return self
        groups = self.groups
        limits = self.limits
        crowded = np.flatnonzero(np.bincount(groups) > self.budget)
        for group in crowded:
            limits[group] = np.partition(_compute_ranks(self.cells[groups == group]), self.budget)[self.budget]
        return self._drop_from(limits) if len(crowded) else self

    def _drop_from(self, limits: Array) -> CellSums:
        if (limits == NO_LIMIT).all():
            return self._replace(limit=NO_LIMIT)
        return self._replace(limit=tuple(limits.tolist())).select(_compute_ranks(self.cells) < limits[self.groups])

    def to_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict, with the arrays compressed and in Base64."""
        data = np.diff(self.cells, prepend=0).astype("<i8").tobytes() + self.sums.astype("<f4").tobytes()
        limit = self.limit if isinstance(self.limit, int) else list(self.limit)
        return {"cells": len(self.cells), "data": base64.b64encode(zlib.compress(data, 1)).decode(), "limit": limit}

    @classmethod
    def from_json(cls, data: Mapping[str, Any], targets: int) -> CellSums:
        """Rebuild the sums from the output of `to_json`. Raise ValueError if it is corrupt."""
        count = int(data["cells"])
        size = max(0, count * measure_cell(targets))
        with reraise_as(InvalidValueError, "the saved target statistics are corrupt", zlib.error):
            raw = zlib.decompressobj().decompress(base64.b64decode(data["data"]), size + 1)
        if len(raw) != size:
            raise InvalidValueError(f"the saved target statistics are corrupt: their data is not that of {count} cells")
        sums = np.frombuffer(raw, "<f4", offset=8 * count).reshape(count, 1 + targets)
        limit = tuple(map(int, data["limit"])) if isinstance(data["limit"], list) else int(data["limit"])
        return cls(np.frombuffer(raw, "<i8", count).cumsum(), sums, limit)


def measure_cell(targets: int) -> int:
    """Return the bytes of one cell and its sums in a model."""
    return 8 + 4 * (1 + targets)


def find_runs(values: Array) -> Array:
    """Return the position of each first occurrence in sorted values (N,)."""
    is_first = np.ones(len(values), bool)
    is_first[1:] = values[1:] != values[:-1]
    return np.flatnonzero(is_first)


def _compute_ranks(cells: Array) -> Array:
    """Rank single values by their index, and combinations after them, as the stored limits assume."""
    first, second, third = ((cells >> shift) & MAX_INDEX for shift in KEY_SHIFTS)
    return np.where(second == 0, first, MAX_INDEX + first * second * np.maximum(third, 1))
