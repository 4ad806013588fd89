"""Sums that have the same bits whoever adds which terms, and in whatever order: always along the same binary tree.

Floating-point addition commutes, but (a + b) + c is not a + (b + c). So two sums are added only where they are those of
neighbouring subtrees; until then both are kept.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import numpy as np

from sparkdl._typing import Array

__all__ = ["Arrays", "Subtree", "TreeSum", "roots"]

Subtree = tuple[int, int]  # (level, index): over the terms [index 2^level, (index + 1) 2^level)
Arrays = tuple[Array, ...]


class TreeSum:
    """What is known of a sum of `count` terms: `found` has the sums of whole subtrees. A term is a tuple of arrays.

    Of n consecutive terms at most 2 log2(n) + 1 sums remain.
    """

    def __init__(self, count: int, found: Mapping[Subtree, Arrays] | None = None) -> None:
        self.count = count
        self.found: dict[Subtree, Arrays] = {}
        for subtree, term in (found or {}).items():
            self.add(subtree, term)

    def add(self, subtree: Subtree, term: Arrays) -> None:
        """Add the sum of a subtree; that of term i alone is (0, i). The arrays may be changed."""
        level, index = subtree
        while 1 << level < self.count:
            beside = level, index ^ 1
            if beside in self.found:
                term = _sum(self.found.pop(beside), term)
            elif beside[1] << level < self.count:  # else there are no terms beside these
                break
            level, index = level + 1, index >> 1
        self.found[level, index] = term

    def merge(self, other: TreeSum) -> None:
        """Add what another has found, in place."""
        for subtree, term in other.found.items():
            self.add(subtree, term)

    @property
    def total(self) -> Arrays:
        """The sum of all terms, once all have been added."""
        ((_, total),) = self.found.items()
        return total


def roots(count: int, held: Iterable[int]) -> list[Subtree]:
    """The subtrees whose sums remain where these terms are added up, in order."""
    return sorted(TreeSum(count, {(0, i): () for i in held}).found)


def _sum(a: Arrays, b: Arrays) -> Arrays:
    with np.errstate(all="ignore"):  # what is not finite is judged where the sum is used
        return tuple(np.add(x, y, out=x) for x, y in zip(a, b, strict=True))
