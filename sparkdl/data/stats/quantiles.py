"""One-pass quantiles: exact up to at least 10,000 rows, and estimated from a sample beyond that.

The sample consists of the rows with the smallest priorities. These are hashes that differ between the copies of a row,
so the sample is uniform, and does not depend on how the data was partitioned.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array

MIN_ROWS, MAX_ROWS, TARGET_BYTES = 10_000, 100_000, 16 << 20  # bounds on the sample size


class RowSample:
    """A fixed-size pseudo-random sample of rows, for estimating quantiles.

    It keeps the rows with the smallest hashes (a bottom-k sketch), so samples of different partitions can be merged.
    """

    def __init__(self, columns: int, *, rows: int | None = None) -> None:
        self.rows = rows or int(np.clip(TARGET_BYTES // (8 * max(columns, 1)), MIN_ROWS, MAX_ROWS))
        self._h, self._x = [np.empty(0, np.uint64)], [np.empty((0, columns))]
        self._buffered_rows = 0
        self._limit: np.uint64 | None = None  # only smaller hashes count

    def add(self, h: Array, x: Array) -> None:
        """Add candidate rows x (N, D) with hashes h (N,). Only the rows with the smallest hashes are kept."""
        if self._limit is not None:
            kept = h < self._limit
            h, x = h[kept], x[kept]
        self._h.append(h)
        self._x.append(x)
        self._buffered_rows += len(h)
        if self._buffered_rows > 2 * self.rows:
            self._keep_rows_with_smallest_hashes()

    @property
    def row_hashes(self) -> Array:
        """Hashes of the sampled rows, ascending."""
        self._keep_rows_with_smallest_hashes()
        return self._h[0]

    @property
    def feature_matrix(self) -> Array:
        """The feature values of the sampled rows, as a matrix (rows, columns) sorted by row hash."""
        self._keep_rows_with_smallest_hashes()
        return self._x[0]

    def _keep_rows_with_smallest_hashes(self) -> None:
        """Sort the buffered rows by hash and truncate them to the sample size."""
        if len(self._h) > 1:
            h, x = np.concatenate(self._h), np.concatenate(self._x)
            order = np.argsort(h, kind="stable")[: self.rows]
            self._h, self._x, self._buffered_rows = [h[order]], [x[order]], len(order)
            self._limit = self._h[0][-1] if len(order) == self.rows else None

    def merge(self, other: RowSample) -> None:
        """Add the rows of another sample, in place."""
        self.add(other.row_hashes, other.feature_matrix)

    def to_json(self) -> dict[str, Any]:
        """Return a JSON-serializable dict. Arrays are Base64-encoded, as float32 if that is lossless."""
        x = np.ascontiguousarray(self.feature_matrix)
        with np.errstate(over="ignore"):
            small = x.astype(np.float32)
        x = small if np.array_equal(small, x, equal_nan=True) else x
        hashes = base64.b64encode(self.row_hashes.tobytes()).decode()
        values = base64.b64encode(x.tobytes()).decode()
        return {"columns": x.shape[1], "rows": self.rows, "h": hashes, "type": x.dtype.name, "x": values}

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> RowSample:
        """Rebuild a sample from the output of `to_json`."""
        new = cls(data["columns"], rows=data.get("rows"))
        h = np.frombuffer(base64.b64decode(data["h"]), np.uint64)
        x = np.frombuffer(base64.b64decode(data["x"]), data["type"]).astype(np.float64)
        new.add(h, x.reshape(len(h), data["columns"]))
        return new


def hide_rare_numbers(x: Array, min_rows: int) -> Array:
    """Return x (N,) without the values of fewer than `min_rows` rows, so that its range and quantiles reveal no row.

    Adjacent rare values are replaced by the means of groups of `min_rows` rows (microaggregation). A smaller group
    takes the nearest remaining value. If only one remains, the group keeps the order of magnitude of its distance, so
    that a rare flag stays visible. The order of the values is preserved, and so is NaN. If x has fewer than `min_rows`
    numbers, the result is all NaN.
    """
    is_present = ~np.isnan(x)
    hidden = np.full(len(x), np.nan)
    if is_present.sum() < min_rows:
        return hidden
    values, which, counts = np.unique(x[is_present].astype(np.float64), return_inverse=True, return_counts=True)
    is_rare = counts < min_rows
    repeats = counts[is_rare]
    group = _cut_runs(np.cumsum(~is_rare)[is_rare].repeat(repeats), min_rows)
    rows = np.bincount(group)
    means = np.bincount(group, values[is_rare].repeat(repeats) / rows[group])
    is_small = rows < min_rows
    kept = np.union1d(values[~is_rare], means[~is_small])
    if len(kept) > 1:
        means[is_small] = kept[np.searchsorted(kept[:-1] / 2 + kept[1:] / 2, means[is_small])]
    else:
        distances = means[is_small] - kept
        means[is_small] = kept + np.sign(distances) * 10 ** np.ceil(np.log10(np.abs(distances))).clip(max=308)
    values[is_rare] = means[group[repeats.cumsum() - repeats]]
    hidden[is_present] = values[which]
    return hidden


def _cut_runs(run: Array, size: int) -> Array:
    """Cut each run of equal, ascending indices (N,) into groups of `size`, and return the index of each one's group.

    The first group of a run takes the remainder, so that upper tails lose least.
    """
    lengths = np.bincount(run)
    remaining = lengths.cumsum()[run] - np.arange(len(run))
    before = lengths[run] - remaining
    return np.asarray(np.cumsum((before == 0) | ((before >= size) & (remaining % size == 0))) - 1)


def resample_by_weight(w: Array) -> Array:
    """Return N indices, in which each occurs in proportion to its weight w (N,), rounded up or down."""
    totals = np.cumsum(w)
    return np.asarray(np.searchsorted(totals, (np.arange(len(w)) + 0.5) / len(w) * totals[-1:].sum()))


def weigh_values(x: Array, w: Array | None) -> Array:
    """Return as many values as x (N,) has besides NaN, with the quantiles under the weights w and the same extremes."""
    present = np.flatnonzero(~np.isnan(x))
    if w is None or not len(present):
        return x[present]
    order = present[np.argsort(x[present], kind="stable")]
    chosen = order[resample_by_weight(w[order])]
    chosen[[0, -1]] = order[[0, -1]]
    return np.asarray(x[chosen])


def compute_bin_edges(x: Array, bins: int) -> Array:
    """Compute the ascending edges of at most `bins` quantile bins for x (N,).

    If there are few distinct values, each value is an edge. Otherwise each value's count is capped at N / bins, so that
    a very frequent value cannot use up the bins.
    """
    values, counts = np.unique(x, return_counts=True)
    if len(values) == 0:
        return np.array([0.0, 1.0])
    if len(values) == 1:
        return np.array([values[0], max(values[0] + 1.0, np.nextafter(values[0], np.inf))])  # beyond 2**53, 1 is lost
    if len(values) <= bins + 1:
        return values
    weights = np.minimum(counts, counts.sum() / bins)
    middles = np.cumsum(weights) - weights / 2
    wanted = np.linspace(middles[0], middles[-1], bins + 1)
    return np.unique(values[np.searchsorted(middles, wanted).clip(max=len(values) - 1)])


def compute_bin_edge_ranks(knots: Array, x: Array) -> Array:
    """Compute the lookup table of a quantile transform: the rank of each bin edge (`knots`) among the values x.

    Ranks are standardized so that the transformed x has mean 0 and variance 1. Ties get their average rank.
    """
    x = np.sort(x)
    if not len(x):
        return np.zeros(len(knots))
    ranks = (np.searchsorted(x, knots, "left") + np.searchsorted(x, knots, "right")) / (2 * len(x))
    row_ranks = np.interp(x, knots, ranks)
    return np.asarray((ranks - row_ranks.mean()) / (row_ranks.std() or 1.0))
