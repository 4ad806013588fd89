"""Linear probes that tell whether a label depends on the identity or on the size of the integers in a list."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import chain

import numpy as np
import pyarrow as pa

from sparkdl._typing import Array
from sparkdl.data.io.arrow import is_number
from sparkdl.data.io.normalize import decode_arrow_encodings

MAX_CLASSES = 20
MAX_IDS = 2000
END_VALUES = 16  # of each end of a list, which the probe of amounts reads by position


def probe_readings(rows: Sequence[Sequence[int]], labels: pa.ChunkedArray | None) -> tuple[float, float, int]:
    """Return the shares of the labels' variance that lists explain as ids and as amounts, and the rows used.

    Both shares are cross-validated, and count only what the lengths of the lists leave unexplained.
    """
    values = None if labels is None else decode_arrow_encodings(labels.combine_chunks())
    if values is None or pa.types.is_nested(values.type):
        return 0.0, 0.0, 1
    # A copy of a row would give its label away.
    is_labeled = values.is_null(nan_is_null=True).to_numpy(zero_copy_only=False) == 0
    kept = list({tuple(row): i for i, row in enumerate(rows) if row and is_labeled[i]}.values())
    values = values.take(pa.array(kept, pa.int64()))
    if len(values.unique()) < 2:
        return 0.0, 0.0, 1
    y = _encode_labels(values)
    rows = [rows[i] for i in kept]
    sizes = np.array(list(map(len, rows)))
    lengths = _compute_kernel(sizes[:, None] > np.unique(sizes))
    baseline = _score(lengths, y)
    as_ids = _score(lengths + _compute_kernel(_count_ids(rows)), y)
    as_amounts = _score(lengths + _compute_kernel(_describe_amounts(rows)), y)
    return max(as_ids - baseline, 0.0), max(as_amounts - baseline, 0.0), len(rows)


def _encode_labels(labels: pa.Array) -> Array:
    """Return the centered ranks (N, 1) of numbers, or indicators (N, K) of the commonest classes."""
    if is_number(labels.type) and len(labels.unique()) > MAX_CLASSES:
        numbers = labels.cast(pa.float64(), safe=False).to_numpy()
        y = np.searchsorted(np.sort(numbers), numbers)[:, None]
    else:
        codes = labels.dictionary_encode().indices.to_numpy()
        y = codes[:, None] == np.argsort(-np.bincount(codes), kind="stable")[:MAX_CLASSES]
    return np.asarray(y - y.mean(axis=0))


def _count_ids(rows: Sequence[Sequence[int]]) -> Array:
    """Return the logarithmic counts (N, V) of the commonest ids."""
    columns = {value: i for i, (value, _) in enumerate(Counter(chain(*rows)).most_common(MAX_IDS))}
    counts = [
        np.bincount([columns[value] for value in row if value in columns], minlength=len(columns)) for row in rows
    ]
    return np.log1p(counts)


def _describe_amounts(rows: Sequence[Sequence[int]]) -> Array:
    """Return standardized features (N, D): the values at both ends of each list, and its sum, mean and deviation."""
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
    """Return the inner products (N, N) of the centered rows of x, scaled to a mean of 1 on the diagonal."""
    x = x - x.mean(axis=0)
    return np.asarray(x @ x.T * len(x) / max(np.square(x).sum(), 1e-9))


def _score(kernel: Array, y: Array) -> float:
    """Return the leave-one-out R² of a ridge regression on centered targets y (N, K)."""
    inverse = np.linalg.inv(kernel + 1 + np.eye(len(y)))  # the constant fits the intercept
    residuals = inverse @ y / np.diag(inverse)[:, None]
    return float(1 - np.square(residuals).sum() / np.square(y).sum())
