"""Simulation of a collective whose messages queue at the ports of a switch.

A rank sends without waiting for the receiver. If partners change in every round, an early rank's bytes therefore queue
ahead of those that its next partner still waits for, and late ranks fall further behind.
"""

from __future__ import annotations

import heapq
from collections.abc import Sequence

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.simulate.lockstep import VectorizedScheduleStep

_ROUND_BEGINS, _FIRST_BYTE, _LAST_BYTE = range(3)


def simulate_shared_links(rounds: Sequence[VectorizedScheduleStep], latency_s: float, starts: Array) -> Array:
    """Return the time at which each rank finishes `rounds`, given the times `starts` (ranks,) at which they begin.

    Every rank has its own host, which sends one message at a time. The switch forwards bytes in order of arrival.
    """
    ends = starts.astype(float)
    free = ends.copy()  # when each host can send again
    senders, queued_s, updated = np.zeros((3, starts.size))  # of the switch port that leads to each host
    waiting: dict[tuple[int, int], float] = {}  # a round ends once it has begun and its message has arrived
    events = sorted((start, _ROUND_BEGINS, rank, 0) for rank, start in enumerate(ends.tolist()))
    while events:
        now, kind, rank, index = heapq.heappop(events)
        row = rounds[index]
        if kind == _ROUND_BEGINS:
            first = max(now, free[rank])
            free[rank] = first + row.seconds[rank] - latency_s
            heapq.heappush(events, (first, _FIRST_BYTE, row.to[rank], index))
            heapq.heappush(events, (free[rank], _LAST_BYTE, row.to[rank], index))
        else:
            # The port forwards as much as one sender supplies.
            queued_s[rank] = max(0.0, queued_s[rank] + (senders[rank] - 1) * (now - updated[rank]))
            updated[rank] = now
            senders[rank] += 1 if kind == _FIRST_BYTE else -1
            if kind == _FIRST_BYTE:
                continue
            now += queued_s[rank] + latency_s
        if (rank, index) not in waiting:
            waiting[rank, index] = now
            continue
        ends[rank] = max(now, waiting.pop((rank, index))) + row.reduce_s[rank]
        if index + 1 < len(rounds):
            heapq.heappush(events, (ends[rank], _ROUND_BEGINS, rank, index + 1))
    return ends
