"""Additive statistics of the input columns, relative to the histograms of a version's training data."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._typing import Array
from sparkdl.lake.validation.distribution import TOP_CATEGORIES, CategoryCounts, ColumnHistogram, NumericHistogram

# The positions of a column's sums. The counts of its buckets come first.
RARE = TOP_CATEGORIES
MISSING, UNKNOWN, NONZERO, LOG, SQUARED_LOG = range(RARE + 1, RARE + 6)
SIZE = SQUARED_LOG + 1
MIN_SCALE_ROWS = 10
# Writers spell whole numbers and booleans differently.
SPELLINGS = ((r"^(-?\d+)\.0$", r"\1"), ("^(True|TRUE)$", "true"), ("^(False|FALSE)$", "false"))


class ColumnMeasurement(NamedTuple):
    """How some rows of a column compare with the training data.

    Attributes:
        rows: Number of rows.
        drift: Population stability index.
        chance: The index that the sample sizes alone can explain.
        missing: Fraction of missing values.
        unknown: Fraction of unseen categories, or of numbers outside the expected range.
        scale: Mean logarithm of the nonzero magnitudes, which a change of unit shifts. None if there are too few.
        scale_error: Standard error of `scale`.
    """

    rows: int
    drift: float
    chance: float
    missing: float
    unknown: float
    scale: float | None = None
    scale_error: float = 0.0


class EncodedColumn(NamedTuple):
    """Each row's position among the sums (N,), whether its value is unknown (N,), and its log magnitude or NaN (N,)."""

    buckets: Array
    is_unknown: Array
    logs: Array

    def add_up(self, rows: Array) -> Array:
        """Return the sums (SIZE,) of the rows at these positions."""
        sums = np.bincount(self.buckets[rows], minlength=SIZE).astype(np.float64)
        logs = self.logs[rows]
        logs = logs[np.isfinite(logs)]
        sums[UNKNOWN:] = self.is_unknown[rows].sum(), len(logs), logs.sum(), logs @ logs
        return sums


@dataclass(frozen=True)
class ColumnReference:
    """A column's histogram in the training data, and the range that `checks.ranges` gives it, if any."""

    histogram: ColumnHistogram
    limits: Sequence[float] | None = None

    @property
    def kind(self) -> str:
        """The field of `ColumnNamesByType` that says how to select the column."""
        if isinstance(self.histogram, CategoryCounts):
            return "categories"
        return "others" if self.histogram.low is None else "numbers"

    @property
    def expected_shares(self) -> Mapping[str, float]:
        """The fractions of missing and of unknown values to expect in new rows from the same distribution."""
        histogram = self.histogram
        total = max(1.0, histogram.total_row_count)
        unknown = 0
        if isinstance(histogram, CategoryCounts):  # Good-Turing: values that occurred once predict the unseen ones
            unknown = histogram.others + sum(count == 1 for count in histogram.counts.values())
        return {"missing": histogram.missing / total, "unknown": unknown / total}

    def encode(self, values: pa.ChunkedArray, parsed: pa.ChunkedArray | None) -> EncodedColumn:
        """Encode a column of `select_checked_values`. If that only flags nulls, `parsed` may have its numbers."""
        histogram = self.histogram
        no_logs = np.full(len(values), np.nan)
        if isinstance(histogram, CategoryCounts):
            known = _unify_spelling(pa.array(list(histogram.counts), pa.string()))
            index = pc.index_in(_unify_spelling(values.cast(pa.string())), known).fill_null(-1).to_numpy()
            is_missing = values.is_null().to_numpy()
            buckets = np.where(index < 0, RARE, np.minimum(index, RARE))
            return EncodedColumn(np.where(is_missing, MISSING, buckets), (index < 0) & ~is_missing, no_logs)
        if histogram.low is None or histogram.high is None:
            logs = no_logs if parsed is None else _compute_log_magnitudes(parsed.to_numpy())
            return EncodedColumn(np.where(values.to_numpy(), MISSING, 0), np.zeros(len(values), bool), logs)
        x = values.to_numpy()
        is_present = np.isfinite(x)
        low, high = self.limits or (histogram.low, histogram.high)
        buckets = np.where(is_present, np.searchsorted(histogram.edges, x), MISSING)
        return EncodedColumn(buckets, is_present & ((x < low) | (x > high)), _compute_log_magnitudes(x))

    def measure(self, sums: Array) -> ColumnMeasurement:
        """Compare the total of `EncodedColumn.add_up` with the training data."""
        before = self.histogram
        missing = int(sums[MISSING])
        if isinstance(before, CategoryCounts):
            counts = dict(zip(before.counts, map(int, sums[:RARE]), strict=False))
            comparison = before.compare_with(CategoryCounts(counts, missing, int(sums[RARE])))
        else:
            buckets = tuple(sums[: len(before.counts)].tolist())
            comparison = before.compare_with(NumericHistogram(before.edges, buckets, missing))
        rows = int(sums[:UNKNOWN].sum())
        unknown = float(sums[UNKNOWN]) / rows
        result = ColumnMeasurement(rows, comparison.stability, comparison.chance, missing / rows, unknown)
        count, total, squares = sums[NONZERO:].tolist()
        if count < MIN_SCALE_ROWS:
            return result
        variance = max(0.0, squares - total**2 / count) / (count - 1)
        return result._replace(scale=total / count, scale_error=math.sqrt(variance / count))


def _compute_log_magnitudes(x: Array) -> Array:
    with np.errstate(divide="ignore"):
        return np.asarray(np.log(np.abs(x)))


def _unify_spelling(values: pa.Array) -> pa.Array:
    for pattern, replacement in SPELLINGS:
        values = pc.replace_substring_regex(values, pattern, replacement)
    return values
