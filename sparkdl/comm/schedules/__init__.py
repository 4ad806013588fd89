"""Collective algorithms, expressed as the sequence of sends and receives of each rank."""

from __future__ import annotations

from sparkdl.comm.schedules.base import CollectiveSchedule
from sparkdl.comm.schedules.chain import chain_schedule
from sparkdl.comm.schedules.halving import rabenseifner_schedule, recursive_doubling_schedule
from sparkdl.comm.schedules.ring import segmented_ring_schedule
from sparkdl.comm.schedules.star import star_schedule
from sparkdl.comm.schedules.tree import tree_reduce, tree_schedule
from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import ring_schedule

__all__ = ["CollectiveSchedule", "Recv", "ScheduleStep", "Send", "tree_reduce"]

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
