"""A compiled kernel that bins numbers, since NumPy's binary search mispredicts a branch at almost every level."""

from __future__ import annotations

from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import inline
from sparkdl.compiled.kernels import Double1, Double2, kernel_without_fastmath

MIN_BINNED_ROWS = 256  # fewer numbers, as in a request to a server, do not repay loading the kernel


def bin_and_standardize(x: Array, edges: Array, mean: float, std: float, low: float, high: float) -> Any:
    """Compiled version of `kinds.numeric.bin_and_standardize`, with bitwise the same result."""
    if len(x) < MIN_BINNED_ROWS or len(edges) < 2:
        return NotImplemented
    x, edges = (np.ascontiguousarray(array, np.float64) for array in (x, edges))
    encoded = np.empty((len(x), 2))
    _bin_and_standardize(x, edges, float(mean), float(std), float(low), float(high), encoded)
    return encoded


@inline
def _clip(value: float, low: float, high: float) -> float:
    return low if value < low else high if value > high else value  # propagates NaN


@kernel_without_fastmath
def _bin_and_standardize(
    x: Double1, edges: Double1, mean: float, std: float, low: float, high: float, encoded: Double2
) -> None:
    bins = np.zeros(len(x), np.uint64)
    candidates = len(edges) - 1
    while candidates > 1:  # a binary search of all numbers at once, which has no branch to mispredict
        half = np.uint64(candidates // 2)
        for n in range(len(x)):
            bins[n] += half * np.uint64(edges[bins[n] + half] <= x[n])
        candidates -= candidates // 2
    for n in range(len(x)):
        at, is_missing = np.int64(bins[n]), np.isnan(x[n])
        fraction = (x[n] - edges[at]) / (edges[at + 1] - edges[at])
        encoded[n, 0] = -1.0 if is_missing else at + _clip(fraction, 0.0, 1.0)
        encoded[n, 1] = 0.0 if is_missing else _clip((x[n] - mean) / std, low, high)
