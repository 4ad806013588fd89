"""Choosing the keys of a large table, alone or combined, whose target statistics predict the label.

A sample would not repeat the rare combinations that the whole table does. So only the rows to be predicted, the probes,
are a sample, and a pass over all training rows sums the labels of their combinations. Forward selection then adds
groups to a linear model of the probes' labels. A last pass tries a third key in the pairs that were chosen.
The statistics cost time, so a table gets them only if they explain enough that the network would not.
"""

from __future__ import annotations

import itertools
import logging
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import Backend, BroadcastRef, Shards
from sparkdl.columns.target_statistics import (
    COUNT_SCALE,
    Group,
    TargetStatistics,
    compute_cells,
    convert_to_inputs,
    find_known,
)
from sparkdl.data import DataInfo, ShardHandle
from sparkdl.data.info import get_statistics, replace_statistics
from sparkdl.data.stats.cell_index import CellIndex
from sparkdl.data.stats.cell_sums import FOLDS, INDEX_BITS, MAX_INDEX, MAX_THIRD_INDEX, measure_cell
from sparkdl.fitting.shards.label_sums import choose_tree_depth, read_terms
from sparkdl.fitting.shards.sample import read_weighted_rows

log = logging.getLogger(__name__)

PROBE_SUMS = 60_000  # of one group: the probes times 1 + C
MIN_PROBES = 10_000  # fewer validation rows are replaced by training rows
MAX_TRIED_KEYS = 64
MAX_PAIRED_KEYS = 12
MAX_EXTENDED_PAIRS = 3
MAX_CHOSEN_GROUPS = 16
TYPICAL_GROUPS = 8
MIN_GAIN = 0.002  # share of the targets' variance that a group must explain
MIN_TOTAL_GAIN = 0.02  # that all groups must explain, beyond those that the network can learn
FEW_ROWS = 50  # from which a value's embedding does as well
FEW_CELLS = 1000  # among the probes; the network learns that many combinations
RIDGE = 1e-6


