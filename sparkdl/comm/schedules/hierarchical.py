"""Allreduce on two levels: sums within each host, then between hosts; copies within each host."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from sparkdl.comm.schedules.base import CollectiveSchedule, ScheduleStep, cuts, group_schedule, shifted
from sparkdl.comm.schedules.halving import rabenseifner_schedule
from sparkdl.comm.schedules.ring import RingAllgather, RingReduceScatter
from sparkdl.comm.schedules.tree import tree_broadcast, tree_reduce
from sparkdl.comm.topology import Hosts
from sparkdl.errors import InvalidValueError

__all__ = ["HierarchicalSchedule"]


@dataclass(frozen=True)
class HierarchicalSchedule:
    """Allreduce over `hosts`, in which each of h hosts, not each rank, sends 2 (h - 1) / h of the vector to others.

    With `leaders` = 1 each host's sum is made on its lowest rank (few rounds: for short vectors). With more, the vector
    is cut into that many slices, and the i-th is summed on each host's i-th rank: all of them add, and the host sends
    over several streams. `between` is the allreduce among the leaders of one slice.
    """

    hosts: Hosts
    leaders: int = 1
    between: CollectiveSchedule = rabenseifner_schedule

    def __post_init__(self) -> None:
        if not 1 <= self.leaders <= self.hosts.leaders:
            most = self.hosts.leaders
            raise InvalidValueError(
                f"leaders must lie between 1 and {most}, the ranks of the smallest host; got {self.leaders}"
            )

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        """The steps of `rank`."""
        if size != len(self.hosts.groups):
            raise InvalidValueError(f"the hosts of {len(self.hosts.groups)} ranks were given; the group has {size}")
        host = self.hosts.host_of(rank)
        bounds = cuts(count, self.leaders)
        gather: CollectiveSchedule = tree_reduce
        spread: CollectiveSchedule = tree_broadcast
        if self.leaders > 1:
            uneven = bounds + (count,) * (len(host) - self.leaders)  # ranks beyond the leaders own an empty chunk
            gather, spread = RingReduceScatter(uneven), RingAllgather(uneven)
        yield from group_schedule(host, gather, rank, count, segment)
        place = host.index(rank)
        if place < self.leaders:
            peers = [ranks[place] for ranks in self.hosts.members]
            own = bounds[place + 1] - bounds[place]
            yield from shifted(group_schedule(peers, self.between, rank, own, segment), bounds[place])
        yield from group_schedule(host, spread, rank, count, segment)
