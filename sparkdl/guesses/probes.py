"""Linear probes that test whether the integers in a list predict the label better as ids or as numeric values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from itertools import chain

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.columns.labels.strings import find_label_unit, split_numbers_and_words, standardize_numbers
from sparkdl.read.io.arrow import is_list, is_number, is_text
from sparkdl.read.io.normalize import decode_arrow_encodings
from sparkdl.read.io.quantities import rewrite_as_numbers

MAX_CLASSES = 20
MAX_IDS = 2000
END_VALUES = 16  # of each end of a list, which the probe of amounts reads by position


def probe_readings(rows: Sequence[Sequence[int]], labels: Sequence[pa.ChunkedArray]) -> tuple[float, float, int]:
    """Fit two linear probes that predict the labels from integer lists, read as token ids and as numeric values.

    Return (R² as ids, R² as numeric values, number of rows used). Each R² is cross-validated, and counts only the gain
    over a probe that sees just the list lengths.
    """
    # A copy of a row would give its label away.
    kept = list({tuple(row): i for i, row in enumerate(rows) if row}.values())
    if not kept or not labels:
        return 0.0, 0.0, 1
    columns = [_encode_labels(decode_arrow_encodings(each.combine_chunks()).take(kept)) for each in labels]
    y = np.hstack(columns).astype(float)
    if (y == y[0]).all():
        return 0.0, 0.0, 1
    y -= y.mean(axis=0)
    rows = [rows[i] for i in kept]
    sizes = np.array(list(map(len, rows)))
    lengths = _compute_kernel(sizes[:, None] > np.unique(sizes))
    baseline = _score(lengths, y)
    as_ids = _score(lengths + _compute_kernel(_count_ids(rows, MAX_IDS)), y)
    as_amounts = _score(lengths + _compute_kernel(_describe_amounts(rows)), y)
    return max(as_ids - baseline, 0.0), max(as_amounts - baseline, 0.0), len(rows)


def _encode_labels(labels: pa.Array) -> Array:
    """Return targets (N, K): the ranks of numbers, or else indicators of the commonest classes or tags."""
    if is_text(labels.type) and split_numbers_and_words(labels.unique().drop_null().to_pylist()):
        labels = standardize_numbers(rewrite_as_numbers(labels, find_label_unit(labels))).cast(pa.float64())
    values = labels.to_pylist()
    rows = [each or () for each in values] if is_list(labels.type) else [[each] for each in values]
    element = labels.type.value_type if is_list(labels.type) else labels.type
    if not is_number(element) or len(set(map(len, rows))) > 1 or len({*chain(*rows)}) <= MAX_CLASSES:
        return _count_ids([list(map(str, row)) for row in rows], MAX_CLASSES)
    numbers = np.array(rows, float)
    return np.column_stack([np.searchsorted(np.sort(each), each) / len(each) for each in numbers.T])


def _count_ids(rows: Sequence[Sequence[Hashable]], most: int) -> Array:
    """Return the log counts (N, V) of the `most` most frequent values in each row."""
    columns = {value: i for i, (value, _) in enumerate(Counter(chain(*rows)).most_common(most))}
    indices = ([columns[value] for value in row if value in columns] for row in rows)
    return np.log1p([np.bincount(each, minlength=len(columns)) for each in indices])


def _describe_amounts(rows: Sequence[Sequence[int]]) -> Array:
    """Return scaled features (N, D) of each list: its first and last values, sum, mean and standard deviation."""
    x = np.zeros((len(rows), 2 * END_VALUES + 3))
    for features, row in zip(x, rows, strict=True):
        values = np.array(row, float)
        count = min(len(values), END_VALUES)
        features[:count] = values[:count]
        features[END_VALUES : END_VALUES + count] = values[::-1][:count]
        features[-3:] = values.sum(), values.mean(), values.std()
    x = np.hstack([x, np.arcsinh(x)])  # which tames heavy tails
    return np.asarray(x / np.maximum(x.std(axis=0), 1e-9))


def _compute_kernel(x: Array) -> Array:
    """Return the Gram matrix (N, N) of the centered rows of x, scaled to a mean of 1 on the diagonal."""
    x = x - x.mean(axis=0)
    return np.asarray(x @ x.T * len(x) / max(np.square(x).sum(), 1e-9))


def _score(kernel: Array, y: Array) -> float:
    """Return the leave-one-out R² of a ridge regression on centered targets y (N, K)."""
    inverse = np.linalg.inv(kernel + 1 + np.eye(len(y)))  # the constant fits the intercept
    residuals = inverse @ y / np.diag(inverse)[:, None]
    return float(1 - np.square(residuals).sum() / np.square(y).sum())
