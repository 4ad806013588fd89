"""The default strategy: allreduce if possible, otherwise tree aggregation."""

from __future__ import annotations

import logging
from dataclasses import dataclass

from sparkdl._base.logs import inform
from sparkdl.backends.base import Backend, Shards, TaskSlots
from sparkdl.simulate import SimulatedStrategy
from sparkdl.strategies.allreduce.strategy import AllReduce
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.strategies.tree_aggregate import TreeAggregate
from sparkdl.train import TrainingLoop

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Auto(Strategy):
    """Choose allreduce or tree aggregation, and log the reason. Both give the same weights up to rounding.

    A step costs milliseconds with allreduce, and tenths of a second with tree aggregation, which runs a Spark job per
    step. Allreduce needs a task slot for every worker at once (on fixed or dynamically allocated executors), and
    executors that can connect to each other and to the driver. Otherwise the fit uses tree aggregation. Threads of one
    process use tree aggregation, which has no overhead there, unless they must synchronize batch normalization.
    """

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        obstacle = _find_reason_against_allreduce(workers, slots)
        if obstacle is not None:
            threads = slots.within == "process"  # no slowdown to warn of
            inform(log, "training by tree aggregation: %s", obstacle, quiet=threads)
            return TreeAggregate(), workers
        strategy, workers = AllReduce(on_insufficient_slots="tree_aggregate").plan(workers, slots)
        log.info("training by allreduce: %s can run at once", format_workers(workers))
        return strategy, workers

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        self.plan(len(shards.handles), backend.slots())[0].train(loop, shards, backend)

    @property
    def traits(self) -> StrategyTraits:
        return StrategyTraits(is_automatic=True, suits_large_batches=True, balances_tokens=True)

    def simulated(self, workers: int) -> SimulatedStrategy:
        return AllReduce().simulated(workers)


def _find_reason_against_allreduce(workers: int, slots: TaskSlots) -> str | None:
    """Return the reason for not using allreduce, or None if there is none."""
    if slots.within == "process":
        return "the workers are threads of one process"
    if slots.unreached:
        return (
            f"executors cannot connect to this process at {slots.unreached}. For allreduce, which is faster, run it "
            "in the cluster's network"
        )
    if slots.capacity is not None and slots.capacity < (workers or 1):
        return (
            f"{format_workers(workers or 1)} cannot run at once: this cluster has {slots.capacity} task slots. For "
            "allreduce, which is faster, lower training.workers, or add executors or cores"
        )
    return None


def format_workers(workers: int) -> str:
    """Return "1 worker" or, for example, "2 workers"."""
    return f"{workers} worker" + "s" * (workers != 1)
