"""How a column's values are spread over buckets, and how far two such distributions are from each other."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array

__all__ = ["CategoryCounts", "ColumnHistogram", "Compared", "NumberBuckets", "edges_of", "population_stability"]

BUCKETS = 10  # of numbers
NAMED = 20  # most frequent categories that are buckets of their own
KEPT = 10_000  # categories that are remembered


class Compared(NamedTuple):
    """The names of the buckets, the shares of the rows in each before and now, and the population stability index."""

    names: tuple[str, ...]
    before: tuple[float, ...]
    now: tuple[float, ...]
    stability: float


@dataclass(frozen=True)
class NumberBuckets:
    """Numbers x by buckets: the i-th counts edges[i-1] < x <= edges[i], the first and the last have one edge.

    low, high: the smallest and the largest number; None where there are none.
    """

    edges: tuple[float, ...]
    counts: tuple[float, ...]
    missing: int
    low: float | None = None
    high: float | None = None

    @property
    def rows(self) -> float:
        """All rows."""
        return sum(self.counts) + self.missing

    def plus(self, later: NumberBuckets) -> NumberBuckets:
        """Both together; both have the same edges."""
        counts = tuple(a + b for a, b in zip(self.counts, later.counts, strict=True))
        ends = [end for end in (self.low, self.high, later.low, later.high) if end is not None]
        return NumberBuckets(
            self.edges, counts, self.missing + later.missing, min(ends, default=None), max(ends, default=None)
        )

    def compared(self, later: NumberBuckets) -> Compared:
        """This distribution, and a later one with the same edges."""
        inner = [f"{a:.4g} to {b:.4g}" for a, b in pairwise(self.edges)]
        names = [f"to {self.edges[0]:.4g}", *inner, f"above {self.edges[-1]:.4g}"] if self.edges else ["there"]
        return _compared([*names, "missing"], [*self.counts, self.missing], [*later.counts, later.missing])


@dataclass(frozen=True)
class CategoryCounts:
    """How often each value occurs, the most frequent first; others: rows with values beyond those remembered."""

    counts: Mapping[str, int]
    missing: int
    others: int = 0

    @property
    def rows(self) -> float:
        """All rows."""
        return sum(self.counts.values()) + self.missing + self.others

    def plus(self, later: CategoryCounts) -> CategoryCounts:
        """Both together."""
        both = Counter(self.counts) + Counter(later.counts)
        kept = dict(sorted(both.items(), key=lambda item: (-item[1], item[0]))[:KEPT])
        others = self.others + later.others + both.total() - sum(kept.values())
        return CategoryCounts(kept, self.missing + later.missing, others)

    def unseen(self, later: CategoryCounts) -> dict[str, int]:
        """The later one's values that this one does not have; none where it may have forgotten some."""
        return {} if self.others else {value: n for value, n in later.counts.items() if value not in self.counts}

    def compared(self, later: CategoryCounts) -> Compared:
        """This distribution and a later one: the most frequent values of this one, and all others together."""
        names = [*self.counts][:NAMED]
        before, now = ([d.counts.get(name, 0) for name in names] for d in (self, later))
        rest = [d.rows - d.missing - sum(known) for d, known in ((self, before), (later, now))]
        return _compared(
            [*names, "others", "missing"], [*before, rest[0], self.missing], [*now, rest[1], later.missing]
        )


ColumnHistogram = NumberBuckets | CategoryCounts


def edges_of(x: Array) -> tuple[float, ...]:
    """Edges of at most BUCKETS buckets for numbers x (N,): one for each value if they are few, else about equal ones.

    A value that is more frequent than a bucket should be ends one, so that what lies above it has others.
    """
    values, counts = np.unique(x[np.isfinite(x)], return_counts=True)
    if len(values) <= BUCKETS:
        return tuple(values[:-1].tolist())
    edges, held, wanted = [], 0, counts.sum() / BUCKETS
    for value, count, following in zip(values, counts, counts[1:], strict=False):
        held += count
        if held >= wanted or following >= wanted:
            edges.append(float(value))
            held = 0
    return tuple(edges[: BUCKETS - 1])


def population_stability(before: Sequence[float], now: Sequence[float]) -> float:
    """The population stability index of counts in the same buckets: sum_i (q_i - p_i) ln(q_i / p_i).

    p and q are the shares before and now, of counts each raised by 1/2, so that empty buckets have shares, too. From
    0.1 on a change is called moderate, from 0.25 on large (Siddiqi, Credit Risk Scorecards, 2006).
    """
    p, q = (np.asarray(counts, np.float64) + 0.5 for counts in (before, now))
    p, q = p / p.sum(), q / q.sum()
    return float(np.sum((q - p) * np.log(q / p)))


def _compared(names: Sequence[str], before: Sequence[float], now: Sequence[float]) -> Compared:
    """Buckets that are empty before and now are left out: they say nothing."""
    used = [(name, a, b) for name, a, b in zip(names, before, now, strict=True) if a or b]
    if not used:
        return Compared((), (), (), 0.0)
    kept, old, new = zip(*used, strict=True)
    shares = [tuple(n / max(sum(counts), 1) for n in counts) for counts in (old, new)]
    return Compared(kept, shares[0], shares[1], population_stability(old, new))
