"""The logarithm of the gamma function and its derivative, computed in float64.

Both use the reflection formula below 1/2, the recurrence Gamma(z + 1) = z Gamma(z), and then Stirling's series.
"""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array

SHIFT = 10  # from here on, the first omitted term of the series is below 1e-16
BERNOULLI = {2: 1 / 6, 4: -1 / 30, 6: 1 / 42, 8: -1 / 30, 10: 5 / 66, 12: -691 / 2730, 14: 7 / 6}


def lgamma(x: Array) -> Array:
    """Compute log |Gamma(x)|, which is infinite at zero and the negative integers."""
    x = np.asarray(x, np.float64)
    with np.errstate(all="ignore"):
        z = np.where(x < 0.5, 1 - x, x)
        w = z + SHIFT
        y = (w - 0.5) * np.log(w) - w + math.log(2 * math.pi) / 2
        y += sum(b / (n * (n - 1)) * w ** (1 - n) for n, b in BERNOULLI.items())
        y -= sum(np.log(z + k) for k in range(SHIFT))
        reflected = math.log(math.pi) - np.log(np.abs(np.sin(math.pi * (x - np.rint(x))))) - y
    return np.select([np.isinf(x), (x == 1) | (x == 2), x < 0.5], [np.inf, 0.0, reflected], y)


def digamma(x: Array) -> Array:
    """Compute the derivative of `lgamma`, which is not finite at zero and the negative integers."""
    x = np.asarray(x, np.float64)
    with np.errstate(all="ignore"):
        z = np.where(x < 0.5, 1 - x, x)
        w = z + SHIFT
        y = np.log(w) - 0.5 / w
        y -= sum(b / n * w**-n for n, b in BERNOULLI.items())
        y -= sum(1 / (z + k) for k in range(SHIFT))
        reflected = y - math.pi / np.tan(math.pi * (x - np.rint(x)))
    result: Array = np.where(x < 0.5, reflected, y)
    return result
