"""Ring allreduce: the workers sum their gradients among themselves, and each applies the same update to its own copy.

    w <- w - lr opt( sum_i g_i / sum_i n_i )        g_i: worker i's gradient, summed over its n_i rows of the minibatch

The driver broadcasts the weights only once. To sum, P workers form a ring and cut their vectors into P chunks. In each
round, a worker sends one chunk to the right and receives one from the left:

    reduce-scatter    P - 1 rounds that add the received chunk     worker r then has the sum of chunk r
    allgather         P - 1 rounds that copy the received chunk    every worker then has all sums

A worker sends less than twice the vector for any P (Patarasuk and Yuan 2009), but waits for 2 (P - 1) messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache

from sparkdl.core.interfaces import ComputeGradient, ReceiveMode, Recv, ScheduleStep, Send, Stats, SumGradients, Update


def step(compute_gradient: ComputeGradient, allreduce: SumGradients, update: Update[Stats]) -> Stats:
    """Train on one minibatch. All workers call this function together.

    With `strategy="ring"`, `allreduce` follows `ring_schedule`. Other options select another schedule, or a sum that
    is bucketed, compressed or sharded.
    """
    gradient = compute_gradient()
    total = allreduce(gradient)
    return update(total)


def ring_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a ring allreduce.

    `sparkdl.comm.allreduce` executes these instructions on a vector, in place.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Ignored, because this algorithm is not pipelined.
    """
    bounds = chunk_bounds(count, size)
    yield from reduce_scatter(rank, size, bounds)
    yield from allgather(rank, size, bounds)


def reduce_scatter(rank: int, size: int, bounds: Sequence[int]) -> Iterator[ScheduleStep]:
    """Yield the rounds after which rank r has the sum of chunk r, the elements from bounds[r] to bounds[r + 1]."""
    return _pass_chunks(rank, size, bounds, first=rank - 1, how="reduce")


def allgather(rank: int, size: int, bounds: Sequence[int]) -> Iterator[ScheduleStep]:
    """Yield the rounds that pass chunk r from rank r around the ring to all other ranks."""
    return _pass_chunks(rank, size, bounds, first=rank, how="copy")


def _pass_chunks(rank: int, size: int, bounds: Sequence[int], first: int, how: ReceiveMode) -> Iterator[ScheduleStep]:
    """Yield the size - 1 rounds in which a rank passes chunks around the ring.

    The rank first sends chunk `first` to the right, and then always the chunk that it has just received from the left.
    """
    right, left = (rank + 1) % size, (rank - 1) % size
    for s in range(size - 1):
        out, into = (first - s) % size, (first - s - 1) % size
        send = Send(right, bounds[out], bounds[out + 1])
        yield ScheduleStep((send,), (Recv(left, bounds[into], bounds[into + 1], how),))


@lru_cache(maxsize=64)
def chunk_bounds(count: int, size: int) -> tuple[int, ...]:
    """Split a vector into chunks whose lengths differ by at most one.

    Args:
        count: Number of elements.
        size: Number of chunks.

    Returns:
        The size + 1 chunk boundaries.
    """
    return tuple(count * i // size for i in range(size + 1))
