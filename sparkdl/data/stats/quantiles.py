"""Quantiles of many columns from one pass: exact for some ten thousand rows, beyond that from a sample.

The sample are the rows with the smallest hashes. Which they are depends on the rows alone, not on how they were spread
over tasks, so that the same data give the same quantiles.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._typing import Array

__all__ = ["Sample", "knots_of", "ranks_at"]

LEAST, MOST, BYTES = 10_000, 100_000, 16 << 20  # rows of a sample, and about what it may take


class Sample:
    """Up to `rows` rows x (n, D) float64, those with the smallest hashes h (n,)."""

    def __init__(self, columns: int) -> None:
        self.rows = int(np.clip(BYTES // (8 * max(columns, 1)), LEAST, MOST))
        self._h, self._x = [np.empty(0, np.uint64)], [np.empty((0, columns))]
        self._held = 0
        self._limit: np.uint64 | None = None  # only smaller hashes count

    def add(self, h: Array, x: Array) -> None:
        """Add rows, in place."""
        if self._limit is not None:
            fine = h < self._limit
            h, x = h[fine], x[fine]
        self._h.append(h)
        self._x.append(x)
        self._held += len(h)
        if self._held > 2 * self.rows:
            self._sort()

    @property
    def h(self) -> Array:
        """The hashes, ascending."""
        self._sort()
        return self._h[0]

    @property
    def x(self) -> Array:
        """The rows in that order."""
        self._sort()
        return self._x[0]

    def _sort(self) -> None:
        """Leave the rows with the smallest hashes, in order."""
        if len(self._h) > 1:
            h, x = np.concatenate(self._h), np.concatenate(self._x)
            order = np.argsort(h, kind="stable")[: self.rows]
            self._h, self._x, self._held = [h[order]], [x[order]], len(order)
            self._limit = self._h[0][-1] if len(order) == self.rows else None

    def merge(self, other: Sample) -> None:
        """Add the other's rows, in place."""
        self.add(other.h, other.x)

    def to_json(self) -> dict[str, Any]:
        """Plain values; arrays as bytes in base 64, in float32 where that holds all numbers."""
        x = np.ascontiguousarray(self.x)
        with np.errstate(over="ignore"):
            small = x.astype(np.float32)
        x = small if np.array_equal(small, x, equal_nan=True) else x
        return {
            "columns": x.shape[1],
            "h": base64.b64encode(self.h.tobytes()).decode(),
            "type": x.dtype.name,
            "x": base64.b64encode(x.tobytes()).decode(),
        }

    @classmethod
    def from_json(cls, data: Mapping[str, Any]) -> Sample:
        """What `to_json` gave."""
        new = cls(data["columns"])
        h = np.frombuffer(base64.b64decode(data["h"]), np.uint64)
        x = np.frombuffer(base64.b64decode(data["x"]), data["type"]).astype(np.float64)
        new.add(h, x.reshape(len(h), data["columns"]))
        return new


def knots_of(x: Array, bins: int) -> Array:
    """Ascending edges of at most `bins` bins over the values x (N,): each distinct value if there are few enough.

    Otherwise quantiles in which a very frequent value weighs no more than a bin, so that others keep bins of their own.
    """
    values, counts = np.unique(x, return_counts=True)
    if len(values) == 0:
        return np.array([0.0, 1.0])
    if len(values) == 1:
        return np.array([values[0], values[0] + 1.0])
    if len(values) <= bins + 1:
        return values
    weights = np.minimum(counts, counts.sum() / bins)
    middles = np.cumsum(weights) - weights / 2
    wanted = np.linspace(middles[0], middles[-1], bins + 1)
    return np.unique(values[np.searchsorted(middles, wanted).clip(max=len(values) - 1)])


def ranks_at(knots: Array, x: Array) -> Array:
    """The ranks of the knots (K,) among the values x (N,), in units in which the ranks of x have mean 0, deviation 1.

    The rank of a number is the share of values below it, and half of those that equal it.
    """
    x = np.sort(x)
    if not len(x):
        return np.zeros(len(knots))
    ranks = (np.searchsorted(x, knots, "left") + np.searchsorted(x, knots, "right")) / (2 * len(x))
    found = np.interp(x, knots, ranks)
    return np.asarray((ranks - found.mean()) / (found.std() or 1.0))
