"""Pipelined collectives along a chain of ranks, each receiving a piece of the vector while forwarding the last one."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import zip_longest

from sparkdl.comm.schedules.base import split_range
from sparkdl.core.interfaces import ReceiveMode, Recv, ScheduleStep, Send


def _iter_receive_and_forward_steps(
    source: int | None, target: int | None, count: int, segment: int, receive_mode: ReceiveMode
) -> Iterator[ScheduleStep]:
    """Yield the steps in which a rank receives a vector piece by piece and forwards each piece along a chain.

    `source` is the previous rank, or None for the first. `target` is the next rank, or None for the last.
    """
    parts = split_range(0, count, segment)
    recvs = [(Recv(source, a, b, receive_mode),) for a, b in parts] if source is not None else []
    sends: list[tuple[Send, ...]] = [(Send(target, a, b),) for a, b in parts] if target is not None else []
    if recvs:
        sends.insert(0, ())  # a segment is sent one step after it has arrived
    for send, recv in zip_longest(sends, recvs, fillvalue=()):
        yield ScheduleStep(send, recv)


def chain_reduce(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a pipelined reduce from the last rank down to rank 0.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Maximum elements per message.
    """
    source, target = (rank + 1 if rank + 1 < size else None), (rank - 1 if rank else None)
    return _iter_receive_and_forward_steps(source, target, count, segment, "reduce")


def chain_broadcast(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a pipelined broadcast from rank 0 up to the last rank.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Maximum elements per message.
    """
    source, target = (rank - 1 if rank else None), (rank + 1 if rank + 1 < size else None)
    return _iter_receive_and_forward_steps(source, target, count, segment, "copy")


def chain_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a chain allreduce: a pipelined reduce, then a pipelined broadcast.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Maximum elements per message.
    """
    yield from chain_reduce(rank, size, count, segment)
    yield from chain_broadcast(rank, size, count, segment)
