"""Test int8 tiles against integer matrix products, with and without SIMD instructions."""

from __future__ import annotations

import itertools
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
    tile: Any = build_int8_tile_intrinsic(2, 2)

    @numba.njit
    def run(left: Any, b: Any, c: Any, step: Any, zero: Any, columns: Any, count: int, is_vnni: bool) -> None:
        right = (b, 0, count * GROUP * COLUMNS, 0)
        tile(left, right, (c, 3, 40, COLUMNS), (step, zero, 1), (columns, 0, 32), count, is_vnni)

    rng, groups = np.random.default_rng(1), 5
    a = rng.integers(0, 128, (2, groups * GROUP))
    b = rng.integers(-32, 33, (groups * GROUP, 2 * COLUMNS))
    strips = b.astype(np.int8).reshape(-1, 4, 2, COLUMNS).transpose(2, 0, 3, 1).copy().view(np.uint8).ravel()
    interleaved = a.astype(np.uint8).reshape(2, groups, GROUP).swapaxes(0, 1).ravel()
    step, zero, columns = np.array([9, 2, 0.5]), np.array([9, 3, 7.0]), rng.integers(1, 9, (3, 2 * COLUMNS)) / 2
    scale, totals, bias = columns
    expected = (a @ b - zero[1:, None] * totals) * step[1:, None] * scale + bias
    starts = np.array([9, 0, GROUP])
    offsets_of_groups = 2 * GROUP, 2 * GROUP * np.arange(groups)  # as a stride, and as a table
    for is_vnni, offsets in itertools.product({False, byte_tiles.has_vnni()}, offsets_of_groups):
        c = np.full(3 + 2 * 40, -1.0)
        run((interleaved, starts, offsets), strips, c, step, zero, columns.ravel(), groups, is_vnni)
        np.testing.assert_array_equal(c[3:].reshape(2, 40)[:, :32], expected)
        assert (c[:3] == -1).all()
        assert (c[3:].reshape(2, 40)[:, 32:] == -1).all()
    if instructions and byte_tiles.get_int8_register_bytes():
        assert "vpdpbusd" in run.inspect_asm(run.signatures[0])
