"""Approximate top-k selection with Faiss.

The rows of a table are clustered and quantized to 4 bits for each pair of values. A query scans the nearest clusters
for a shortlist, whose exact scores then decide the list.
"""

from __future__ import annotations

import logging
import math
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.apps.recommendation.histories import pair_keys
from sparkdl.apps.recommendation.ranking import Lists, merge_lists, select_top_k
from sparkdl.errors import require_package

log = logging.getLogger(__name__)

MIN_ROWS = 50_000  # below this, exact search is about as fast
MAX_K = 200
RECALL = 0.96  # on the calibration queries, which leaves a margin for their difference from real ones
TRAINING_ROWS = 32  # per cluster
MIN_SHORTLIST = 64
MAX_SHORTLIST = 4096
SHORTLIST_VALUES = 1 << 22  # of the embeddings that are scored at once
FIRST_PROBES = 8
GROWTH = 1.3


def import_faiss() -> Any:
    """Import and return `faiss`. Raise MissingDependencyError if it is not installed."""
    with require_package("faiss-cpu", "Approximate search"):
        import faiss
    return faiss


@dataclass(frozen=True, eq=False)
class ItemIndex:
    """An inverted-file index with product quantization, for maximum inner product search over item embeddings.

    Attributes:
        serialized: The Faiss index, as bytes.
        probes: Number of clusters that a query scans.
        spare: Minimum number of candidates that Faiss returns for a query, in addition to those that it excludes.
    """

    serialized: Array
    probes: int = FIRST_PROBES
    spare: int = MIN_SHORTLIST

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name != "_index"}

    @cached_property
    def _index(self) -> Any:
        return import_faiss().deserialize_index(self.serialized)

    def _with_effort(self, probes: int, spare: int) -> ItemIndex:
        changed = replace(self, probes=probes, spare=spare)
        vars(changed)["_index"] = self._index
        return changed

    def calibrate(self, queries: Array, table: Array, k: int, excluded: tuple[Array, Array]) -> ItemIndex | None:
        """Raise `probes` and `spare` until the recall of the top k for `queries` reaches `RECALL`.

        Return the index with those settings, or None if even the largest settings fall short.
        """
        exact = select_top_k(queries, table, k, excluded)
        wanted = pair_keys(exact.owners, exact.items)

        def measure_recall(index: ItemIndex) -> float:
            found = index.select_top_k(queries, table, k, excluded)
            return float(np.isin(wanted, pair_keys(found.owners, found.items)).mean())

        index = self._with_effort(FIRST_PROBES, max(MIN_SHORTLIST, 4 * k))
        recall = measure_recall(index)
        while recall < RECALL:
            options = []
            if index.probes < self._index.nlist:
                options.append(index._with_effort(math.ceil(GROWTH * index.probes), index.spare))
            if 2 * index.spare <= MAX_SHORTLIST:
                options.append(index._with_effort(index.probes, 2 * index.spare))
            if not options:
                return None
            recall, index = max(((measure_recall(option), option) for option in options), key=lambda pair: pair[0])
        log.info(
            "approximate search scans %d of %d clusters, at a recall of %.3f", index.probes, self._index.nlist, recall
        )
        return index

    def select_top_k(self, queries: Array, table: Array, k: int, excluded: tuple[Array, Array]) -> Lists:
        """Approximate `ranking.select_top_k`. A query whose shortlist has fewer than k rows is searched exactly."""
        owners, rows = excluded
        # A length depends only on its own query, so that a list does not depend on the other users of a chunk.
        needed = self.spare + np.bincount(owners, minlength=len(queries))
        lengths = -(-needed // self.spare) * self.spare
        parts = [Lists(owners[:0], rows[:0], np.empty(0, table.dtype))]
        for length in np.unique(lengths[lengths <= 2 * MAX_SHORTLIST]).tolist():
            chosen = np.flatnonzero(lengths == length)
            block_count = math.ceil(len(chosen) * length * table.shape[1] / SHORTLIST_VALUES)
            blocks = np.array_split(chosen, min(len(chosen), block_count))
            parts += [self._rank_shortlists(queries, block, table, k, length, excluded) for block in blocks]
        found = merge_lists(parts, k)
        is_short = np.bincount(found.owners, minlength=len(queries)) < k
        short = np.flatnonzero(is_short)
        pairs = is_short[owners]
        exact = select_top_k(queries[short], table, k, (np.searchsorted(short, owners[pairs]), rows[pairs]))
        return merge_lists([found.take(~is_short[found.owners]), exact._replace(owners=short[exact.owners])], k)

    def _rank_shortlists(
        self, queries: Array, chosen: Array, table: Array, k: int, length: int, excluded: tuple[Array, Array]
    ) -> Lists:
        """List the best k rows of the shortlist of each of the `chosen` queries."""
        settings = import_faiss().SearchParametersIVF(nprobe=self.probes)
        shortlists = np.sort(self._index.search(_to_points(queries[chosen]), length, params=settings)[1])
        scores = np.einsum("nld,nd->nl", table.take(shortlists, axis=0), queries[chosen])
        is_excluded = np.isin(pair_keys(chosen[:, None], shortlists), pair_keys(*excluded))
        scores[is_excluded | (shortlists < 0)] = -np.inf  # Faiss pads with -1
        best = np.argsort(-scores, kind="stable")[:, :k]
        entries = (np.take_along_axis(column, best, axis=1).ravel() for column in (shortlists, scores))
        lists = Lists(np.repeat(chosen, k), *entries)
        return lists.take(lists.scores > -np.inf)


def build_index(table: Array) -> ItemIndex:
    """Cluster and quantize the rows of `table` (V, D). The same table always gives the same index."""
    faiss = import_faiss()
    width = _to_points(table[:1]).shape[1]
    clusters = round(math.sqrt(len(table)))
    index = faiss.index_factory(width, f"IVF{clusters},PQ{width // 2}x4fsr", faiss.METRIC_INNER_PRODUCT)
    index.cp.min_points_per_centroid = 1  # Faiss would print a warning
    index.cp.spherical = False
    points = _to_points(table)
    points -= points.mean(axis=0)  # changes all scores of a query equally
    # Long vectors win most searches, so they get most of the clusters and the finest quantization.
    weights = np.einsum("nd,nd->n", points, points).astype(np.float64) ** 2
    # The smallest of these keys are a weighted sample without replacement.
    arrivals = np.random.default_rng(0).exponential(size=len(points)) / (weights + np.finfo(np.float32).tiny)
    # Rows join the nearest cluster, and queries scan those with the highest product.
    index.quantizer.metric_type = faiss.METRIC_L2
    index.train(points[np.argsort(arrivals)[: TRAINING_ROWS * clusters]])
    index.add(points)
    index.quantizer.metric_type = faiss.METRIC_INNER_PRODUCT
    return ItemIndex(faiss.serialize_index(index))


def _to_points(vectors: Array) -> Array:
    """Copy vectors (N, D) to float32, and pad D with zeros to a multiple of 4 for product quantization."""
    return np.pad(vectors.astype(np.float32, copy=False), ((0, 0), (0, -vectors.shape[1] % 4)))
