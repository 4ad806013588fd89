"""The bounded sums behind target statistics."""

from __future__ import annotations

from functools import reduce

import numpy as np
import pytest

from sparkdl.data.stats.cell_index import CellIndex
from sparkdl.data.stats.cell_sums import FIRST_SHIFT, GROUP_SHIFT, NO_LIMIT, QUANTUM, SECOND_SHIFT, CellSums

EMPTY = CellSums.create_empty(1)


def draw(rows):
    rng = np.random.default_rng(0)
    first, second = 2 + rng.integers(30, size=(2, rows))
    cells = first << FIRST_SHIFT | second << SECOND_SHIFT | rng.integers(1, 4, rows)
    return cells, np.round(rng.random((rows, 2)) / QUANTUM) * QUANTUM


@pytest.mark.parametrize("parts", [1, 2, 7, 50])
def test_bounded_sums_are_complete_and_the_same_for_any_split(parts):
    empty = CellSums.create_empty(1, budget=200)
    cells, terms = draw(3000)
    whole = empty.add(CellSums(cells, terms))
    shares = np.array_split(np.random.default_rng(parts).permutation(len(cells)), parts)
    merged = reduce(CellSums.add, [empty.add(CellSums(cells[at], terms[at])) for at in shares])
    assert merged.to_json() == whole.to_json()
    assert 300 < merged.sums.size <= 400
    np.testing.assert_array_equal(merged.sums, [terms[cells == cell].sum(axis=0) for cell in merged.cells])


def test_a_crowded_group_leaves_the_others_whole():
    cells, terms = draw(3000)
    cells[:100] |= 2 << GROUP_SHIFT
    sums = CellSums.create_empty(1, budget=200).add(CellSums(cells, terms))
    assert sums.cells[sums.groups == 2].tolist() == np.unique(cells[:100]).tolist()
    assert np.flatnonzero(CellSums.from_json(sums.to_json(), 1).limits < NO_LIMIT).tolist() == [0]
    assert (sums.select_groups(np.array([False, True, True])).limits == NO_LIMIT).all()


def test_the_one_limit_of_an_older_model_holds_for_all_groups():
    cells, terms = draw(3000)
    cells[::2] |= 1 << GROUP_SHIFT
    old = CellSums.from_json(EMPTY.to_json() | {"limit": (1 << 18) - 1 + 5}, 1)  # keeps the products below 5
    kept = old.add(CellSums(cells, terms)).cells
    assert {(cell >> GROUP_SHIFT, cell % (1 << GROUP_SHIFT) >> SECOND_SHIFT) for cell in kept.tolist()} == {
        (group, 2 << 18 | 2) for group in (0, 1)
    }


@pytest.mark.parametrize("size", [0, 1, 7, 5000])
def test_the_index_finds_exactly_its_cells(size):
    values = np.random.default_rng(size).permutation(20_000) - 100 << SECOND_SHIFT
    found = CellIndex(values[:size]).find(values.reshape(4, -1))
    assert found.ravel().tolist() == [*range(1, size + 1), *[0] * (len(values) - size)]


def test_a_union_takes_each_value_from_the_heavier_side_or_else_the_newer():
    old = CellSums(np.array([1, 2, 3]) << FIRST_SHIFT, np.array([[2.0, 1], [1, 1], [1, 1]]))
    new = CellSums(np.array([1, 2, 4]) << FIRST_SHIFT | 1, np.array([[1.0, 0], [1, 0], [1, 0]]))
    assert old.unite(new).sums.tolist() == [[2, 1], [1, 0], [1, 1], [1, 0]]


def test_small_folds_are_pooled_until_every_sum_has_enough_rows():
    cells = np.repeat([2, 3], 3) << FIRST_SHIFT | np.tile([1, 2, 3], 2)
    rows = np.array([5.0, 2, 1, 5, 4, 1])
    sums = CellSums(cells, np.column_stack([10 * rows, np.arange(6)]), rows=rows)
    pooled = sums.pool_folds(3)
    assert pooled.cells.tolist() == [2 << FIRST_SHIFT, 2 << FIRST_SHIFT | 1, 3 << FIRST_SHIFT]
    assert pooled.sums.tolist() == [[30, 3], [50, 0], [100, 12]]
    assert pooled.unpool(sums, 3).pool_folds(3).to_json() == pooled.to_json()


@pytest.mark.parametrize("damage", [{"data": "AAAA"}, {"cells": 3}, {"cells": 10**9}])
def test_corrupt_sums_are_refused(damage):
    with pytest.raises(ValueError, match=r"corrupt|reshape|offset"):
        CellSums.from_json(EMPTY.add(CellSums(*draw(50))).to_json() | damage, 1)
