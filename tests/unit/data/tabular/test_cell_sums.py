"""The bounded sums behind target statistics."""

from __future__ import annotations

from functools import reduce

import numpy as np
import pytest

from sparkdl.data.stats import cell_sums
from sparkdl.data.stats.cell_sums import FIRST_SHIFT, QUANTUM, SECOND_SHIFT, CellSums

EMPTY = CellSums.create_empty(1)


def draw(rows):
    rng = np.random.default_rng(0)
    first, second = 2 + rng.integers(30, size=(2, rows))
    cells = first << FIRST_SHIFT | second << SECOND_SHIFT | rng.integers(1, 4, rows)
    return cells, np.round(rng.random((rows, 2)) / QUANTUM) * QUANTUM


@pytest.mark.parametrize("parts", [1, 2, 7, 50])
def test_bounded_sums_are_complete_and_the_same_for_any_split(monkeypatch, parts):
    monkeypatch.setattr(cell_sums, "MAX_VALUES", 400)
    cells, terms = draw(3000)
    whole = EMPTY.add(CellSums(cells, terms))
    shares = np.array_split(np.random.default_rng(parts).permutation(len(cells)), parts)
    merged = reduce(CellSums.add, [EMPTY.add(CellSums(cells[at], terms[at])) for at in shares])
    assert merged.to_json() == whole.to_json()
    assert 300 < merged.sums.size <= 400
    np.testing.assert_array_equal(merged.sums, [terms[cells == cell].sum(axis=0) for cell in merged.cells])


def test_a_union_takes_each_cell_from_the_heavier_side_or_else_the_newer():
    old = CellSums(np.array([1, 2, 3]), np.array([[2.0, 1], [1, 1], [1, 1]]))
    new = CellSums(np.array([1, 2, 4]), np.array([[1.0, 0], [1, 0], [1, 0]]))
    assert old.unite(new).sums.tolist() == [[2, 1], [1, 0], [1, 1], [1, 0]]


@pytest.mark.parametrize("damage", [{"data": "AAAA"}, {"cells": 3}, {"cells": 10**9}])
def test_corrupt_sums_are_refused(damage):
    with pytest.raises(ValueError, match=r"corrupt|reshape|offset"):
        CellSums.from_json(EMPTY.add(CellSums(*draw(50))).to_json() | damage, 1)
