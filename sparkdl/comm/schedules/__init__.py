"""Collective algorithms, expressed as the sequence of sends and receives of each rank."""

from __future__ import annotations

from sparkdl.comm.schedules.barrier import dissemination_schedule
from sparkdl.comm.schedules.base import (
    CollectiveSchedule,
    RerootedSchedule,
    list_schedule_steps,
    restrict_schedule_to_ranks,
    shift_message_ranges,
    split_range,
)
from sparkdl.comm.schedules.chain import chain_broadcast, chain_reduce, chain_schedule
from sparkdl.comm.schedules.halving import NonPowerOfTwoSchedule, rabenseifner_schedule, recursive_doubling_schedule
from sparkdl.comm.schedules.hierarchical import HierarchicalSchedule
from sparkdl.comm.schedules.ring import RingAllgather, RingReduceScatter, segmented_ring_schedule
from sparkdl.comm.schedules.star import star_schedule
from sparkdl.comm.schedules.tree import tree_broadcast, tree_reduce, tree_schedule
from sparkdl.core.interfaces import ReceiveMode, Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import chunk_bounds, ring_schedule

__all__ = [
    "ALLREDUCE",
    "CollectiveSchedule",
    "HierarchicalSchedule",
    "NonPowerOfTwoSchedule",
    "ReceiveMode",
    "Recv",
    "RerootedSchedule",
    "RingAllgather",
    "RingReduceScatter",
    "ScheduleStep",
    "Send",
    "chain_broadcast",
    "chain_reduce",
    "chain_schedule",
    "chunk_bounds",
    "dissemination_schedule",
    "list_schedule_steps",
    "rabenseifner_schedule",
    "recursive_doubling_schedule",
    "restrict_schedule_to_ranks",
    "ring_schedule",
    "segmented_ring_schedule",
    "shift_message_ranges",
    "split_range",
    "star_schedule",
    "tree_broadcast",
    "tree_reduce",
    "tree_schedule",
]

ALLREDUCE: dict[str, CollectiveSchedule] = {
    "star": star_schedule,
    "tree": tree_schedule,
    "recursive_doubling": recursive_doubling_schedule,
    "ring": ring_schedule,
    "segmented_ring": segmented_ring_schedule,
    "chain": chain_schedule,
    "rabenseifner": rabenseifner_schedule,
}
"""Allreduce schedules that have no parameters, by name."""