def choose_groups(keys: TargetStatistics, numbers: Array, shards: Shards, backend: Backend) -> tuple[Group, ...]:
    """Choose the groups for statistics that have only `keys`. `numbers` are the positions of the numeric inputs."""
    probes = _Probes.read(keys, numbers, shards, backend)
    positions = list(range(1, len(keys.key_positions) + 1))
    times = positions[len(keys.vocabularies) :][: MAX_TRIED_KEYS // 2]
    positions = positions[: min(len(keys.vocabularies), MAX_TRIED_KEYS - len(times))] + times  # most values first
    singles: list[Group] = [(i, 0) for i in positions]
    inputs = dict[Group, Array]()
    if len(positions) > MAX_PAIRED_KEYS:
        inputs = probes.measure(singles)
        gains = _measure_gains(probes.numbers, probes.targets, inputs)[0]
        positions = sorted(group[0] for group in sorted(gains, key=lambda group: -gains[group])[:MAX_PAIRED_KEYS])
    pairs = [pair for pair in itertools.combinations(positions, 2) if _is_allowed(keys, pair)]
    inputs |= probes.measure([group for group in (*singles, *pairs) if group not in inputs])
    chosen, gain = _choose_among(probes, inputs)
    extended = [group for group in chosen if group[1]][:MAX_EXTENDED_PAIRS]
    triples = sorted({tuple(sorted({*pair, i})) for pair in extended for i in positions if i not in pair})
    triples = [triple for triple in triples if _is_allowed(keys, triple)]
    if triples and gain >= MIN_TOTAL_GAIN / 4:
        inputs |= probes.measure(triples)
        chosen, gain = _choose_among(probes, inputs)
    log.debug("target statistics would explain %.1f %% more of the label's variance", 100 * gain)
    return tuple(chosen) if gain >= MIN_TOTAL_GAIN or shards.info.spec.target_statistics else ()


def _is_allowed(keys: TargetStatistics, group: Group) -> bool:
    """Return whether ascending keys come from different columns, and a third one fits into a cell."""
    columns = [keys.key_positions[i - 1][0] for i in group]
    third = keys.vocabularies.get(columns[2]) if len(group) == 3 else None
    return len(set(columns)) == len(group) and (third is None or third.size <= MAX_THIRD_INDEX)


@dataclass(frozen=True)
class _Probes:
    """N rows on which groups are compared. Validation rows are preferred, since they stand for the rows to be scored.

    Attributes:
        statistics: All keys, without any group.
        info: The data, whose encoded rows end in these keys.
        keys: The folds and keys (1 + J, N) of the rows that the probes learn from.
        scale: The square roots of the weights (N, 1), by which all inputs and targets are multiplied.
        numbers: A constant and the numeric inputs (N, D).
        targets: The targets (N, C) minus `prior`.
        prior: The mean (C,) of each target.
        own: What the probes add to the sums themselves (N, 1 + C): nothing, unless they are training rows.
    """

    shards: Shards
    backend: Backend
    statistics: TargetStatistics
    info: DataInfo
    keys: Array
    scale: Array
    numbers: Array
    targets: Array
    prior: Array
    own: Array

    @classmethod
    def read(cls, keys: TargetStatistics, numbers: Array, shards: Shards, backend: Backend) -> _Probes:
        info = replace_statistics(shards.info, keys)
        count = min(PROBE_SUMS // (1 + len(keys.targets.scales)), info.train_rows // 3)
        split = "valid" if info.valid_rows >= MIN_PROBES else "train"
        x, y, w = read_weighted_rows(shards, backend, count, split=split, info=info)
        targets = keys.targets.encode(y)
        terms = keys.targets.weigh(targets, w)
        prior = terms[:, 1:].sum(axis=0) / (terms[:, 0].sum() or 1.0)
        scale = np.sqrt(terms[:, :1])
        linear = scale * np.column_stack([np.ones(len(x)), x[:, numbers].astype(np.float64)])
        linear /= np.sqrt(np.square(linear).mean(axis=0)).clip(min=1.0)  # so that RIDGE also suits unscaled numbers
        own = terms * (split == "train")
        wanted = _halve_folds(keys.read_keys(x), swaps=True)
        return cls(shards, backend, keys, info, wanted, scale, linear, scale * (targets - prior), prior, own)

    def measure(self, groups: Sequence[Group]) -> dict[Group, Array]:
        """Return the inputs (N, 1 + C) that groups would give the probes, in one job.

        Periods that are too fine for the budget are left out, since coarser ones serve all rows.
        """
        with self.backend.share((self.info, self.keys)) as shared:
            count = partial(_sum_probed_cells, shared, groups)
            sums = self.backend.tree_aggregate(self.shards, count, _add_each, choose_tree_depth(self.shards))
        found = {group: self._look_up(group, each) for group, each in zip(groups, sums, strict=True)}
        kept = {group: own for group, own in found.items() if not self._is_too_fine(group, own[:, 0])}
        return {group: self.scale * convert_to_inputs(own, self.prior) for group, own in kept.items()}

    def select_learnable(self, inputs: Mapping[Group, Array]) -> dict[Group, Array]:
        """Return the inputs that the network could do without: frequent values, alone or in few combinations."""
        least = self.scale * COUNT_SCALE * math.log1p(FEW_ROWS)
        return {
            group: x * (x[:, :1] >= least)
            for group, x in inputs.items()
            if not self._has_period(group) and (not group[1] or _index_cells(self.keys, group)[1].max() <= FEW_CELLS)
        }

    def _has_period(self, group: Group) -> bool:
        times = enumerate(self.statistics.times, 1 + len(self.statistics.vocabularies))
        return any(position in group and not key.cycle for position, key in times)

    def _look_up(self, group: Group, sums: Array) -> Array:
        """Return the sums (N, 1 + C) of each probe's cell without any probe. Leaving one out would leak its label."""
        index, found = _index_cells(self.keys, group)
        counted = index.find(compute_cells(_halve_folds(self.keys, swaps=True), [group])[0])
        own = np.column_stack([np.bincount(counted, column, len(sums)) for column in self.own.T])
        own[0] = 0
        return np.asarray((sums - own)[found])

    def _is_too_fine(self, group: Group, counts: Array) -> bool:
        """Estimate a group's size from the rows (N,) in each probe's cell, and compare it with a typical share."""
        folds = FOLDS * (1 - (1 - 1 / FOLDS) ** (counts + 1))
        size = self.info.train_rows * np.mean(folds / (counts + 1)) * measure_cell(len(self.prior))
        return self._has_period(group) and size > self.info.spec.resolved_statistics_budget_mb * 1e6 / TYPICAL_GROUPS


def _halve_folds(keys: Array, swaps: bool) -> Array:
    """Put all rows into one fold, and the days of a cycle into two. With `swaps`, a row gets the other days' fold."""
    halved = keys.copy()
    halved[0] = 1
    for key in halved[1:]:
        if key.max(initial=0) > MAX_INDEX:
            folds = 1 + (((key >> INDEX_BITS) - 1 + swaps) & 1)
            key[:] = np.where(key > MAX_INDEX, key & MAX_INDEX | folds << INDEX_BITS, key)
    return halved


def _index_cells(keys: Array, group: Group) -> tuple[CellIndex, Array]:
    """Return an index of the probes' known cells in a group, and each probe's position (N,) in it."""
    (cells,) = compute_cells(keys, [group])
    index = CellIndex(np.unique(cells[find_known(keys, group, cells)]))
    return index, index.find(cells)


def _sum_probed_cells(
    shared: BroadcastRef[tuple[DataInfo, Array]], groups: Sequence[Group], handle: ShardHandle
) -> list[Array]:
    """Return for each group zeros and the sums of a shard's rows in the probes' M cells, (1 + M, 1 + C)."""
    info, probes = shared.value
    statistics = get_statistics(info)
    assert statistics is not None
    indices = [_index_cells(probes, group) for group in groups]
    sums = [np.zeros((1 + len(statistics.targets.scales), 1 + found.max())) for _, found in indices]
    for keys, terms in read_terms(info, handle, out_of_fold=False):
        halved = _halve_folds(keys, swaps=False)
        columns = np.ascontiguousarray(terms.T)
        for group, (index, _), own in zip(groups, indices, sums, strict=True):
            found = index.find(compute_cells(halved, [group])[0])
            for total, column in zip(own, columns, strict=True):
                total[1:] += np.bincount(found, column, len(total))[1:]
    return [own.T for own in sums]


def _add_each(left: list[Array], right: list[Array]) -> list[Array]:
    return [a + b for a, b in zip(left, right, strict=True)]


def _choose_among(probes: _Probes, inputs: Mapping[Group, Array]) -> tuple[list[Group], float]:
    """Select column groups greedily. Also return the share of label variance that only their statistics explain."""
    chosen, explained = _select_forward(probes, inputs)
    return chosen, explained - _select_forward(probes, probes.select_learnable(inputs))[1]


def _select_forward(probes: _Probes, inputs: Mapping[Group, Array]) -> tuple[list[Group], float]:
    """Add the group that explains most, while that is enough. Return the groups and the share that they explain."""
    chosen = list[Group]()
    basis = probes.numbers
    targets = probes.targets
    total = float(np.square(targets).sum()) or 1.0
    explained = 0.0
    while inputs and len(chosen) < MAX_CHOSEN_GROUPS:
        gains, targets, inputs = _measure_gains(basis, targets, inputs)
        best = max(gains, key=lambda group: gains[group])
        if gains[best] < MIN_GAIN * total:
            break
        explained += gains[best] / total
        chosen.append(best)
        basis = inputs.pop(best)
    return chosen, explained


def _measure_gains(
    basis: Array, targets: Array, inputs: Mapping[Group, Array]
) -> tuple[dict[Group, float], Array, dict[Group, Array]]:
    """Return the sum of squares that each group explains beyond `basis`, and the targets and inputs without `basis`."""
    projector = _invert(basis)
    targets = targets - basis @ (projector @ targets)
    rest = {group: x - basis @ (projector @ x) for group, x in inputs.items()}
    gains = {group: float(np.sum((x.T @ targets) * (_invert(x) @ targets))) for group, x in rest.items()}
    return gains, targets, rest


def _invert(x: Array) -> Array:
    """Return the matrix (D, N) that maps targets to their least-squares coefficients on x (N, D)."""
    return np.asarray(np.linalg.inv(x.T @ x + RIDGE * len(x) * np.eye(x.shape[1])) @ x.T)
