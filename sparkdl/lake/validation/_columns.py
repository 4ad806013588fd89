"""Tests of one partition's column against the same column in other partitions.

A partition is compared with the most similar other one, so that a recurring pattern such as Sundays passes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.typing import Array
from sparkdl.lake.formatting import format_number
from sparkdl.read.io.arrow import is_text

MIN_ROWS = 10
FEW_ROWS = 3  # these show only a gross error
MOST = 0.9  # of the rows
FEATURE_FACTOR = 5.0  # from the most similar partition; the wind of a storm stays below it
RANGE_MARGIN = 0.5  # share of the usual range by which the typical value must exceed it
RANGE_PARTITIONS = 4  # fewer do not show the usual range, as two calm days do not show a windy one
MAX_UNSEEN = 0.5  # share of new values in an ordinary partition, above which a column holds identifiers
NUMBER = r"^[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?$"


def read_present_values(column: pa.ChunkedArray, missing: Collection[str], is_number: bool) -> pa.ChunkedArray:
    """Return the values that are not missing, as finite doubles if `is_number`."""
    if is_text(column.type):
        column = pc.utf8_trim_whitespace(column)
        column = column.filter(pc.invert(pc.is_in(column, pa.array(missing, column.type))))
        column = column.filter(pc.match_substring_regex(column, NUMBER)) if is_number else column
    if is_number:
        column = column.cast(pa.float64(), safe=False)
        column = column.filter(pc.is_finite(column))
    return column.drop_null()


def describe_odd_numbers(new: Array, usual: Sequence[Array]) -> str | None:
    """Say how the numbers (N,) differ from those of the `usual` partitions, oldest first, if their unit seems wrong."""
    usual = [x for x in usual if len(x) >= MIN_ROWS]
    if len(new) < MIN_ROWS or len(usual) < 2 or _follows_time(usual):
        return None
    if factor := measure_rescaling((new, None), [(x, None) for x in usual], FEATURE_FACTOR):
        return describe_factor(factor)
    lows, highs = np.transpose([np.quantile(x, [0.02, 0.98]) for x in usual])
    excess = np.maximum(lows.min() - new, new - highs.max())
    margin = RANGE_MARGIN * max(1, RANGE_PARTITIONS / len(usual)) ** 2
    if np.mean(excess > 0) >= MOST and np.median(excess) > margin * (highs.max() - lows.min()):
        return "are far outside the usual range"
    return None


def is_negated(new: Array, usual: Sequence[Array], fewest: int = MIN_ROWS) -> bool:
    """Return whether the values (N,) have the opposite sign of those in the `usual` partitions, and a similar size."""
    known = np.concatenate(usual)
    if np.count_nonzero(new) < fewest or np.count_nonzero(known) < MIN_ROWS:
        return False
    has_other_sign = np.sign(new[new != 0]).mean() * np.sign(known[known != 0]).mean() < -MOST
    return bool(has_other_sign and new.mean() / known.mean() < -0.5 and all(x.sum() * new.sum() <= 0 for x in usual))


def has_unseen_categories(new: Array, usual: Sequence[Array]) -> bool:
    """Return whether nearly all values (N,) are new, in a column that holds neither identifiers nor a date."""
    if len(new) < MIN_ROWS or len(usual) < 2 or np.median([len({*values}) for values in usual]) < 2:
        return False
    seen = set[str]()
    shares = []
    for values in filter(len, (*usual, new)):
        shares.append(np.mean([value not in seen for value in values]))
        seen.update(values)
    return bool(shares[-1] >= MOST and max(shares[len(shares) // 2 : -1], default=1) < MAX_UNSEEN)


def measure_rescaling(
    new: tuple[Array, Array | None], usual: Sequence[tuple[Array, Array | None]], least: float, fewest: int = MIN_ROWS
) -> float | None:
    """Return the factor by which a partition's values differ in scale from all `usual` ones, or None if under `least`.

    Each partition is given as its values and their predictions, or None. A change that was predicted does not count,
    and neither does a partition with under `fewest` nonzero values.
    """
    size, error = _measure_log_size(*new, fewest)
    sizes = np.array([_measure_log_size(*each, fewest)[0] for each in usual])
    sizes = sizes[np.isfinite(sizes)]
    if not len(sizes):
        return None
    typical = np.median(sizes)
    limit = max(math.log(least), 2.5 * error, 3 * np.median(np.abs(sizes - typical)))
    return math.exp(size - typical) if np.abs(sizes - size).min() > limit else None


def describe_factor(factor: float) -> str:
    """Describe a change of scale."""
    return f"are {format_number(max(factor, 1 / factor), 2)} times {'larger' if factor > 1 else 'smaller'} than usual"


def _measure_log_size(values: Array, predictions: Array | None, fewest: int) -> tuple[float, float]:
    """Return the log of the size of the nonzero values, relative to that of any predictions, and its standard error.

    The size is the squared mean of the square roots, which suits both counts and heavy tails.
    """
    is_used = values != 0
    roots = np.sqrt(np.abs(values[is_used]))
    expected = np.ones_like(roots) if predictions is None else np.sqrt(np.abs(predictions[is_used]))
    if len(roots) < fewest or not expected.any():
        return math.nan, math.nan
    error = np.std(roots / roots.mean() - expected / expected.mean()) / math.sqrt(len(roots))
    return 2 * math.log(roots.mean() / expected.mean()), 2 * float(error)


def _follows_time(partitions: Sequence[Array]) -> bool:
    """Return whether a column is constant within partitions, like a month, or rises or falls steadily across them."""
    if np.median([len(np.unique(x)) for x in partitions]) < 2:
        return True
    low, middle, high = np.transpose([np.quantile(x, [0.25, 0.5, 0.75]) for x in partitions])
    steps = np.diff(middle)
    return bool(abs(steps.sum()) > max(MOST * np.abs(steps).sum(), np.median(high - low)))
