"""Reduce, broadcast and allreduce along a binomial tree, whose depth is logarithmic in the number of ranks."""

from __future__ import annotations

from collections.abc import Iterator

from sparkdl.core.interfaces import Recv, ScheduleStep, Send


def tree_reduce(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a binomial tree reduce onto rank 0.

    In round k, ranks that are odd multiples of 2^k send to rank - 2^k.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Ignored, because this algorithm is not pipelined.
    """
    bit = 1
    while bit < size:
        if rank & bit:
            yield ScheduleStep(sends=(Send(rank - bit, 0, count),))
            return
        if rank + bit < size:
            yield ScheduleStep(recvs=(Recv(rank + bit, 0, count, "reduce"),))
        bit <<= 1


def tree_broadcast(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a binomial tree broadcast from rank 0.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Ignored, because this algorithm is not pipelined.
    """
    # Clearing a rank's lowest set bit gives its parent. Setting one of the lower bits gives a child.
    lowest = rank & -rank if rank else 1 << (size - 1).bit_length()
    if rank:
        yield ScheduleStep(recvs=(Recv(rank - lowest, 0, count),))
    bit = lowest >> 1
    while bit:
        if rank + bit < size:
            yield ScheduleStep(sends=(Send(rank + bit, 0, count),))
        bit >>= 1


def tree_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a tree allreduce: a reduce onto rank 0, then a broadcast.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Ignored, because this algorithm is not pipelined.
    """
    yield from tree_reduce(rank, size, count, segment)
    yield from tree_broadcast(rank, size, count, segment)
