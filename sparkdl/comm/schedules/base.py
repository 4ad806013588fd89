"""Types that describe a collective algorithm as a schedule: each rank's sequence of sends and receives.

The same schedule is used to run the algorithm, to verify it and to predict its duration.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol

from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import chunk_bounds


class CollectiveSchedule(Hashable, Protocol):
    """A collective algorithm, written as a function that yields one rank's sends and receives step by step.

    The function must be pure and hashable, because its results are cached.

    Args:
        rank: The rank whose steps to yield.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Maximum elements per message, for pipelined algorithms.
    """

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]: ...


def split_range(start: int, stop: int, segment: int) -> list[tuple[int, int]]:
    """Split an index range into as few near-equal segments as possible.

    Args:
        start: First index.
        stop: One past the last index.
        segment: Maximum segment length.

    Returns:
        The (start, stop) pair of each segment.
    """
    if stop <= start:
        return []
    bounds = chunk_bounds(stop - start, -((start - stop) // max(segment, 1)))
    return [(start + a, start + b) for a, b in pairwise(bounds)]


def list_schedule_steps(
    schedule: CollectiveSchedule, rank: int, size: int, count: int, segment: int
) -> tuple[ScheduleStep, ...]:
    """List the sends and receives that one rank performs in a collective.

    Args:
        schedule: The collective algorithm, such as `ring_schedule`.
        rank: The rank whose steps to list.
        size: Number of ranks.
        count: Number of elements in the vector.
        segment: Maximum elements per message, for pipelined algorithms.

    Returns:
        The rank's steps in order, without empty messages.
    """
    steps = []
    for step in schedule(rank, size, count, segment):
        if any(m.start == m.stop for m in step.messages):
            step = ScheduleStep(
                tuple(s for s in step.sends if s.start < s.stop), tuple(r for r in step.recvs if r.start < r.stop)
            )
        if step.sends or step.recvs:
            steps.append(step)
    return tuple(steps)


def shift_message_ranges(steps: Iterator[ScheduleStep], offset: int) -> Iterator[ScheduleStep]:
    """Shift the messages of a collective so that they apply to a later part of the vector.

    Args:
        steps: One rank's sends and receives.
        offset: Number to add to every element index.

    Yields:
        Each step with its index ranges shifted.
    """
    for sends, recvs in steps:
        shifted_sends = tuple(Send(peer, a + offset, b + offset) for peer, a, b in sends)
        shifted_recvs = tuple(Recv(peer, a + offset, b + offset, how) for peer, a, b, how in recvs)
        yield ScheduleStep(shifted_sends, shifted_recvs)


def restrict_schedule_to_ranks(
    members: Sequence[int], schedule: CollectiveSchedule, rank: int, count: int, segment: int
) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a collective that runs on a subset of the ranks.

    Args:
        members: The global ranks that take part.
        schedule: The schedule to run among them.
        rank: A global rank. A non-member has no steps.
        count: Number of elements in the vector.
        segment: Maximum elements per message, for pipelined algorithms.
    """
    if rank not in members:
        return
    for sends, recvs in schedule(members.index(rank), len(members), count, segment):
        member_sends = tuple(Send(members[peer], a, b) for peer, a, b in sends)
        member_recvs = tuple(Recv(members[peer], a, b, how) for peer, a, b, how in recvs)
        yield ScheduleStep(member_sends, member_recvs)


@dataclass(frozen=True)
class _RankSubsetSchedule:
    """A collective algorithm in which only the ranks in `members` take part."""

    members: tuple[int, ...]
    schedule: CollectiveSchedule

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        return restrict_schedule_to_ranks(self.members, self.schedule, rank, count, segment)


@dataclass(frozen=True)
class RerootedSchedule:
    """Adapts a reduce or broadcast algorithm to a root other than rank 0, by rotating the rank numbers.

    Args:
        schedule: A schedule whose root is rank 0.
        root: The rank to use as the root instead.
    """

    schedule: CollectiveSchedule
    root: int

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        """Yield one rank's sends and receives in this collective, step by step.

        Args:
            rank: The rank whose sends and receives to yield.
            size: Number of ranks.
            count: Number of elements in the vector.
            segment: Maximum elements per message, for pipelined algorithms.
        """
        members = [(self.root + i) % size for i in range(size)]
        return restrict_schedule_to_ranks(members, self.schedule, rank, count, segment)
