"""Target statistics: the mean label and the number of rows of each category, and of each pair of categories.

Each row belongs to a fold, by a hash of its features, so duplicates share one whatever their labels. The sums are kept
by fold. A row of a fit reads those of the other folds, and a row that is scored reads them all.

The statistics are the last network input. It starts with the row's fold and its keys, the indices of its categories,
scaled down so far that no network notices them. Code that has only encoded rows can thus compute the statistics again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.stats import cell_sums
from sparkdl.data.stats.cell_sums import FOLD_BITS, FOLD_MASK, QUANTUM, CellSums, find_runs
from sparkdl.data.tabular.vocabulary import FIRST, UNSEEN, Vocabulary
from sparkdl.inputs import Input

INPUT_NAME = "target:statistics"
FOLDS = 8  # numbered from 1; a row in fold 0 reads all of them
KEY_SCALE = 2.0**-40
SMOOTHING = 4.0  # rows with the prior that join each mean
COUNT_SCALE = 0.5
MAX_WEIGHT = 1e6  # in typical weights
CHUNK_CELLS = 1 << 20  # that are sorted at once

Batch = tuple[Array, Array, Array | None]


class Targets(NamedTuple):
    """How labels become the C targets that are summed.

    Attributes:
        classes: The classes whose shares are the targets. Empty for regression.
        bounds: The range to which a numeric label is clipped.
        scales: Standard deviation of each target.
        unit: The sample weight that counts as one row.
    """

    classes: tuple[int, ...]
    bounds: tuple[float, ...]
    scales: tuple[float, ...]
    unit: float

    def encode(self, y: Array) -> Array:
        """Return the targets (N, C) of N labels."""
        y = y.reshape(-1, 1)
        targets = y == self.classes if self.classes else y.clip(self.bounds[0], self.bounds[1]) - self.bounds[0]
        return np.asarray(targets / self.scales)

    def weigh(self, targets: Array, w: Array | None) -> Array:
        """Return each row's weight and weighted targets, (N, 1 + C), rounded for exact sums."""
        weights = np.ones((len(targets), 1)) if w is None else np.minimum(w[:, None] / self.unit, MAX_WEIGHT)
        return np.asarray(np.round(np.hstack([weights, weights * targets]) / QUANTUM) * QUANTUM)


