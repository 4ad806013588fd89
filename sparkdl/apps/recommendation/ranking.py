"""Top-k selection over the whole catalog, and the metrics of ranked lists."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.recommendation.histories import Histories, pair_keys
from sparkdl.nn.layers.next_item import RANK
from sparkdl.ops.matmul import matmul
from sparkdl.ops.packed_histories import concat_ranges
from sparkdl.tasks.history import GainSpread
from sparkdl.tasks.network_task import BASELINE_PREFIX
from sparkdl.train.metrics.regression import RowAveragedMetric

BLOCK_QUERIES = 256
BLOCK_ITEMS = 2048
GROUPS_PER_ITEM = 25  # few of a list's items then share a group
LIST_METRICS = ("ndcg", "recall", "hit_rate")


class Lists(NamedTuple):
    """Concatenated lists, each best first: the list that every entry belongs to, its item and its score."""

    owners: Array
    items: Array
    scores: Array

    @property
    def positions(self) -> Array:
        """The position of each entry in its list."""
        lengths = np.bincount(self.owners)
        return concat_ranges(np.zeros_like(lengths), lengths)

    def take(self, entries: Array) -> Lists:
        """Select entries by mask or position."""
        return Lists(*(column[entries] for column in self))


def merge_lists(parts: list[Lists], k: int) -> Lists:
    """Keep the best k entries of each owner. Among equal scores, earlier entries win."""
    merged = Lists(*map(np.concatenate, zip(*parts, strict=True)))
    # Complex numbers sort by both parts, and unlike lexsort, the stable sort profits from lists that are in order.
    keys = merged.owners.astype(complex)
    keys.imag = np.fmin(-merged.scores, np.inf)
    merged = merged.take(keys.argsort(kind="stable"))
    return merged.take(merged.positions < k)


def select_top_k(queries: Array, table: Array, k: int, excluded: tuple[Array, Array] | None = None) -> Lists:
    """Find the k rows of `table` (V, D) with the highest dot product for each of the queries (N, D).

    The result equals a stable sort of all scores, of which only one block exists at a time. `excluded` holds pairs of
    a query, in ascending order, and a row that it must not get.
    """
    owners, rows = excluded or (np.empty(0, np.intp), np.empty(0, np.intp))
    empty = Lists(owners[:0], rows[:0], np.empty(0, table.dtype))
    results = [empty]
    for first in range(0, len(queries), BLOCK_QUERIES):
        block = queries[first : first + BLOCK_QUERIES]
        own = slice(*np.searchsorted(owners, (first, first + len(block))))
        order = np.argsort(rows[own])
        own_owners = owners[own][order] - first
        own_rows = rows[own][order]
        best = empty
        floor = np.full(len(block), -np.inf, table.dtype)  # a score must exceed this to enter a list
        for start in range(0, len(table), BLOCK_ITEMS):
            scores = matmul(block, table[start : start + BLOCK_ITEMS].T)
            inside = slice(*np.searchsorted(own_rows, (start, start + BLOCK_ITEMS)))
            scores[own_owners[inside], own_rows[inside] - start] = -np.inf
            if k < scores.shape[1] and np.isneginf(floor).any():
                floor = np.maximum(floor, np.nextafter(_bound_kth_best(scores, k), -np.inf))
            at, columns = np.divmod(np.flatnonzero(scores > floor[:, None]), scores.shape[1])
            best = merge_lists([best, Lists(at, columns + start, scores[at, columns])], k)
            last = best.take(best.positions == k - 1)
            floor[last.owners] = last.scores
        results.append(best._replace(owners=best.owners + first))
    return Lists(*map(np.concatenate, zip(*results, strict=True)))


def _bound_kth_best(scores: Array, k: int) -> Array:
    """Return a lower bound (N,) on each row's k-th highest score: the k-th highest maximum of groups of columns."""
    groups = min(scores.shape[1], GROUPS_PER_ITEM * k)
    grouped = scores[:, : scores.shape[1] // groups * groups].reshape(len(scores), -1, groups)
    return np.partition(grouped.max(axis=1), -k, axis=1)[:, -k]


def select_first_k(items: Array, scores: Array, k: int, excluded: Histories) -> Lists:
    """Give each user the first k of the same ranked `items` that are not in their history."""
    lengths = np.minimum(k + excluded.lengths, len(items))
    at = concat_ranges(np.zeros_like(lengths), lengths)
    lists = Lists(np.repeat(np.arange(len(lengths)), lengths), items[at], scores[at])
    lists = lists.take(~_contains(excluded, lists))
    return lists.take(lists.positions < k)


def measure_lists(lists: Lists, relevant: Histories, k: int) -> dict[str, Array]:
    """Compute each user's `LIST_METRICS` for lists of up to k items, as Spark's RankingEvaluator defines them.

    The relevant items of a user must be distinct. A user without any scores 0.
    """
    is_hit = _contains(relevant, lists)
    users = len(relevant.users)
    hits = np.bincount(lists.owners, is_hit, users)
    gain = np.bincount(lists.owners, is_hit / np.log2(lists.positions + 2), users)
    wanted = np.maximum(relevant.lengths, 1)
    ideal = np.cumsum(1 / np.log2(np.arange(wanted.max(initial=1)) + 2))[np.minimum(wanted, k) - 1]
    return {"ndcg": gain / ideal, "recall": hits / wanted, "hit_rate": np.minimum(hits, 1)}


def _contains(histories: Histories, lists: Lists) -> Array:
    return np.isin(pair_keys(lists.owners, lists.items), pair_keys(histories.owners, histories.items))


@dataclass(frozen=True)
class RankMetric(RowAveragedMetric):
    """NDCG or hit rate of an example's last item, whose rank the network outputs and the label holds for popularity.

    Args:
        kind: "ndcg" or "hit_rate".
        k: Length of the list. None stands for the whole catalog, which varies less between epochs.
        is_baseline: Whether to measure popularity instead of the network.
    """

    kind: str = "ndcg"
    k: int | None = 10
    is_baseline: bool = False

    @property
    def name(self) -> str:
        return BASELINE_PREFIX * self.is_baseline + self.kind + (f"_at_{self.k}" if self.k else "")

    def update(self, acc: Array, z: Array, pred: Array, y: Array, w: Array) -> None:
        acc += w @ self.score_ranks(y if self.is_baseline else z[:, RANK]), w.sum()

    def score_ranks(self, ranks: Array) -> Array:
        """Return the metric (N,) of each example, given the 0-based rank of its item."""
        gains = 1 / np.log2(ranks.astype(np.float64) + 2) if self.kind == "ndcg" else 1.0
        return np.asarray(gains * (ranks < (self.k or np.inf)))


@dataclass(frozen=True)
class RankSpread(GainSpread):
    """The spread of the gain in `metric` over popularity."""

    metric: RankMetric

    def compute_gains(self, z: Array, y: Array) -> Array:
        return np.asarray(self.metric.score_ranks(z[:, RANK]) - self.metric.score_ranks(y))[None]
