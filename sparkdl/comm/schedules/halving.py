"""The butterfly allreduce algorithms: recursive doubling and Rabenseifner's algorithm.

Both use the same summation order, which depends only on the number of ranks. Their results are therefore bitwise
identical, however the vector is split into buckets.

Rabenseifner, "Optimization of collective reduction operations" (ICCS 2004); Thakur, Rabenseifner, Gropp, "Optimization
of collective communication operations in MPICH" (2005), which also covers rank counts that are not a power of two.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from sparkdl.comm.schedules import base
from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import chunk_bounds


@dataclass(frozen=True)
class NonPowerOfTwoSchedule:
    """Adapts an allreduce algorithm that needs a power-of-two number of ranks to any number of ranks.

    With e ranks beyond the largest power of two, each of the first e even ranks hands its vector to the next rank and
    receives the result at the end.

    Args:
        core: The schedule that the remaining ranks run.
    """

    core: base.CollectiveSchedule

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        """Yield one rank's sends and receives in this collective, step by step.

        Args:
            rank: The rank whose sends and receives to yield.
            size: Number of ranks.
            count: Number of elements in the vector.
            segment: Maximum elements per message, for pipelined algorithms.
        """
        folded = 2 * (size - (1 << (size.bit_length() - 1)))
        if rank < folded and rank % 2 == 0:
            yield ScheduleStep(sends=(Send(rank + 1, 0, count),))
            yield ScheduleStep(recvs=(Recv(rank + 1, 0, count),))
            return
        if rank < folded:
            yield ScheduleStep(recvs=(Recv(rank - 1, 0, count, "reduce"),))
        members = [*range(1, folded, 2), *range(folded, size)] if folded else range(size)
        yield from base.restrict_schedule_to_ranks(members, self.core, rank, count, segment)
        if rank < folded:
            yield ScheduleStep(sends=(Send(rank - 1, 0, count),))


def _iter_recursive_doubling_steps(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    bit = 1
    while bit < size:
        yield ScheduleStep((Send(rank ^ bit, 0, count),), (Recv(rank ^ bit, 0, count, "merge"),))
        bit <<= 1


def _iter_halving_doubling_steps(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    # Start with the nearest partner, as recursive doubling does. Both then use the same summation order, and the
    # longest messages go between neighbours, which often share a host.
    bounds = chunk_bounds(count, size)
    chunks, at, bit = size, 0, 1  # this rank works on chunks [at, at + chunks)
    rounds = []
    while bit < size:
        chunks >>= 1
        keep, give = (at + chunks, at) if rank & bit else (at, at + chunks)
        rounds.append((rank ^ bit, bounds[keep], bounds[keep + chunks], bounds[give], bounds[give + chunks]))
        at, bit = keep, bit << 1
    for peer, a, b, c, d in rounds:
        yield ScheduleStep((Send(peer, c, d),), (Recv(peer, a, b, "reduce"),))
    for peer, a, b, c, d in reversed(rounds):
        yield ScheduleStep((Send(peer, a, b),), (Recv(peer, c, d),))


recursive_doubling_schedule = NonPowerOfTwoSchedule(_iter_recursive_doubling_steps)
"""Allreduce in which partners exchange whole vectors: the fewest rounds, but log2(size) times the bytes."""

rabenseifner_schedule = NonPowerOfTwoSchedule(_iter_halving_doubling_steps)
"""Allreduce by recursive halving (a reduce-scatter) and its reverse (an allgather): few rounds, few bytes."""
