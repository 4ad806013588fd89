"""Ring collectives, in which each rank talks to its two neighbors and all links carry the same load.

In an allreduce, each rank sends less than twice the vector. That suits steps that bandwidth limits, but the 2 (P - 1)
rounds are slow for many ranks.

Patarasuk, Yuan, "Bandwidth optimal all-reduce algorithms for clusters of workstations" (2009).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from sparkdl.comm.schedules.base import ReceiveMode, Recv, ScheduleStep, Send, chunk_bounds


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
        bounds = self.bounds or chunk_bounds(count, size)
        right, left = (rank + 1) % size, (rank - 1) % size
        # Chunk r - 1 - s leaves right while r - 2 - s arrives from left, so they never alias.
        for s in range(size - 1):
            out, into = (rank - 1 - s) % size, (rank - 2 - s) % size
            send = Send(right, bounds[out], bounds[out + 1])
            yield ScheduleStep((send,), (Recv(left, bounds[into], bounds[into + 1], "reduce"),))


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
        bounds = self.bounds or chunk_bounds(count, size)
        right, left = (rank + 1) % size, (rank - 1) % size
        for s in range(size - 1):
            out, into = (rank - s) % size, (rank - 1 - s) % size
            yield ScheduleStep(
                (Send(right, bounds[out], bounds[out + 1]),), (Recv(left, bounds[into], bounds[into + 1]),)
            )


def ring_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a ring allreduce.

    Each rank sends 2 (size - 1) / size times the vector's length.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Ignored, because this algorithm is not pipelined.
    """
    yield from RingReduceScatter()(rank, size, count, segment)
    yield from RingAllgather()(rank, size, count, segment)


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
