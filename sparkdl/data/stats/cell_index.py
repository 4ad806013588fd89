"""A hash table of integers that looks up whole arrays."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data.shards.hashing import GOLDEN


class CellIndex:
    """Finds the positions of int64 values among distinct `cells` (M,), by linear probing.

    A binary search in millions of cells misses the cache several times per value, and takes ten times as long.
    """

    def __init__(self, cells: Array) -> None:
        self._cells = np.insert(cells, 0, 0)  # position 0 stands for an empty slot
        bits = len(cells).bit_length() + 2
        self._shift = np.uint64(64 - bits)
        homes = self._hash(cells)
        order = np.argsort(homes)
        # In the order of their home slots, each cell takes its home or else the slot after the previous cell's.
        steps = np.arange(len(cells))
        slots = np.maximum.accumulate(homes[order] - steps) + steps
        self._positions = np.zeros(max(1 << bits, int(slots.max(initial=0)) + 1) + 1, np.int32)
        self._positions[slots] = order + 1

    def find(self, values: Array) -> Array:
        """Return each value's position among the cells, counted from 1, or 0 if it is absent."""
        wanted = values.ravel()
        slots = self._hash(wanted)
        found = self._positions.take(slots)
        pending = np.flatnonzero((self._cells.take(found) != wanted) & (found != 0))
        slots = slots[pending]
        while len(pending):
            slots += 1
            positions = self._positions.take(slots)
            found[pending] = positions
            is_open = (self._cells.take(positions) != wanted[pending]) & (positions != 0)
            pending = pending[is_open]
            slots = slots[is_open]
        return found.reshape(values.shape)

    def _hash(self, values: Array) -> Array:
        mixed = values.view(np.uint64) * GOLDEN
        mixed ^= mixed >> np.uint64(32)
        mixed *= GOLDEN
        mixed >>= self._shift
        return mixed.view(np.int64)
