"""How the buffers of a graph are stored in the parameter vector, and combined over the parts of a minibatch.

A step sets each buffer to the mean, weighted by rows, of the values that its forward passes propose. To sum changes
instead, a pass over n of the step's R rows proposes R / n times its own change.

The vector holds floats, often of 24 bits. A wide buffer, such as an int64 counter, is therefore stored as digits that
are small enough to be averaged exactly: the lowest under its own name, and the others in a second variable.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.operators.program import Variable

BASE = 1 << 12
HIGH_DIGITS = 4  # the highest takes all that remains
HIGH = ":high"  # the suffix of their variable
# A mean of equal digits is off by rounding, and one of different digits by more than this.
DIGIT_RTOL, DIGIT_ATOL = 4e-6, 1e-2


def read_buffer(variable: Variable, stored: Mapping[str, Any], dtype: Any) -> Array:
    """Return the value of a variable in `dtype`. Integers are rounded, because workers may have averaged them."""
    low = np.asarray(stored[variable.name])
    is_integer = np.dtype(dtype).kind != "f"
    if not variable.is_wide:
        return np.asarray(np.rint(low) if is_integer and low.dtype.kind == "f" else low, dtype)
    whole = np.zeros(low.shape, np.int64 if is_integer else np.float64)
    fraction = low.astype(np.float64)
    for power, digit in enumerate(np.asarray(stored[variable.name + HIGH], np.float64), 1):
        nearest = np.rint(digit)
        whole += nearest.astype(whole.dtype) * BASE**power
        fraction = (
            fraction + np.where(np.isclose(digit, nearest, DIGIT_RTOL, DIGIT_ATOL), 0, digit - nearest) * BASE**power
        )
    return np.asarray(whole + (np.rint(fraction).astype(np.int64) if is_integer else fraction), dtype)


def store_buffer(variable: Variable, value: Array) -> dict[str, Array]:
    """Return the entries of the parameter vector that hold a value, by name."""
    if not variable.is_wide:
        return {variable.name: value}
    is_finite = np.isfinite(value)
    rest = np.where(is_finite, value, 0)
    digits = []
    for _ in range(HIGH_DIGITS):
        digits.append(np.fmod(rest, BASE))
        rest = (rest - digits[-1]) // BASE
    return {variable.name: np.where(is_finite, digits[0], value), variable.name + HIGH: np.stack([*digits[1:], rest])}


def propose_buffer(variable: Variable, old: Array, new: Array, scale: float) -> dict[str, Array]:
    """Return a forward pass's proposal. `scale` is the step's number of rows divided by that of the pass."""
    if variable.rule == "mean":
        return store_buffer(variable, new)
    changes = store_buffer(variable, new - old)
    return {name: value + scale * changes[name] for name, value in store_buffer(variable, old).items()}
