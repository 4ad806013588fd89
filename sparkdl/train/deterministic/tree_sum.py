"""Deterministic summation along a fixed binary tree.

Floating-point addition is not associative. Two partial sums are therefore added only if they belong to sibling
subtrees, which makes the result independent of arrival order and of which rank adds which terms.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from sparkdl._base.typing import Array

Subtree = tuple[int, int]  # (level, index): over the terms [index 2^level, (index + 1) 2^level)
Arrays = tuple[Array, ...]


class TreeSum:
    """Adds `count` terms in a fixed binary tree order, so that rounding does not depend on arrival order.

    Each term is a tuple of arrays. Only the sums of complete subtrees are stored.

    Adding n consecutive terms leaves at most 2 log2(n) + 1 subtree sums.
    """

    def __init__(self, count: int, found: Mapping[Subtree, Arrays] | None = None) -> None:
        self.count = count
        self.found: dict[Subtree, Arrays] = {}
        for subtree, term in (found or {}).items():
            self.add(subtree, term)

    def add(self, subtree: Subtree, term: Arrays) -> None:
        """Add the partial sum `term` at a node of the summation tree. The arrays of `term` may be overwritten.

        `subtree` identifies the node as (level, index). Leaf i is (0, i).
        """
        level, index = subtree
        while 1 << level < self.count:
            sibling = level, index ^ 1
            if sibling in self.found:
                term = _add_arrays_in_place(self.found.pop(sibling), term)
            elif sibling[1] << level < self.count:  # the sibling exists but has not arrived
                break
            level, index = level + 1, index >> 1
        self.found[level, index] = term

    def merge(self, other: TreeSum) -> None:
        """Add the partial sums of another `TreeSum` to this one in place, keeping the fixed order of additions."""
        for subtree, term in other.found.items():
            self.add(subtree, term)

    @property
    def total(self) -> Arrays:
        """The sum of all terms, once all have been added."""
        ((_, total),) = self.found.items()
        return total


def find_locally_summable_subtrees(count: int, held: Iterable[int]) -> list[Subtree]:
    """Find which partial sums a worker can compute alone when `count` terms are added along a binary tree.

    `held` lists the indices of the worker's terms. Return the largest subtrees that contain only those terms, as sorted
    (level, index) pairs.
    """
    return sorted(TreeSum(count, {(0, i): () for i in held}).found)


def _add_arrays_in_place(a: Arrays, b: Arrays) -> Arrays:
    with np.errstate(all="ignore"):  # the update checks for non-finite values
        return tuple(np.add(x, y, out=x) for x, y in zip(a, b, strict=True))
