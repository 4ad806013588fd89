"""Two-level allreduce: reduce within each host, allreduce between hosts, then broadcast within each host."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from sparkdl.comm.schedules import base
from sparkdl.comm.schedules.halving import rabenseifner_schedule
from sparkdl.comm.schedules.ring import RingAllgather, RingReduceScatter
from sparkdl.comm.schedules.tree import tree_broadcast, tree_reduce
from sparkdl.comm.topology import RankPlacement
from sparkdl.core.interfaces import ScheduleStep
from sparkdl.core.ring_allreduce import chunk_bounds
from sparkdl.errors import InvalidValueError


@dataclass(frozen=True)
class HierarchicalSchedule:
    """An allreduce that reduces within each host, then between hosts, and distributes the result within each host.

    With h hosts, each host sends only 2 (h - 1) / h times the vector's size over the network.

    Args:
        hosts: The assignment of ranks to hosts.
        leaders: Ranks per host that each reduce one slice with the other hosts. 1 minimizes latency; more spread the
            additions and use several connections.
        between: The allreduce schedule among the leaders of a slice.

    Raises:
        ValueError: If `leaders` exceeds the number of ranks on any host.
    """

    hosts: RankPlacement
    leaders: int = 1
    between: base.CollectiveSchedule = rabenseifner_schedule

    def __post_init__(self) -> None:
        if not 1 <= self.leaders <= self.hosts.max_leaders_per_host:
            limit = self.hosts.max_leaders_per_host
            raise InvalidValueError(
                "In a hierarchical allreduce, "
                f"leaders must be between 1 and {limit}, the number of ranks on the smallest host; got {self.leaders}"
            )

    def __call__(self, rank: int, size: int, count: int, segment: int, /) -> Iterator[ScheduleStep]:
        """Yield one rank's sends and receives in this collective, step by step.

        Args:
            rank: The rank whose sends and receives to yield.
            size: Number of ranks.
            count: Number of elements in the vector.
            segment: Maximum elements per message, for pipelined algorithms.
        """
        if size != len(self.hosts.groups):
            raise InvalidValueError(
                f"The rank-to-host assignment `hosts` must describe all {size} ranks; got {len(self.hosts.groups)}"
            )
        host = self.hosts.get_colocated_ranks(rank)
        bounds = chunk_bounds(count, self.leaders)
        gather: base.CollectiveSchedule = tree_reduce
        spread: base.CollectiveSchedule = tree_broadcast
        if self.leaders > 1:
            uneven = bounds + (count,) * (len(host) - self.leaders)  # ranks beyond the leaders own an empty chunk
            gather, spread = RingReduceScatter(uneven), RingAllgather(uneven)
        yield from base.restrict_schedule_to_ranks(host, gather, rank, count, segment)
        local_rank = host.index(rank)
        if local_rank < self.leaders:
            peers = [ranks[local_rank] for ranks in self.hosts.ranks_by_host]
            own = bounds[local_rank + 1] - bounds[local_rank]
            steps = base.restrict_schedule_to_ranks(peers, self.between, rank, own, segment)
            yield from base.shift_message_ranges(steps, bounds[local_rank])
        yield from base.restrict_schedule_to_ranks(host, spread, rank, count, segment)
