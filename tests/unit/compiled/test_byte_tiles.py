"""Test int8 tiles against integer matrix products, with and without SIMD instructions."""

from __future__ import annotations

from typing import Any

import numba
import numpy as np
import pytest

from sparkdl.compiled import byte_tiles
from sparkdl.compiled.byte_tiles import COLUMNS, GROUP, build_int8_tile_intrinsic


@pytest.mark.parametrize("instructions", [True, False])
@pytest.mark.quick_sample
def test_tile_matches_integer_matmul(instructions: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not instructions:
        monkeypatch.setattr(byte_tiles, "INSTRUCTIONS", {})
    tile: Any = build_int8_tile_intrinsic(2)

    @numba.njit
    def run(a: Any, b: Any, c: Any, step: Any, zero: Any, columns: Any, count: int) -> None:
        tile((a, 0, GROUP * count), (b, 0), (c, 3, 20), (step, zero, 1), (columns, 0, 16), count)

    rng, groups = np.random.default_rng(1), 5
    a = rng.integers(0, 128, (2, groups * GROUP))
    b = rng.integers(-32, 33, (groups * GROUP, COLUMNS))
    strip = b.astype(np.int8).reshape(-1, 4, COLUMNS).transpose(0, 2, 1).copy().view(np.uint8).ravel()
    step, zero, columns = np.array([9, 2, 0.5]), np.array([9, 3, 7.0]), rng.integers(1, 9, (3, COLUMNS)) / 2
    c = np.full(3 + 2 * 20, -1.0)
    run(a.astype(np.uint8).ravel(), strip, c, step, zero, columns.ravel(), groups)
    scale, totals, bias = columns
    expected = (a @ b - zero[1:, None] * totals) * step[1:, None] * scale + bias
    np.testing.assert_array_equal(c[3:].reshape(2, 20)[:, :COLUMNS], expected)
    assert (c[:3] == -1).all()
    assert (c[3:].reshape(2, 20)[:, COLUMNS:] == -1).all()
