"""Additive statistics of the input columns, relative to the histograms of a version's training data."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.lake.monitoring.reading import ColumnReader
from sparkdl.lake.validation.distribution import TOP_CATEGORIES, CategoryCounts, ColumnHistogram, NumericHistogram
from sparkdl.read.io.normalize import null_mask, parse_floats, trim_and_mask_missing

# The positions of a column's sums. The counts of its buckets come first.
RARE = TOP_CATEGORIES
UNREAD = RARE  # of a column without a histogram: missing for the model, but present in the training statistics
MISSING, UNKNOWN, NONZERO, LOG, SQUARED_LOG = range(RARE + 1, RARE + 6)
SIZE = SQUARED_LOG + 1
MIN_SCALE_ROWS = 10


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
    """A column in the training data.

    Attributes:
        histogram: Its distribution. Categories are spelled as in the lake.
        reader: The model's conversion of its values. Without one, only missing values are counted.
        limits: The range that `checks.ranges` gives it, if any.
        categories: What `reader` makes of each category of the histogram.
    """

    histogram: ColumnHistogram
    reader: ColumnReader | None
    limits: Sequence[float] | None = None
    categories: pa.Array | None = field(default=None, repr=False)

    @classmethod
    def from_histogram(
        cls, histogram: ColumnHistogram, reader: ColumnReader | None, limits: Sequence[float] | None
    ) -> ColumnReference:
        """Merge the categories that the model does not tell apart, under their most frequent spelling."""
        if reader is None or not isinstance(histogram, CategoryCounts):
            return cls(histogram, reader, limits)
        values = reader.read_categories(histogram).to_pylist()
        spellings = dict[object, str]()
        counts = Counter[str]()
        missing = histogram.missing
        for value, (text, count) in zip(values, histogram.counts.items(), strict=True):
            if value is None:
                missing += count
            else:
                counts[spellings.setdefault(value, text)] += count
        merged = CategoryCounts(dict(counts.most_common()), missing, histogram.others)
        return cls(merged, reader, limits, reader.read_categories(merged))

    @property
    def expected_shares(self) -> Mapping[str, float]:
        """The fractions of missing and of unknown values to expect in new rows from the same distribution."""
        histogram = self.histogram
        unknown = histogram.expected_unseen_share if isinstance(histogram, CategoryCounts) else 0.0
        return {"missing": histogram.missing / max(1.0, histogram.total_row_count), "unknown": unknown}

    def encode(self, stored: pa.Array) -> EncodedColumn:
        """Encode the stored values. Without a reader, it only matters which of them are null."""
        histogram = self.histogram
        values = stored if self.reader is None else self.reader.read(stored)
        is_missing = null_mask(values)
        no_logs = np.full(len(values), np.nan)
        if isinstance(histogram, CategoryCounts):
            index = pc.index_in(values, self.categories).fill_null(-1).to_numpy()
            buckets = np.where(index < 0, RARE, np.minimum(index, RARE))
            return EncodedColumn(np.where(is_missing, MISSING, buckets), (index < 0) & ~is_missing, no_logs)
        if histogram.low is None or histogram.high is None:
            # Numbers that training read from text have no histogram, but their unit can still change.
            has_scale = self.reader is not None and not self.reader.reads_times
            logs = _compute_log_magnitudes(_to_floats(values)) if has_scale else no_logs
            buckets = np.where(is_missing, MISSING, 0)
            if self.reader is not None and histogram.counts[0]:
                buckets[is_missing & ~null_mask(trim_and_mask_missing(stored, self.reader.missing))] = UNREAD
            return EncodedColumn(buckets, np.zeros(len(values), bool), logs)
        x = self._round(_to_floats(values))
        is_present = np.isfinite(x)
        low, high = self._round(np.array(self.limits or (histogram.low, histogram.high), np.float64))
        buckets = np.where(is_present, np.searchsorted(histogram.edges, x), MISSING)
        return EncodedColumn(buckets, is_present & ((x < low) | (x > high)), _compute_log_magnitudes(x))

    def name_slices(self, stored: pa.Array) -> pa.Array:
        """Convert logged values to slice names. Values that the model reads as equal get the same name."""
        assert self.reader is not None
        values = self.reader.read(stored)
        if isinstance(self.histogram, CategoryCounts):
            known = pa.array(list(self.histogram.counts), pa.string())
            return pc.coalesce(known.take(pc.index_in(values, self.categories)), values.cast(pa.string()))
        if pa.types.is_floating(values.type):
            values = pa.array(self._round(_to_floats(values)), from_pandas=True)
        return values.cast(pa.string())

    def _round(self, x: Array) -> Array:
        """Round to float32 if the lake holds such fractions. Otherwise the 0.7 of a request is above the lake's 0.7."""
        assert isinstance(self.histogram, NumericHistogram)
        seen = np.array([*self.histogram.edges, self.histogram.low, self.histogram.high], np.float64)
        with np.errstate(over="ignore"):
            is_float32 = (seen.astype(np.float32) == seen).all() and (seen != seen.round()).any()
            return x.astype(np.float32) if is_float32 else x

    def measure(self, sums: Array) -> ColumnMeasurement:
        """Compare the total of `EncodedColumn.add_up` with the training data."""
        before = self.histogram
        missing = int(sums[MISSING])
        if isinstance(before, CategoryCounts):
            counts = dict(zip(before.counts, map(int, sums[:RARE]), strict=False))
            comparison = before.compare_with(CategoryCounts(counts, missing, int(sums[RARE])))
        else:
            first, *others = sums[: len(before.counts)].tolist()
            comparison = before.compare_with(NumericHistogram(before.edges, (first + sums[UNREAD], *others), missing))
            missing += int(sums[UNREAD])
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
        return np.asarray(np.log(np.abs(x), dtype=np.float64))


def _to_floats(values: pa.Array) -> Array:
    numbers = parse_floats(values) if pa.types.is_string(values.type) else values.cast(pa.float64(), safe=False)
    return np.asarray(numbers.to_numpy(zero_copy_only=False))
