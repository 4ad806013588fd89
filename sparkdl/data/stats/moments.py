"""Means and standard deviations from exact sums, bitwise identical for any order and grouping of the rows."""

from __future__ import annotations

from collections.abc import Iterable
from fractions import Fraction
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import DataError

DIGIT = 30  # bits of one digit; int64 then holds the sum of 2^33 of them
CHUNK = 1 << 16  # elements handled at once: stays in a core's cache
FLOAT_BITS = 53  # significand bits of float64
SPLITTER = 2.0**27 + 1  # Veltkamp's constant, which splits a float64 significand in half


class ExactSum:
    """Accumulates the column sums of float64 matrices without rounding, so that the order of rows does not matter.

    Each sum is kept as a fixed-point number, with integer digits in base 2**DIGIT.
    """

    def __init__(self) -> None:
        self.digits: dict[int, Array] = {}  # k -> (D,) int64

    def add(self, v: Array) -> None:
        """Add the rows of a finite float64 matrix to the running column sums. `v` is overwritten."""
        spare = FLOAT_BITS - len(v).bit_length()  # bits left for q if its column sums must stay exact
        while (top := max(v.max(initial=0.0), -v.min(initial=0.0))) > 0.0:
            k = -((spare - int(np.frexp(top)[1])) // DIGIT)  # the smallest with |v| < 2^(DIGIT k + spare)
            q = np.rint(_scale_by_power_of_two(v, -DIGIT * k))
            v -= _scale_by_power_of_two(q, DIGIT * k)  # exact: both are multiples of v's last place
            digit = _sum_columns(q)
            self._add_fixed_point_digit(k + 1, digit >> DIGIT)
            self._add_fixed_point_digit(k, digit & (2**DIGIT - 1))

    def merge(self, other: ExactSum) -> None:
        """Add another accumulator's column sums to this one, in place."""
        for k, digit in other.digits.items():
            self._add_fixed_point_digit(k, digit)

    def add_integers(self, v: Array) -> None:
        """Add an int64 vector, with one value per column, to the running column sums."""
        self._add_fixed_point_digit(0, v)

    def total(self, columns: int) -> list[Fraction]:
        """Return the exact sum of each column."""
        total = [Fraction(0)] * columns
        for k, digit in self.digits.items():
            unit = Fraction(2) ** (DIGIT * k)
            total = [t + q * unit for t, q in zip(total, digit.tolist(), strict=True)]
        return total

    def to_json(self) -> dict[str, Any]:
        return {str(k): digit.tolist() for k, digit in self.digits.items()}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> ExactSum:
        new = cls()
        new.digits = {int(k): np.array(digit, np.int64) for k, digit in data.items()}
        return new

    def _add_fixed_point_digit(self, position: int, digit: Array) -> None:
        self.digits[position] = self.digits[position] + digit if position in self.digits else digit


class Moments:
    """Accumulates exact sums from which the means and standard deviations of D features are computed.

    It keeps each feature's total sample weight, sum and sum of squares. Non-finite values are ignored.
    """

    def __init__(self, columns: int) -> None:
        self.columns = columns
        self.weight, self.sum, self.square = ExactSum(), ExactSum(), ExactSum()

    def add(self, x: Array, w: Array | None = None, sign: int = 1) -> None:
        """Update the running sums with samples x (rows, features) and weights w (rows,). `sign=-1` subtracts them.

        Raises:
            DataError: If a squared value overflows float64.
        """
        if sign < 0:
            w = -(np.ones(len(x)) if w is None else w)
        rows = max(1, CHUNK // max(1, x.shape[1]))
        for start in range(0, len(x), rows):
            v = x[start : start + rows].astype(np.float64)
            finite = np.isfinite(v)
            v[~finite] = 0.0
            sum_terms: Iterable[Array] = [v]
            square_terms: Iterable[Array] = _square_exactly(v)
            if w is None:
                self.weight.add_integers(_sum_columns(finite))
            else:
                share = np.where(finite, w[start : start + rows, None], 0.0)
                sum_terms = _multiply_exactly(share, v)
                square_terms = [part for term in square_terms for part in _multiply_exactly(share, term)]
                self.weight.add(share)
            for part in sum_terms:
                self.sum.add(part)
            for part in square_terms:
                self.square.add(part)

    def merge(self, other: Moments) -> None:
        """Add another accumulator's total weights, sums and sums of squares to this one, in place."""
        self.weight.merge(other.weight)
        self.sum.merge(other.sum)
        self.square.merge(other.square)

    def mean_std(self) -> tuple[Array, Array]:
        """Return the weighted mean and population standard deviation of each feature.

        Both are computed from exact sums, and are 0 for a feature whose total sample weight is 0.
        """
        weight, total, square = (s.total(self.columns) for s in (self.weight, self.sum, self.square))
        mean, std = np.zeros(self.columns), np.zeros(self.columns)
        for j, n in enumerate(weight):
            if n:
                mean[j] = float(m := total[j] / n)
                std[j] = max(0.0, float(square[j] / n - m * m)) ** 0.5
        return mean, std

    def to_json(self) -> dict[str, Any]:
        sums = {"weight": self.weight, "sum": self.sum, "square": self.square}
        return {"columns": self.columns} | {name: s.to_json() for name, s in sums.items()}

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Moments:
        new = cls(data["columns"])
        new.weight, new.sum, new.square = (ExactSum.from_json(data[name]) for name in ("weight", "sum", "square"))
        return new


def _sum_columns(integer_matrix: Array) -> Array:
    """Sum the columns of an integer-valued matrix. For narrow rows, a matrix product is 5x faster than `sum`."""
    sums: Array = np.ones(len(integer_matrix)) @ integer_matrix.astype(np.float64, copy=False)
    return sums.astype(np.int64)


def _scale_by_power_of_two(v: Array, exponent: int) -> Array:
    """Compute v * 2**bits exactly."""
    return v * 2.0**exponent if abs(exponent) < 1000 else np.ldexp(v, exponent)  # ldexp is several times slower


def _multiply_exactly(a: Array, b: Array) -> tuple[Array, Array]:
    """Compute a * b exactly, as the sum of two float64 arrays (Dekker 1971)."""
    with np.errstate(over="ignore", invalid="ignore"):
        a1, a2 = _split_significand(a)
        b1, b2 = (a1, a2) if b is a else _split_significand(b)
        product = a * b
        rest = ((a1 * b1 - product) + (a1 * b2 + a2 * b1)) + a2 * b2
    if not np.isfinite(rest).all():
        top = max(np.abs(a).max(), np.abs(b).max())
        raise DataError(f"data.standardize needs features and weights below 1e150; got {top:g}. Rescale the column.")
    return product, rest


def _square_exactly(v: Array) -> tuple[Array, ...]:
    """Square an array without rounding error, returning one or two float64 arrays whose sum is the exact square."""
    with np.errstate(over="ignore"):
        return (v * v,) if (v.astype(np.float32) == v).all() else _multiply_exactly(v, v)


def _split_significand(v: Array) -> tuple[Array, Array]:
    """Split each value into the sum of two floats with 26-bit significands."""
    high = v * SPLITTER
    high -= high - v
    return high, v - high
