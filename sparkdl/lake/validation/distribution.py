"""Column histograms, and the population stability index between two of them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.spec import MIN_STORED_ROWS
from sparkdl.lake.formatting import format_number

BUCKETS = 10  # per numeric column
TOP_CATEGORIES = 20  # the most frequent categories each get a bucket
MAX_CATEGORIES = 10_000  # distinct categories stored per column
FALSE_ALARM_RATE = 0.001  # of the drift check, per column and run


class HistogramComparison(NamedTuple):
    """A column's reference and current distribution: bucket names, row fractions and population stability index.

    `chance` is the index that two samples of these sizes from one distribution exceed with `FALSE_ALARM_RATE`.
    """

    names: tuple[str, ...]
    before: tuple[float, ...]
    now: tuple[float, ...]
    stability: float
    chance: float = 0.0


@dataclass(frozen=True)
class NumericHistogram:
    """Histogram of a numeric column. Bucket i counts edges[i-1] < x <= edges[i]; the outer two are unbounded.

    `low` and `high` are the minimum and maximum, or None if all values are missing.
    """

    edges: tuple[float, ...]
    counts: tuple[float, ...]
    missing: int
    low: float | None = None
    high: float | None = None

    @property
    def total_row_count(self) -> float:
        """Total number of rows, including those with a missing value."""
        return sum(self.counts) + self.missing

    def plus(self, later: NumericHistogram) -> NumericHistogram:
        """Add a histogram that has the same bucket edges."""
        counts = tuple(a + b for a, b in zip(self.counts, later.counts, strict=True))
        ends = [end for end in (self.low, self.high, later.low, later.high) if end is not None]
        return NumericHistogram(
            self.edges, counts, self.missing + later.missing, min(ends, default=None), max(ends, default=None)
        )

    def compare_with(self, later: NumericHistogram) -> HistogramComparison:
        """Compare this reference histogram with a later one that has the same bucket edges."""
        inner = [f"{format_number(a)} to {format_number(b)}" for a, b in pairwise(self.edges)]
        names = ["present"]
        if self.edges:
            names = [f"to {format_number(self.edges[0])}", *inner, f"above {format_number(self.edges[-1])}"]
        return _compare_bucket_counts([*names, "missing"], [*self.counts, self.missing], [*later.counts, later.missing])


@dataclass(frozen=True)
class CategoryCounts:
    """Histogram of a categorical column, most frequent first. `others` counts rows with untracked values."""

    counts: Mapping[str, int]
    missing: int
    others: int = 0

    @property
    def total_row_count(self) -> float:
        """Total number of rows, including those with a missing value."""
        return sum(self.counts.values()) + self.missing + self.others

    @property
    def expected_unseen_share(self) -> float:
        """The Good-Turing estimate of the share of new rows whose category is not among the stored ones."""
        least = MIN_STORED_ROWS if self.others else 1
        return (self.others + sum(n for n in self.counts.values() if n <= least)) / max(1.0, self.total_row_count)

    def plus(self, later: CategoryCounts) -> CategoryCounts:
        """Add another histogram, keeping only the most frequent categories."""
        both = Counter(self.counts) + Counter(later.counts)
        kept = dict(sorted(both.items(), key=lambda item: (-item[1], item[0]))[:MAX_CATEGORIES])
        others = self.others + later.others + both.total() - sum(kept.values())
        return CategoryCounts(kept, self.missing + later.missing, others)

    def drop_rare(self, min_rows: int) -> CategoryCounts:
        """Count the categories with fewer than `min_rows` rows as `others`."""
        kept = {value: n for value, n in self.counts.items() if n >= min_rows}
        return CategoryCounts(kept, self.missing, self.others + sum(self.counts.values()) - sum(kept.values()))

    def count_unseen_categories(self, later: CategoryCounts) -> dict[str, int]:
        """Return the row count of each category that occurs in the histogram `later` but not in this one.

        Return {} if this histogram is full, because new categories then cannot be identified.
        """
        return (
            {}
            if len(self.counts) >= MAX_CATEGORIES
            else {value: n for value, n in later.counts.items() if value not in self.counts}
        )

    def compare_with(self, later: CategoryCounts) -> HistogramComparison:
        """Compare this histogram with a later one. Categories that are rare in this one share a single bucket."""
        names = [*self.counts][:TOP_CATEGORIES]
        before, now = ([d.counts.get(name, 0) for name in names] for d in (self, later))
        rest = [d.total_row_count - d.missing - sum(known) for d, known in ((self, before), (later, now))]
        return _compare_bucket_counts(
            [*names, "others", "missing"], [*before, rest[0], self.missing], [*now, rest[1], later.missing]
        )


ColumnHistogram = NumericHistogram | CategoryCounts


def choose_bucket_edges(x: Array) -> tuple[float, ...]:
    """Choose histogram edges that divide the values x (N,) into at most `BUCKETS` similarly full buckets.

    If there are few distinct values, each gets its own bucket. A very frequent value also gets its own bucket.
    """
    values, counts = np.unique(x[np.isfinite(x)], return_counts=True)
    if len(values) <= BUCKETS:
        return tuple(values[:-1].tolist())
    edges = []
    filled = 0
    target = counts.sum() / BUCKETS
    for value, count, following in zip(values, counts, counts[1:], strict=False):
        filled += count
        if filled >= target or following >= target:
            edges.append(float(value))
            filled = 0
    return tuple(edges[: BUCKETS - 1])


def population_stability_index(before: Sequence[float], now: Sequence[float]) -> float:
    """Compute the population stability index of two histograms: sum_i (q_i - p_i) ln(q_i / p_i).

    p and q are the bucket fractions after adding 1/2 to every count, which keeps empty buckets finite. By convention
    0.1 is a moderate shift and 0.25 a large one (Siddiqi, Credit Risk Scorecards, 2006).
    """
    p, q = (np.asarray(counts, np.float64) + 0.5 for counts in (before, now))
    p, q = p / p.sum(), q / q.sum()
    return float(np.sum((q - p) * np.log(q / p)))


def _compare_bucket_counts(names: Sequence[str], before: Sequence[float], now: Sequence[float]) -> HistogramComparison:
    """Compare two lists of bucket counts, dropping buckets that are empty in both."""
    used = [(name, a, b) for name, a, b in zip(names, before, now, strict=True) if a or b]
    if not used:
        return HistogramComparison((), (), (), 0.0)
    kept, old, new = zip(*used, strict=True)
    shares = [tuple(n / max(sum(counts), 1) for n in counts) for counts in (old, new)]
    chance = _compute_critical_index(len(kept), sum(old), sum(new))
    return HistogramComparison(kept, shares[0], shares[1], population_stability_index(old, new), chance)


def _compute_critical_index(buckets: int, n: float, m: float) -> float:
    """Return the population stability index that samples of n and m rows exceed by chance with `FALSE_ALARM_RATE`.

    Without drift, the index is about (1/n + 1/m) times a chi-squared variable with `buckets` - 1 degrees of freedom
    (Yurdakul 2018). The quantile of that variable is the approximation of Wilson and Hilferty (1931).
    """
    freedom = max(buckets - 1, 1)
    variance = 2 / (9 * freedom)
    cube_root = 1 - variance + NormalDist().inv_cdf(1 - FALSE_ALARM_RATE) * math.sqrt(variance)
    return freedom * cube_root**3 * (1 / max(n, 1) + 1 / max(m, 1))
