"""Distributed per-category label sums for target encoding. Workers import this module, so it has few imports."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial

from sparkdl._base.typing import Array
from sparkdl.backends.base import Backend, BroadcastRef, Shards
from sparkdl.columns.target_statistics import TargetStatistics
from sparkdl.data import DataInfo, ShardHandle, ShardReader
from sparkdl.data.info import encode_keys, get_statistics, replace_statistics
from sparkdl.data.shards.shard import Shard
from sparkdl.data.stats.cell_sums import NO_LIMIT, CellSums, measure_cell

FAN_IN = 4  # partial sums that the driver or a task receives
BATCH_VALUES = 1 << 20
JOB_VALUES = 50_000_000  # of 8 bytes, that the driver receives at once; Spark allows 1 GB by default

Baseline = Callable[[Array], Array]  # predicts the targets (N, C) of encoded rows


def sum_labels(
    statistics: TargetStatistics, shards: Shards, backend: Backend, baseline: Baseline | None = None
) -> CellSums:
    """Return the per-category sums of the training labels, for target encoding.

    The column groups are spread over several jobs if one job's partial sums would exceed JOB_VALUES values.
    """
    targets = len(statistics.targets.scales)
    budget = shards.info.spec.resolved_statistics_budget_mb * 1e6 / len(statistics.groups) / measure_cell(targets)
    empty = statistics.with_totals(CellSums.create_empty(targets, int(min(budget, NO_LIMIT // 2))))
    depth = choose_tree_depth(shards)
    groups = len(statistics.groups)
    cells = min(shards.info.train_rows, FAN_IN * budget)
    step = groups if baseline else max(1, int(JOB_VALUES / (2 + targets) / cells))
    with backend.share(replace_statistics(shards.info, empty)) as shared:
        counts = (partial(_count_shard, shared, baseline, slice(i, i + step)) for i in range(0, groups, step))
        first, *others = (backend.tree_aggregate(shards, count, CellSums.add, depth) for count in counts)
    return first.add(*others) if others else first


def _count_shard(
    shared: BroadcastRef[DataInfo], baseline: Baseline | None, groups: slice, handle: ShardHandle
) -> CellSums:
    info = shared.value
    statistics = get_statistics(info)
    assert statistics is not None
    if baseline is None:
        return statistics.sum_terms(read_terms(info, handle, out_of_fold=True), groups)
    with closing(ShardReader(handle, info)) as reader:
        return statistics.count(reader.iter_training_batches(1 + BATCH_VALUES // info.shape[0]), baseline)


def choose_tree_depth(shards: Shards) -> int:
    """Return the tree aggregation depth at which each node adds at most FAN_IN partial sums."""
    return max(1, math.ceil(math.log(len(shards.handles), FAN_IN)))


def read_terms(info: DataInfo, handle: ShardHandle, *, out_of_fold: bool) -> Iterator[tuple[Array, Array]]:
    """Yield a shard's training rows in batches of (category keys, weighted targets), for target encoding."""
    statistics = get_statistics(info)
    assert statistics is not None
    with Shard.open(handle.train) as shard:
        for x, y, w in shard.iter_row_batches(1 + BATCH_VALUES // info.shape[0], is_sorted=False):
            targets = statistics.targets.encode(info.encode_stored_labels(y))
            yield encode_keys(info, x, out_of_fold=out_of_fold), statistics.targets.weigh(targets, w)
