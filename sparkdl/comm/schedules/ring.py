"""The phases of `core.ring_allreduce` as standalone collectives, and a pipelined variant of the ring."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from sparkdl.core.interfaces import ReceiveMode, Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import allgather, chunk_bounds, reduce_scatter


@dataclass(frozen=True)
class RingReduceScatter:
    """A ring reduce-scatter: rank r ends with chunk r of the reduced vector, and its other chunks are undefined.

    Args:
        bounds: Start index of each rank's chunk, followed by the vector length. Defaults to equal chunks.
    """

    bounds: tuple[int, ...] | None = None

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        """Yield one rank's sends and receives in this collective, step by step.

        Args:
            rank: The rank whose sends and receives to yield.
            size: Number of ranks.
            count: Number of elements in the vector.
            segment: Ignored, because this algorithm is not pipelined.
        """
        return reduce_scatter(rank, size, self.bounds or chunk_bounds(count, size))


@dataclass(frozen=True)
class RingAllgather:
    """A ring allgather, which copies chunk r from rank r to all ranks.

    Args:
        bounds: Start index of each rank's chunk, followed by the vector length. Defaults to equal chunks.
    """

    bounds: tuple[int, ...] | None = None

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        """Yield one rank's sends and receives in this collective, step by step.

        Args:
            rank: The rank whose sends and receives to yield.
            size: Number of ranks.
            count: Number of elements in the vector.
            segment: Ignored, because this algorithm is not pipelined.
        """
        return allgather(rank, size, self.bounds or chunk_bounds(count, size))


def segmented_ring_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a ring allreduce that overlaps sending and receiving.

    The vector has one chunk per rank. Every chunk is split into the same number of messages, at least two, so data
    arrives at least two steps before it is forwarded.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Maximum elements per message.
    """
    bounds = chunk_bounds(count, size)
    parts = max(2, -(-count // (size * max(segment, 1))))
    right, left = (rank + 1) % size, (rank - 1) % size
    for s in range(2 * size - 2):
        out, into = (rank - 1 - s) % size, (rank - 2 - s) % size
        rows = (chunk_bounds(bounds[c + 1] - bounds[c], parts) for c in (out, into))
        for (a, b), (c, d) in zip(*map(pairwise, rows), strict=True):
            send = Send(right, bounds[out] + a, bounds[out] + b)
            how: ReceiveMode = "reduce" if s < size - 1 else "copy"
            yield ScheduleStep((send,), (Recv(left, bounds[into] + c, bounds[into] + d, how),))