@dataclass(frozen=True, eq=False)
class TargetStatistics:
    """The label sums of G groups of J columns, and their conversion to network inputs.

    Attributes:
        vocabularies: The values that have a key, by column name. They include those too rare for an embedding.
        groups: For each group, the positions of its two columns, counted from 1. A single column is paired with 0.
        targets: The encoding of the labels.
        totals: The sums by group, keys and fold.
    """

    vocabularies: Mapping[str, Vocabulary]
    groups: tuple[tuple[int, int], ...]
    targets: Targets
    totals: CellSums

    @property
    def input_spec(self) -> Input:
        """The network input: the fold, J keys, and for each group a count and C means."""
        return Input(INPUT_NAME, (self._key_width + len(self.groups) * self.totals.sums.shape[1],))

    @property
    def key_positions(self) -> dict[str, int]:
        """Where each column's key is in an encoded row, counted from the end."""
        return {name: i - self.input_spec.width for i, name in enumerate(self.vocabularies, 1)}

    def append(self, x: Array, keys: Array, row_hashes: Array | None = None) -> Array:
        """Return encoded rows x (N, D) followed by the statistics of their keys (N, J).

        With the hashes (N,) of their features, the rows read only the other folds.
        """
        rows = np.zeros((len(x), x.shape[1] + self.input_spec.width))
        rows[:, : x.shape[1]] = x
        own = rows[:, x.shape[1] :]
        own[:, 0] = 0 if row_hashes is None else (1 + row_hashes % np.uint64(FOLDS)) * KEY_SCALE
        own[:, 1 : self._key_width] = keys * KEY_SCALE
        self.refresh(rows)
        return rows

    def refresh(self, x: Array) -> None:
        """Compute the statistics of encoded rows x (N, width) from their keys, in place."""
        cells, values, fallback = self._table
        wanted = self._find_cells(x)[0]
        at = np.searchsorted(cells, wanted, side="right") - 1
        difference = cells[at] ^ wanted
        at = np.where(difference == 0, at, np.where(difference <= FOLD_MASK, fallback[at], 0))
        width = self.input_spec.width - self._key_width
        x[:, -width:] = values[at.T].reshape(len(x), width)

    def find_unseen(self, x: Array, name: str) -> Array:
        """Return a mask (N,) of the encoded rows x (N, width) whose value in one column has no key."""
        return np.asarray(np.rint(x[:, self.key_positions[name]] / KEY_SCALE) == UNSEEN)

    def hide(self, x: Array, name: str, rows: Array) -> None:
        """Give some rows of x (N, width) the statistics of an unseen value in one column, in place."""
        x[rows[:, None], self._positions_by_column[name]] = 0

    def count(self, batches: Iterable[Batch], baseline: Callable[[Array], Array] | None = None) -> CellSums:
        """Sum the targets of encoded rows that have a fold, minus what `baseline` predicts from the rows."""
        totals = CellSums.create_empty(len(self.targets.scales))
        step = max(1, CHUNK_CELLS // len(self.groups))
        for x, y, w in batches:
            terms = self.targets.weigh(self.targets.encode(y) - (0 if baseline is None else baseline(x)), w)
            for start in range(0, len(x), step):
                cells, is_known = self._find_cells(x[start : start + step])
                is_counted = is_known & (terms[start : start + step, 0] > 0)
                totals = totals.add(CellSums(cells[is_counted], terms[start + is_counted.nonzero()[1]]))
        return totals

    def with_totals(self, totals: CellSums) -> TargetStatistics:
        """Return these statistics with other sums, rounded as in a saved model."""
        return replace(self, totals=totals._replace(sums=totals.sums.astype(np.float32)))

    def measure_gains(self) -> Array:
        """Return for each group the share of the targets' variance that the means of the other folds explain."""
        cells, values, _ = self._table
        means = values[cells & FOLD_MASK != 0, 1:]
        weights, sums = np.hsplit(self.totals.sums, [1])
        gains = (means * (2 * (sums - weights * self._prior) - weights * means)).mean(axis=1)
        groups = self.totals.cells >> cell_sums.GROUP_SHIFT
        totals = np.bincount(groups, weights[:, 0], len(self.groups))
        return np.asarray(np.bincount(groups, gains, len(self.groups)) / np.maximum(totals, QUANTUM))

    def list_totals(self) -> tuple[Array, Array]:
        """Return the ascending cells (M,) that a scored row can find, and their inputs (M, 1 + C). Cell 0 is unseen."""
        cells, values, _ = self._table
        is_total = cells & FOLD_MASK == 0
        return cells[is_total], values[is_total]

    def _find_cells(self, x: Array) -> tuple[Array, Array]:
        """Return the cells (G, N) of encoded rows, and whether all of a cell's values are known."""
        keys = np.rint(x[:, -self.input_spec.width :][:, : self._key_width].T / KEY_SCALE).astype(np.int64)
        folds = keys[0].copy()
        is_known = keys >= FIRST
        keys[0] = 0
        is_known[0] = True
        first, second = np.array(self.groups).T
        groups = np.arange(len(self.groups))[:, None] << cell_sums.GROUP_SHIFT
        cells = groups | keys[first] << cell_sums.FIRST_SHIFT | keys[second] << cell_sums.SECOND_SHIFT | folds
        return cells, is_known[first] & is_known[second]

    @property
    def _key_width(self) -> int:
        return 1 + len(self.vocabularies)

    @cached_property
    def _prior(self) -> Array:
        """The mean (C,) of each target."""
        total = self.totals.sums.sum(axis=0, dtype=np.float64)
        return np.asarray(total[1:] / max(total[0], QUANTUM))

    @cached_property
    def _table(self) -> tuple[Array, Array, Array]:
        """Ascending cells, the inputs of a row in each, and the position of the cell with the same keys in fold 0."""
        cells = self.totals.cells
        sums = self.totals.sums.astype(np.float64)
        starts = find_runs(cells >> FOLD_BITS)
        totals = np.add.reduceat(sums, starts)
        sizes = np.diff(starts, append=len(cells))
        others = np.insert(np.repeat(totals, sizes, axis=0) - sums, starts, totals, axis=0)
        counts = others[:, :1]
        means = (others[:, 1:] - counts * self._prior) / (counts + SMOOTHING)
        values = np.hstack([COUNT_SCALE * np.log1p(counts), means])
        cells = np.insert(cells, starts, cells[starts] & ~FOLD_MASK)
        fallback = np.repeat(starts + np.arange(1, len(starts) + 1), sizes + 1).astype(np.int32)
        return np.insert(cells, 0, 0), np.insert(values.astype(np.float32), 0, 0, axis=0), np.insert(fallback, 0, 0)

    @cached_property
    def _positions_by_column(self) -> dict[str, Array]:
        """The inputs that depend on each column, counted from the end of a row."""
        positions = np.arange(self._key_width - self.input_spec.width, 0).reshape(len(self.groups), -1)
        return {
            name: positions[[i in group for group in self.groups]].ravel()
            for i, name in enumerate(self.vocabularies, 1)
        }

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), tuple(getattr(self, each.name) for each in fields(self))  # without the cached arrays

    def describe(self) -> str:
        """Return a one-line summary for the training log."""
        pairs = sum(1 for _, second in self.groups if second)
        return f"target statistics of {', '.join(self.vocabularies)}" + (f"; pairs: {pairs}" if pairs else "")

    def to_json(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serializable dict."""
        return {
            "vocabularies": [[name, vocabulary.to_json()] for name, vocabulary in self.vocabularies.items()],
            "groups": [list(group) for group in self.groups],
            "targets": [list(value) if isinstance(value, tuple) else value for value in self.targets],
            "totals": self._encoded_totals,
        }

    @cached_property
    def _encoded_totals(self) -> dict[str, Any]:
        return self.totals.to_json()

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TargetStatistics:
        """Rebuild the statistics from the output of `to_json`."""
        classes, bounds, scales, unit = data["targets"]
        return cls(
            {name: Vocabulary.from_json(vocabulary) for name, vocabulary in data["vocabularies"]},
            tuple((first, second) for first, second in data["groups"]),
            Targets(tuple(classes), tuple(bounds), tuple(scales), unit),
            CellSums.from_json(data["totals"], len(scales)),
        )
