"""Plans for backpropagation through time: which steps store their activations, and which are recomputed."""

from __future__ import annotations

import itertools
import math
from typing import NamedTuple

import numpy as np


class MemoryBudget(NamedTuple):
    """Sizes in bytes: the free memory, one saved hidden state, and the activations of one time step."""

    free: int
    state: int
    step: int

    @property
    def minimum(self) -> int:
        """The smallest memory budget for backpropagation, in bytes: one time step's activations and a hidden state."""
        return (math.ceil(self.step / self.state) + 1) * self.state


class TimeSegment(NamedTuple):
    """The time steps [start, stop). If they are recomputed, only their initial state is saved.

    `budget` limits the memory of that recomputation. Without one, it stores the activations of the whole segment.
    """

    start: int
    stop: int
    is_recomputed: bool = False
    budget: MemoryBudget | None = None

    def split_into_runs(self) -> list[slice]:
        """Split a recomputed segment into ranges whose temporary activations fit in the budget."""
        length = self.stop - self.start if self.budget is None else self.budget.free // self.budget.step
        return [slice(at, min(at + length, self.stop)) for at in range(self.start, self.stop, length)]


def plan_equal_segments(steps: int, truncate: int | None) -> list[TimeSegment]:
    """Plan to save the hidden state every sqrt(steps) steps (Chen et al. 2016) and at each truncation point."""
    return [TimeSegment(*bounds, True) for bounds in _cut(0, steps, truncate, math.ceil(math.sqrt(steps)))]


def plan_segments(start: int, stop: int, truncate: int | None, budget: MemoryBudget | None) -> list[TimeSegment]:
    """Store the activations of the last steps that fit in the budget, and save states from which to recompute the rest.

    The backward pass plans each recomputed segment again, with the memory that the later ones have freed (Gruslys et
    al. 2016). No step runs more often than the budget forces. Stored segments end wherever gradients are cut.
    """
    segments = []
    if budget is not None and (stop - start) * budget.step > budget.free:
        slots = budget.free // budget.state
        reach = _tabulate_reach(stop - start, budget)
        while (steps := stop - start) > reach[0][slots]:
            repeats = next(r for r, row in enumerate(reach) if row[slots] >= steps)
            # The segment has one repeat fewer left. The steps after it have one slot fewer, for their initial state.
            length = min(reach[repeats - 1][slots], steps - reach[repeats - 1][slots - 1])
            segments.append(TimeSegment(start, start + length, True, budget._replace(free=slots * budget.state)))
            start += length
            slots -= 1
    return segments + [TimeSegment(*bounds) for bounds in _cut(start, stop, truncate)]


def _tabulate_reach(steps: int, budget: MemoryBudget) -> list[list[int]]:
    """Return `reach[r][m]`, the most steps, up to `steps`, that the memory of m states allows with r recomputations.

    A saved state splits a sequence in two, so reach[r][m] = reach[r - 1][m] + reach[r][m - 1].
    """
    assert budget.free >= budget.minimum
    rows = [np.arange(budget.free // budget.state + 1) * budget.state // budget.step]
    while rows[-1][-1] < steps:
        rows.append(np.minimum(np.cumsum(rows[-1]), steps))
    return [row.tolist() for row in rows]


def _cut(start: int, stop: int, *periods: int | None) -> list[tuple[int, int]]:
    """Split the time steps [start, stop) into (start, stop) segments at every multiple of each given period."""
    cuts = {at for period in periods if period for at in range(start + -start % period, stop, period)}
    return list(itertools.pairwise(sorted({start, stop} | cuts)))
