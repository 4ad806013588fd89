"""The default mode: allreduce wherever all workers can run at once and reach each other, else tree aggregation."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from sparkdl.backends.base import Backend, Shards, Slots
from sparkdl.data import Placement
from sparkdl.simulate import SimulatedMode
from sparkdl.strategies.allreduce.strategy import AllReduce
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.tree_aggregate import TreeAggregate
from sparkdl.train import Loop

__all__ = ["Auto"]

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Auto:
    """Chooses between allreduce and tree aggregation, which give the same weights to rounding; the log says why.

    An update costs milliseconds by allreduce, and tenths of a second by tree aggregation, which is a Spark job each
    time. But allreduce needs a task slot for every worker at the same time, no dynamic allocation, and a network in
    which executors reach each other and the driver: where they turn out not to, the fit goes on by tree aggregation.
    Threads of one process take tree aggregation, which costs them nothing.
    """

    def placement(self, workers: int) -> Placement:
        """As `Strategy.placement`: every worker trains."""
        return Placement.of(workers)

    def plan(self, workers: int, slots: Slots) -> tuple[Strategy, int]:
        """As `Strategy.plan`: the mode that was chosen."""
        obstacle = _obstacle(workers, slots)
        if obstacle is not None:
            threads = slots.within == "process"  # whom it costs nothing
            log.log(logging.INFO if threads else logging.WARNING, "training by tree aggregation: %s", obstacle)
            return TreeAggregate(), workers
        strategy, workers = AllReduce(few_slots="tree_aggregate").plan(workers, slots)
        log.info("training by allreduce: %s can run at once", _count(workers))
        return strategy, workers

    def train(self, loop: Loop, shards: Shards, backend: Backend) -> None:
        """As `Strategy.train`, by the mode that suits the backend at this moment."""
        self.plan(len(shards.handles), backend.slots())[0].train(loop, shards, backend)

    def simulated(self, workers: int) -> SimulatedMode:
        """As `Strategy.simulated`: of allreduce."""
        return AllReduce().simulated(workers)


def _obstacle(workers: int, slots: Slots) -> str | None:
    """Why workers cannot, or need not, train among themselves."""
    if slots.within == "process":
        return "the workers are threads of one process"
    if slots.dynamic:
        return (
            "spark.dynamicAllocation.enabled is true, so that the number of executors changes. For allreduce, which is "
            "faster, set it to false and give the number of executors"
        )
    if slots.unreached:
        return (
            f"executors cannot connect with this process at {slots.unreached}. For allreduce, which is faster, run it "
            "in the cluster's network"
        )
    if slots.tasks is not None and slots.tasks < (workers or 1):
        return (
            f"{_count(workers or 1)} cannot run at once, since this cluster has {slots.tasks} task slots. For "
            "allreduce, which is faster, lower training.workers, or add executors or cores"
        )
    return None


def _count(workers: int) -> str:
    return f"{workers} worker" + "s" * (workers != 1)
