"""Star allreduce: all ranks send their vectors to rank 0, which sends back the sum."""

from __future__ import annotations

from collections.abc import Iterator

from sparkdl.core.interfaces import Recv, ScheduleStep, Send


def star_schedule(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for an allreduce through rank 0, which takes 2 (size - 1) messages.

    Args:
        rank: The rank whose sends and receives to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Ignored, because this algorithm is not pipelined.
    """
    if rank == 0:
        yield ScheduleStep(recvs=tuple(Recv(peer, 0, count, "reduce") for peer in range(1, size)))
        yield ScheduleStep(sends=tuple(Send(peer, 0, count) for peer in range(1, size)))
    else:
        yield ScheduleStep(sends=(Send(0, 0, count),))
        yield ScheduleStep(recvs=(Recv(0, 0, count),))
