"""Test the tiled multiply-accumulate loops against einsum."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from pathlib import Path
from typing import Any

import numba
import numpy as np
import pytest
from numpy.lib.stride_tricks import as_strided

from sparkdl.ops.fast.products import products
from tests.support.case_groups import within


@numba.njit  # type: ignore[untyped-decorator]
def run(a: Any, b: Any, c: Any, d: Any, size: tuple[int, int], count: int, width: int) -> None:
    products(a, b, c, d, size, count, width)


def check(count: int, width: int, dtype: str, transposed: bool, adding: bool = False) -> None:
    """Compare with einsum over views of A and B; the addend is one row for all, or what C holds."""
    rng, (i, k) = np.random.default_rng(0), (3, 5)
    at, ai, ak = (1, 40, 37) if transposed else (4, 150, 1)
    bi, bk, ct = 70 * k, 70, width + 3
    A, B, D = (rng.standard_normal(size).astype(dtype) for size in (1000, 1200, 70))
    C = np.full(2 + count * ct, 9, dtype)
    run((A, 3, at, ai, ak), (B, 5, bi, bk), (C, 2, ct), (C, 2, ct) if adding else (D, 1, 0), (i, k), count, width)
    size = A.itemsize
    left = as_strided(A[3:], (count, i, k), (at * size, ai * size, ak * size))
    right = as_strided(B[5:], (i, k, width), (bi * size, bk * size, size))
    expected = np.einsum("tik,ikf->tf", left.astype(float), right.astype(float))
    expected += 9 if adding else D[1 : 1 + width]
    got = C[2:].reshape(count, ct)
    np.testing.assert_allclose(got[:, :width], expected, rtol=0, atol=1e-5 if dtype == "f4" else 1e-13)
    assert (got[:, width:] == 9).all()  # no writes outside the output
    assert (C[:2] == 9).all()


@pytest.mark.long
@pytest.mark.parametrize("dtype", ["f4", "f8"])
@within("width", [1, 7, 8, 16, 17, 24, 33, 64])
@within("count", [1, 2, 3, 5, 8, 13, 16, 31])
@within("transposed", [False, True])
@within("adding", [False, True])
def test_strided_products_match_einsum(count: int, width: int, dtype: str, transposed: bool, adding: bool) -> None:
    check(count, width, dtype, transposed, adding)


OTHERS = """
from tests.unit.ops.test_products import check
from sparkdl.compiled.emitter import has_avx512
assert not has_avx512()
for count in (1, 3, 9):
    for width in (5, 8, 16, 21, 40):
        for dtype in ("f4", "f8"):
            check(count, width, dtype, False)
"""


@pytest.mark.long
@pytest.mark.skipif(platform.machine() != "x86_64", reason="not applicable outside x86-64")
def test_products_are_correct_without_avx512() -> None:
    """Compiles for an older CPU in a subprocess."""
    narrow = {"NUMBA_CPU_NAME": "haswell", "NUMBA_CPU_FEATURES": "+sse4.2,+avx,+avx2,+fma,+bmi,+bmi2"}
    root = Path(__file__).parents[3]
    env = os.environ | narrow | {"PYTHONPATH": str(root)}
    subprocess.run([sys.executable, "-c", OTHERS], env=env, cwd=root, check=True, timeout=120)


@pytest.mark.long
def test_empty_dimensions_are_supported() -> None:
    A, C = np.ones(8), np.zeros(8)
    run((A, 0, 1, 1, 1), (A, 0, 1, 1), (C, 0, 4), (A, 0, 0), (1, 1), 0, 4)
    assert not C.any()
    run((A, 0, 1, 1, 1), (A, 0, 1, 1), (C, 0, 4), (A, 0, 0), (0, 0), 2, 4)
    assert C.sum() == 8  # only the addend remains
