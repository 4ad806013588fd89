"""Compare the compiled binning of numbers with NumPy."""

from __future__ import annotations

import numpy as np
import pytest

from sparkdl.columns import _bin_kernel
from sparkdl.columns.kinds.numeric import bin_and_standardize
from sparkdl.compiled import use_compiled_kernels


@pytest.mark.parametrize("bins", [1, 2, 3, 32, 100])
def test_binned_numbers_are_bitwise_those_of_numpy(bins):
    rng = np.random.default_rng(0)
    edges = np.sort(rng.normal(size=bins + 1))
    beside = [np.nextafter(edges, direction) for direction in (-np.inf, np.inf)]
    x = np.concatenate([[np.nan, -np.inf, np.inf], edges, *beside, 3 * rng.normal(size=500)])
    with use_compiled_kernels(False):
        expected = bin_and_standardize(x, edges, 0.25, 1.5, -2.0, 3.0)
    assert expected[:3].tolist() == [[-1, 0], [0, -2], [bins, 3]]
    assert expected[3 : 4 + bins, 0].tolist() == list(range(bins + 1))
    np.testing.assert_array_equal(_bin_kernel.bin_and_standardize(x, edges, 0.25, 1.5, -2.0, 3.0), expected)
