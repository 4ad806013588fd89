"""Balanced partitioning of a sequence of layers into pipeline stages."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from itertools import accumulate, pairwise


def find_balanced_stage_boundaries(
    layer_times: Sequence[float],
    transfer_times: Sequence[float],
    stages: int,
    fits: Callable[[int, int, int], bool] = lambda stage, start, stop: True,
) -> tuple[int, ...] | None:
    """Find the stage boundaries that minimize the time of the slowest stage.

    Uses dynamic programming: best[s][stop] = min over start of max(best[s - 1][start], time(start, stop)).

    Args:
        layer_times: Compute time of each of the n layers.
        transfer_times: Time to transfer the activations at each of the n + 1 layer boundaries.
        stages: Number of stages.
        fits: Tests whether (stage, start, stop) fits in a worker's memory.

    Returns:
        The stages + 1 boundaries, or None if no partitioning fits.
    """
    n, before = len(layer_times), (0.0, *accumulate(layer_times))
    best: list[list[tuple[float, int]]] = [[(0.0, 0)] + [(math.inf, 0)] * n]
    for stage in range(stages):
        row = [(math.inf, 0)] * (n + 1)
        for stop in range(stage + 1, n + 1):
            for start in range(stage, stop):
                receive = transfer_times[start] if stage else 0
                send = transfer_times[stop] if stop < n else 0
                time = before[stop] - before[start] + receive + send
                slowest = max(best[-1][start][0], time)
                if slowest < row[stop][0] and fits(stage, start, stop):
                    row[stop] = slowest, start
        best.append(row)
    if best[-1][n][0] == math.inf:
        return None
    bounds = [n]
    for row in reversed(best[1:]):
        bounds.append(row[bounds[-1]][1])
    assert all(a > b for a, b in pairwise(bounds)), bounds
    return tuple(reversed(bounds))
