"""Mean and deviation of features from exact sums: the same bits whatever the order and grouping of the rows."""

from __future__ import annotations

from collections.abc import Iterable
from fractions import Fraction
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import DataError

__all__ = ["ExactSum", "Moments"]

DIGIT = 30  # bits of one digit; int64 then holds the sum of 2^33 of them
CHUNK = 1 << 16  # elements handled at once: stays in a core's cache
FLOAT_BITS = 53  # of whole numbers that float64 holds exactly
SPLITTER = 2.0**27 + 1  # Veltkamp's: halves a float64's 53 bits


class ExactSum:
    """Sums of float64 columns without rounding: v = sum_k q_k 2^(DIGIT k) with integers q_k, and each q_k adds up."""

    def __init__(self) -> None:
        self.digits: dict[int, Array] = {}  # k -> (D,) int64

    def add(self, v: Array) -> None:
        """Add the rows of v (N, D) float64, which is overwritten. v must be finite."""
        spare = FLOAT_BITS - len(v).bit_length()  # of q: float64 then holds sums of as many rows
        while (top := max(v.max(initial=0.0), -v.min(initial=0.0))) > 0.0:
            k = -((spare - int(np.frexp(top)[1])) // DIGIT)  # the smallest with |v| < 2^(DIGIT k + spare)
            q = np.rint(_shift(v, -DIGIT * k))
            v -= _shift(q, DIGIT * k)  # exact: both are multiples of v's last place
            digit = _column_sums(q)
            self._add_digit(k + 1, digit >> DIGIT)
            self._add_digit(k, digit & (2**DIGIT - 1))

    def merge(self, other: ExactSum) -> None:
        """Add the other sum, in place."""
        for k, digit in other.digits.items():
            self._add_digit(k, digit)

    def add_whole(self, v: Array) -> None:
        """Add a row of whole numbers v (D,) int64."""
        self._add_digit(0, v)

    def total(self, columns: int) -> list[Fraction]:
        """The exact sums, one for each of `columns` columns."""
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

    def _add_digit(self, k: int, digit: Array) -> None:
        self.digits[k] = self.digits[k] + digit if k in self.digits else digit


class Moments:
    """Weight, sum and sum of squares of each of D features over rows that arrive in any order; NaN is left out."""

    def __init__(self, columns: int) -> None:
        self.columns = columns
        self.weight, self.sum, self.square = ExactSum(), ExactSum(), ExactSum()

    def add(self, x: Array, w: Array | None = None, times: int = 1) -> None:
        """Add the rows of x (N, D), of any numeric dtype, with weights w (N,) >= 0; None counts each row once.

        times: -1 takes rows away that were added before.

        Errors: DataError for values whose squares leave the range of float64.
        """
        if times < 0:
            w = -(np.ones(len(x)) if w is None else w)
        rows = max(1, CHUNK // max(1, x.shape[1]))
        for at in range(0, len(x), rows):
            v = x[at : at + rows].astype(np.float64)
            finite = np.isfinite(v)
            v[~finite] = 0.0
            square = _square(v)
            if w is None:
                self.weight.add_whole(_column_sums(finite))
                self._add([v], square)
            else:
                share = np.where(finite, w[at : at + rows, None], 0.0)
                self._add(_product(share, v), [part for term in square for part in _product(share, term)])
                self.weight.add(share)

    def merge(self, other: Moments) -> None:
        """Add the other's rows, in place."""
        self.weight.merge(other.weight)
        self.sum.merge(other.sum)
        self.square.merge(other.square)

    def mean_std(self) -> tuple[Array, Array]:
        """Weighted mean (D,) and population deviation (D,), float64: rounded once, from exact sums.

        m = sum w x / sum w and sqrt(sum w x^2 / sum w - m^2); both are 0 where a feature has no weight.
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

    def _add(self, terms: Iterable[Array], squares: Iterable[Array]) -> None:
        for part in terms:
            self.sum.add(part)
        for part in squares:
            self.square.add(part)


def _column_sums(whole: Array) -> Array:
    """Sums (D,) int64 of whole numbers (N, D), exact as long as float64 holds them.

    As a product, which takes a fifth of the time of `sum(axis=0)` where rows are short.
    """
    sums: Array = np.ones(len(whole)) @ whole.astype(np.float64, copy=False)
    return sums.astype(np.int64)


def _shift(v: Array, bits: int) -> Array:
    """v * 2^bits, exactly."""
    return v * 2.0**bits if abs(bits) < 1000 else np.ldexp(v, bits)  # ldexp is several times slower


def _product(a: Array, b: Array) -> tuple[Array, Array]:
    """a * b exactly as the sum of two float64 arrays (Dekker 1971)."""
    with np.errstate(over="ignore", invalid="ignore"):
        a1, a2 = _halves(a)
        b1, b2 = (a1, a2) if b is a else _halves(b)
        product = a * b
        rest = ((a1 * b1 - product) + (a1 * b2 + a2 * b1)) + a2 * b2
    if not np.isfinite(rest).all():
        top = max(np.abs(a).max(), np.abs(b).max())
        raise DataError(f"data.standardize needs features and weights below 1e150; got {top:g}. Rescale the column.")
    return product, rest


def _square(v: Array) -> tuple[Array, ...]:
    """v * v exactly, as a sum; float64 holds the squares of numbers that float32 holds."""
    with np.errstate(over="ignore"):
        return (v * v,) if (v.astype(np.float32) == v).all() else _product(v, v)


def _halves(v: Array) -> tuple[Array, Array]:
    """v as the sum of two numbers of 26 bits."""
    high = v * SPLITTER
    high -= high - v
    return high, v - high
