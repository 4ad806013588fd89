"""The gamma functions against SciPy."""

from __future__ import annotations

import numpy as np
from scipy import special

from sparkdl.ops.gamma import digamma, lgamma

X = np.concatenate([np.linspace(-20, 20, 398)[1:-1], np.logspace(-30, 30, 61), -np.logspace(-30, -1, 30)])


def test_values_match_scipy():
    np.testing.assert_allclose(lgamma(X), special.gammaln(X), rtol=1e-13, atol=1e-13)
    np.testing.assert_allclose(digamma(X), special.digamma(X), rtol=1e-11, atol=1e-13)


def test_poles_and_zeros_are_exact():
    x = np.array([0, -3, np.inf, -np.inf, 1, 2, np.nan])
    np.testing.assert_array_equal(lgamma(x), [np.inf] * 4 + [0, 0, np.nan])
