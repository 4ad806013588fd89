"""Target statistics: the mean label and the number of rows of each value, and of combinations of values.

A hash of its features assigns each row to a fold, so duplicate rows share a fold whatever their labels. The label sums
are kept per fold. A training row gets the statistics of the other folds, and a scored row gets those of all folds.

Values with too few rows have no sums. A saved model merges a value's folds that have too few rows into fold 0. The rows
of a later fit may be among the merged rows, so they do not use fold 0, and use the sums of that later fit instead.

The statistics are the last network input. That input starts with the row's fold and its keys, which are the indices of
its categories and times. These are scaled to values too small to affect the network, and allow the statistics to be
recomputed from encoded rows alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.inputs import Input
from sparkdl._base.typing import Array
from sparkdl.columns.time_keys import TimeKey
from sparkdl.columns.vocabulary import FIRST, UNSEEN, Vocabulary
from sparkdl.data.stats import cell_sums
from sparkdl.data.stats.cell_index import CellIndex

INPUT_NAME = "target:statistics"
KEY_SCALE = 2.0**-40
SMOOTHING = 4.0  # rows with the prior that join each mean
COUNT_SCALE = 0.5
MAX_WEIGHT = 1e6  # in typical weights
TABLE_CHUNK = 1 << 16
CHUNK_CELLS = 1 << 19  # of one group, that are sorted at once

Batch = tuple[Array, Array, Array | None]
Group = tuple[int, ...]

# By a row's fold and the bits of a cell's folds: how far the row's inputs are from the first ones of the cell.
_RUN_SHIFT = cell_sums.FOLDS + 1
_FOLD_OFFSETS = np.array(
    [
        fold and ((bits % (2 << fold)).bit_count() if bits >> fold & 1 else bits & 1)
        for fold in range(_RUN_SHIFT)
        for bits in range(1 << _RUN_SHIFT)
    ]
)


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
        return np.asarray(np.round(np.hstack([weights, weights * targets]) / cell_sums.QUANTUM) * cell_sums.QUANTUM)


class _Table(NamedTuple):
    """A lookup table of precomputed target statistics. A cell is one value, or combination of values, in one fold.

    Attributes:
        cells: Maps the key of a value's fold-0 cell to the value's position among the K values that have rows.
        runs: Bit fields (1 + K,), one for unknown values and one per known value. The high bits are the value's first
            row in `values`, and the low bits flag the folds in which the value occurs.
        values: The network inputs. Row 0 is all zeros, for unknown values. Each known value then has one row computed
            from all folds, and one row per fold in which it occurs, computed without that fold and without fold 0.
    """

    cells: CellIndex
    runs: Array
    values: Array


@dataclass(frozen=True, eq=False)
class TargetStatistics:
    """The label sums for target encoding, and their conversion to network inputs.

    Each row has J keys, which are the indices of its categories and times. Labels are summed for G groups of keys. A
    label is one number, or the shares of up to 7 classes. Retraining adds each partition to the sums once.
    Fine-tuning cannot tell which rows are new, so it keeps the stored sums or the new sums, whichever have more rows.

    Attributes:
        vocabularies: The values that have a key, by column name. They include those too rare for an embedding.
        groups: For each group, the positions of its two or three keys, counted from 1. A single key is paired with 0.
        targets: The encoding of the labels.
        totals: The sums by group, keys and fold.
        times: The keys of time columns, which follow those of the vocabularies.
        min_rows: The minimum number of rows that a sum must have to be saved.
    """

    vocabularies: Mapping[str, Vocabulary]
    groups: tuple[Group, ...]
    targets: Targets
    totals: cell_sums.CellSums
    times: tuple[TimeKey, ...] = ()
    min_rows: int = 1

    @property
    def input_spec(self) -> Input:
        """The network input: the fold, J keys, and for each group a count and C means."""
        return Input(INPUT_NAME, (self._key_width + len(self.groups) * self.totals.sums.shape[1],))

    @property
    def key_positions(self) -> list[tuple[str, int]]:
        """The column of each key, and where the key is in an encoded row, counted from the end."""
        names = (*self.vocabularies, *(key.column for key in self.times))
        return [(name, i - self.input_spec.width) for i, name in enumerate(names, 1)]

    @property
    def time_columns(self) -> list[str]:
        """The columns from which `times` are derived."""
        return list(dict.fromkeys(key.column for key in self.times))

    @property
    def columns_with_periods(self) -> list[str]:
        """The time columns with statistics that no later row finds."""
        return list(dict.fromkeys(key.column for key in self.times if not key.cycle))

    def compute_keys(self, columns: Mapping[str, Array], row_hashes: Array | None = None) -> Array:
        """Return the folds and the keys (1 + J, N) of N rows.

        `columns` holds the keys (N,) of each category, and the microseconds (N,) of each time. With the hashes (N,) of
        their features, the rows read only the other folds.
        """
        times = {name: np.ascontiguousarray(columns[name]) for name in self.time_columns}
        keys = [columns[name] for name in self.vocabularies] + [key.encode(times[key.column]) for key in self.times]
        folds = np.zeros_like(keys[0]) if row_hashes is None else 1 + (row_hashes.view(np.int64) & cell_sums.FOLDS - 1)
        return np.stack([folds, *keys])

    def append(self, x: Array, keys: Array) -> Array:
        """Return encoded rows x (N, D) followed by their folds and keys (1 + J, N) and their statistics."""
        return np.concatenate([x, keys.T * KEY_SCALE, self._look_up(keys)], axis=1)

    def refresh(self, x: Array) -> None:
        """Compute the statistics of encoded rows x (N, width) from their keys, in place."""
        x[:, self._key_width - self.input_spec.width :] = self._look_up(self.read_keys(x))

    def _look_up(self, keys: Array) -> Array:
        table = self._table
        cells = compute_cells(keys, self.groups)
        runs = table.runs.take(table.cells.find(cells & ~cell_sums.FOLD_MASK))
        fold_keys = (runs & (1 << _RUN_SHIFT) - 1) | (cells & cell_sums.FOLD_MASK) << _RUN_SHIFT
        at = (runs >> _RUN_SHIFT) + _FOLD_OFFSETS.take(fold_keys)
        values: Array = table.values.take(at.T, axis=0)
        return values.reshape(keys.shape[1], self.input_spec.width - self._key_width)

    def read_keys(self, x: Array) -> Array:
        """Return the folds and the keys (1 + J, N) of encoded rows x (N, width)."""
        scaled = x[:, -self.input_spec.width :][:, : self._key_width].T.astype(np.float64)
        return np.ascontiguousarray(np.rint(scaled / KEY_SCALE), np.int64)

    def find_unseen(self, x: Array, name: str) -> Array:
        """Return a mask (N,) of the encoded rows x (N, width) whose value in one categorical column has no key."""
        return np.asarray(np.rint(x[:, dict(self.key_positions)[name]].astype(np.float64) / KEY_SCALE) == UNSEEN)

    def hide(self, x: Array, name: str, rows: Array) -> None:
        """Give some rows of x (N, width) the statistics of an unseen category or a later time, in place."""
        x[rows[:, None], self._hidden_positions[name]] = 0

    def count(self, batches: Iterable[Batch], baseline: Callable[[Array], Array] | None = None) -> cell_sums.CellSums:
        """Sum the targets of encoded rows that have a fold, minus what `baseline` predicts from the rows."""
        targets = self.targets
        return self.sum_terms(
            (self.read_keys(x), targets.weigh(targets.encode(y) - (0 if baseline is None else baseline(x)), w))
            for x, y, w in batches
        )

    def sum_terms(self, batches: Iterable[tuple[Array, Array]], chosen: slice = slice(None)) -> cell_sums.CellSums:
        """Sum batches of folds and keys (1 + J, N) and of the terms (N, 1 + C) from `Targets.weigh`, in some groups."""
        empty = cell_sums.CellSums.create_empty(len(self.targets.scales), self.totals.budget)
        # For each group its totals, and then the cells that they still lack.
        parts = {number: [empty] for number in range(len(self.groups))[chosen]}
        for keys, terms in batches:
            for number, own in parts.items():
                group = self.groups[number]
                (cells,) = compute_cells(keys, [group])
                rows = np.flatnonzero(find_known(keys, group, cells) & (terms[:, 0] > 0))
                grouped = (cells | number << cell_sums.GROUP_SHIFT).take(rows)
                own.append(cell_sums.CellSums(grouped, terms.take(rows, axis=0), rows=np.ones(len(rows), np.float32)))
                # Adding sorts the totals again, so it waits for several times as many new cells.
                if sum(len(part.cells) for part in own) >= max(CHUNK_CELLS, 3 * len(own[0].cells)):
                    own[:] = [empty.add(*own)]
        return empty.add(*(empty.add(*own) for own in parts.values()))

    def with_totals(self, totals: cell_sums.CellSums) -> TargetStatistics:
        """Return a copy with the label sums `totals`, in float32 and without rare values, as a saved model has them."""
        totals = totals.drop_rare(self.min_rows) if self.min_rows > 1 else totals
        return replace(self, totals=totals._replace(sums=totals.sums.astype(np.float32)))

    def unite(self, totals: cell_sums.CellSums) -> TargetStatistics:
        """Return a copy that includes the label sums `totals` of a new fit, without counting shared rows twice."""
        united = self.totals.pool_folds(self.min_rows).unite(totals)
        return self.with_totals(united.unpool(totals, self.min_rows))

    def measure_gains(self) -> Array:
        """Return for each group the share of the targets' variance that the means of the other folds explain."""
        table = self._table
        means = np.delete(table.values, table.runs >> _RUN_SHIFT, axis=0)[:, 1:]
        weights, sums = np.hsplit(self.totals.sums, [1])
        gains = (means * (2 * (sums - weights * self._prior) - weights * means)).mean(axis=1)
        groups = self.totals.groups
        totals = np.bincount(groups, weights[:, 0], len(self.groups))
        return np.asarray(np.bincount(groups, gains, len(self.groups)) / np.maximum(totals, cell_sums.QUANTUM))

    def list_totals(self) -> tuple[Array, Array]:
        """Return the ascending cells (M,) that a scored row can find, and their inputs (M, 1 + C). Cell 0 is unseen."""
        table = self._table
        cells = np.unique(self.totals.cells & ~cell_sums.FOLD_MASK)
        return np.insert(cells, 0, 0), table.values[table.runs >> _RUN_SHIFT]

    @property
    def _key_width(self) -> int:
        return 1 + len(self.vocabularies) + len(self.times)

    @cached_property
    def _prior(self) -> Array:
        """The mean (C,) of each target."""
        total = self.totals.sums.sum(axis=0, dtype=np.float64)
        return np.asarray(total[1:] / max(total[0], cell_sums.QUANTUM))

    @cached_property
    def _table(self) -> _Table:
        cells = self.totals.cells
        starts = cell_sums.find_runs(cells >> cell_sums.FOLD_BITS)
        firsts = starts + np.arange(1, len(starts) + 1)
        values = np.zeros((1 + len(starts) + len(cells), self.totals.sums.shape[1]), np.float32)
        runs = np.insert(firsts << _RUN_SHIFT, 0, 0)
        for i in range(0, len(starts), TABLE_CHUNK):  # in parts, since the float64 temporaries are large
            at = slice(i, i + TABLE_CHUNK)
            rows = slice(starts[i], starts[at.stop] if at.stop < len(starts) else len(cells))
            own = starts[at] - starts[i]
            sums = self.totals.sums[rows].astype(np.float64)
            totals = np.add.reduceat(sums, own)
            folds = cells[rows] & cell_sums.FOLD_MASK
            sums[folds == 0] = 0
            others = np.repeat(np.add.reduceat(sums, own), np.diff(own, append=len(sums)), axis=0) - sums
            inputs = convert_to_inputs(np.insert(others, own, totals, axis=0), self._prior)
            values[firsts[i] : firsts[i] + len(inputs)] = inputs
            runs[1:][at] |= np.bitwise_or.reduceat(1 << folds, own)
        return _Table(CellIndex(cells[starts] & ~cell_sums.FOLD_MASK), runs, values)

    @cached_property
    def _hidden_positions(self) -> dict[str, Array]:
        """The inputs that depend on each category or on the periods of each time, counted from the end of a row."""
        positions = np.arange(self._key_width - self.input_spec.width, 0).reshape(len(self.groups), -1)
        owners = (None, *self.vocabularies, *(None if key.cycle else key.column for key in self.times))
        return {
            name: positions[[any(owners[i] == name for i in group) for group in self.groups]].ravel()
            for name in (*self.vocabularies, *self.columns_with_periods)
        }

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), tuple(getattr(self, each.name) for each in fields(self))  # without the cached arrays

    def describe_groups(self) -> list[str]:
        """Return a name for each group, such as "shop x date by 1 d"."""
        names = ("", *self.vocabularies, *(key.describe() for key in self.times))
        return [" x ".join(names[i] for i in group if i) for group in self.groups]

    def to_json(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serializable dict."""
        return {
            "vocabularies": [[name, vocabulary.to_json()] for name, vocabulary in self.vocabularies.items()],
            "groups": [list(group) for group in self.groups],
            "targets": [list(value) if isinstance(value, tuple) else value for value in self.targets],
            "totals": self._encoded_totals,
            **({"times": [list(key) for key in self.times]} if self.times else {}),
            **({"min_rows": self.min_rows} if self.min_rows > 1 else {}),
        }

    @cached_property
    def _encoded_totals(self) -> dict[str, Any]:
        return (self.totals.pool_folds(self.min_rows) if self.min_rows > 1 else self.totals).to_json()

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> TargetStatistics:
        """Rebuild the statistics from the output of `to_json`."""
        classes, bounds, scales, unit = data["targets"]
        vocabularies = {name: Vocabulary.from_json(vocabulary) for name, vocabulary in data["vocabularies"]}
        targets = Targets(tuple(classes), tuple(bounds), tuple(scales), unit)
        totals = cell_sums.CellSums.from_json(data["totals"], len(scales))
        times = tuple(TimeKey(*key) for key in data.get("times", ()))
        return cls(
            vocabularies, tuple(map(tuple, data["groups"])), targets, totals, times, int(data.get("min_rows", 1))
        )


def convert_to_inputs(sums: Array, prior: Array) -> Array:
    """Convert sums (M, 1 + C) to a scaled count and the C means' distances from `prior`, shrunk toward 0."""
    counts = sums[:, :1]
    means = (sums[:, 1:] - counts * prior) / (counts + SMOOTHING)
    return np.hstack([COUNT_SCALE * np.log1p(counts), means])


def compute_cells(keys: Array, groups: Sequence[Group]) -> Array:
    """Return the cells (G, N) of folds and keys (1 + J, N). A key's own fold replaces that of a row of a fit."""
    cells = np.empty((len(groups), keys.shape[1]), np.int64)
    for number, (group, own) in enumerate(zip(groups, cells, strict=True)):
        own[:] = number << cell_sums.GROUP_SHIFT
        folds = keys[0]
        for position, shift in zip(filter(None, group), cell_sums.KEY_SHIFTS, strict=False):
            key = keys[position]
            if key.max(initial=0) > cell_sums.MAX_INDEX:
                folds = np.where((folds > 0) & (key > cell_sums.MAX_INDEX), key >> cell_sums.INDEX_BITS, folds)
                key = key & cell_sums.MAX_INDEX
            own |= key << shift
        own |= folds
    return cells


def find_known(keys: Array, group: Group, cells: Array) -> Array:
    """Return a mask (N,) of the rows whose values all have a key in one group, and fit into its cells (N,)."""
    return np.asarray((keys[list(filter(None, group))] >= FIRST).all(axis=0) & (cells >= 0))
