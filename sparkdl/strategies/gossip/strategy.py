"""Decentralized training: each worker keeps a local model and averages it with a few neighbors.

Lian et al. 2017 (D-PSGD, arXiv:1705.09056), Assran et al. 2019 (stochastic gradient push, arXiv:1811.10792), Koloskova
et al. 2019 (compressed: CHOCO, arXiv:1902.00340).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.gossip import (
    BipartitePairing,
    OnePeerExponential,
    Topology,
    check_topology,
    compressed_gossip_average,
    consensus_distance,
    gossip_average,
    init_compressed_gossip_state,
    push_sum_average,
)
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.distributed.context import BY_RANK, WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.reduce.reduction import create_reducer, export_compressor_states, restore_compressor_states
from sparkdl.errors import ConfigError
from sparkdl.fields import COUNT, NATURAL, Interval
from sparkdl.strategies._traits import StrategyTraits
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.gossip.asynchronous import AsyncGossipTrainer
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.train import FitSpec, StepResult, StepVector, TrainState, apply_update

__all__ = ["Gossip"]

LOOK_AHEAD = 64  # steps of a changing topology that are checked before the launch


@dataclass(frozen=True)
class Gossip(PeerStrategy):
    """Average each worker's weights with its neighbors in a communication graph (decentralized SGD).

    The trained model is the mean over all workers. Optimizer state stays local. The history records
    `consensus_distance`, the root mean square distance of the workers from their mean. After a failure, surviving
    workers keep their weights and a replacement starts from their mean; if the worker count changes, all workers do.

    Args:
        topology: The communication graph, from `sparkdl.comm.gossip`.
        order: "adapt_then_combine" applies the update before mixing. "combine_then_adapt" mixes between computing the
            gradient and applying it.
        push_sum: Use stochastic gradient push, which unbalanced directed graphs require.
        period: Local steps between two exchanges.
        compressor: Compressor for weight changes (CHOCO-SGD). Requires a static topology.
        rate: Consensus step size of compressed gossip.
        listen: Steps between checks for a stop request.
        asynchronous: Average random pairs of workers without synchronization (AD-PSGD; Lian et al. 2018,
            arXiv:1710.06952). A work queue assigns minibatches to idle workers.
        seed: Seed for choosing the asynchronous pairs.

    Raises:
        ConfigError: If two options are incompatible.
    """

    topology: Topology = field(default_factory=OnePeerExponential)
    order: Literal["adapt_then_combine", "combine_then_adapt"] = "adapt_then_combine"
    push_sum: bool = False
    period: int = field(default=1, metadata=COUNT)
    compressor: Compressor = field(default_factory=Uncompressed)
    rate: float = field(default=1.0, metadata={"within": Interval(0, 1, "(]")})
    listen: int = field(default=16, metadata=COUNT)
    asynchronous: bool = False
    seed: int = field(default=0, metadata=NATURAL)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_compatibility(self)

    def check(self, task: FitSpec, workers: int) -> None:
        """Raise ConfigError if the topology is invalid for this number of workers.

        Args:
            task: The model, data description and hyperparameters of the fit.
            workers: Total number of ranks.
        """
        if self.asynchronous:
            return
        steps = range(1 if self.topology.static else LOOK_AHEAD)
        try:
            check_topology(self.topology, workers, steps, "column" if self.push_sum else "metropolis")
        except ValueError as e:
            raise ConfigError(f"strategy.topology is not a valid gossip graph for {workers} workers: {e}") from e

    @property
    def _traits(self) -> StrategyTraits:
        return super()._traits._replace(is_resizable=True, exchange="rare", state="replicated")

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        if self.asynchronous:
            return simulate.SimulatedAsyncGossip(BipartitePairing(self.seed), self.period)
        return simulate.SimulatedGossip(self.topology, self.period, self.compressor, self.listen)

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        # The survivors keep their weights, and the replacement worker starts from their mean.
        survivors.restore_training_progress(run)
        for name in survivors.list_array_names():
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.stack_rank_arrays(name)
        run.params[...] = run.strategy_state[f"{BY_RANK}params"].mean(axis=0)
        return True

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        return (
            AsyncGossipTrainer(self.period, BipartitePairing(self.seed), context)
            if self.asynchronous
            else _GossipTrainer(self, context)
        )


class _GossipTrainer(WorkerSteps):
    """Runs synchronous decentralized SGD on one rank, averaging its parameters with those of its neighbors.

    With the push-sum algorithm, each rank also tracks a scalar that corrects the bias of uneven averaging. `run.params`
    holds the parameters divided by that scalar.
    """

    def __init__(self, strategy: Gossip, context: WorkerContext) -> None:
        super().__init__(context)
        run = context.run
        layout = context.task.model.layout
        self._strategy = strategy
        self._meter = MeteredTransport(context.comm)
        self._reducer = create_reducer("auto", context)
        self._sums = StepVector.empty(layout, run.params.dtype)
        self._weight = np.ones(1)
        self._memory: dict[str, Array] = {}
        if strategy.compressor != Uncompressed():
            segments = layout.trainable_segments
            self._memory = init_compressed_gossip_state(strategy.compressor, run.params, segments)
        self._sent = 0
        if context.restore_rank_state(self._get_local_state_arrays()):  # otherwise start from the mean in run.params
            restore_compressor_states([self._memory], context)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def step(self, epoch: int, index: int) -> StepResult:
        context = self.context
        run = self.context.run
        strategy = self._strategy
        started = time.perf_counter()
        part = context.worker.gradient(run.params, epoch, index, self._sums)
        due = (run.step + 1) % strategy.period == 0
        exposed_s = 0.0
        if due and strategy.order == "combine_then_adapt":
            exposed_s += self._average_with_neighbors()
        if strategy.push_sum:
            run.params *= float(self._weight[0])  # x = w z
        summary = apply_update(context.task, run, self._sums)
        if strategy.push_sum:
            run.params /= float(self._weight[0])
        if due and strategy.order == "adapt_then_combine":
            exposed_s += self._average_with_neighbors()
        if run.step % strategy.listen == 0:
            wait_started = time.perf_counter()
            self.sync_stop_decision()
            exposed_s += time.perf_counter() - wait_started
        context.record_time_breakdown(started, part.data_s, exposed_s)
        return StepResult(summary._replace(rows=context.task.count_rows_in_step(index)), part.metrics, part.profile)

    def parameters(self) -> Array:
        """Return the mean of all workers' parameters, weighted by their bias-correction scalars if push-sum is on."""
        mean: Array = self.context.run.params * float(self._weight[0])
        self.allreduce(mean)
        mean /= self.context.comm.size
        return mean

    def reports_skipped_updates(self) -> bool:
        return True

    def per_rank_state(self) -> Mapping[str, Array]:
        return self._get_local_state_arrays() | export_compressor_states([self._memory])

    def get_recovery_state(self) -> Mapping[str, Array]:
        return self.per_rank_state()

    def collect_epoch_metrics(self) -> dict[str, Any]:
        distance = consensus_distance(self.context.comm, self.context.run.params)
        sent, self._sent = self._meter.sent_bytes - self._sent, self._meter.sent_bytes
        return super().collect_epoch_metrics() | {"consensus_distance": distance, "sent_mb": sent / 1e6}

    def _get_local_state_arrays(self) -> dict[str, Array]:
        """Return this rank's parameters, optimizer state and gossip bias-correction scalar (push-sum) by name."""
        slots = {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}
        return {"params": self.context.run.params, "weight": self._weight, **slots}

    def _average_with_neighbors(self) -> float:
        """Average this rank's weights with its neighbors in place, and return the elapsed seconds."""
        strategy = self._strategy
        run = self.context.run
        started = time.perf_counter()
        turn = run.step // strategy.period  # the same on all ranks, before an update as after it
        if strategy.push_sum:
            run.params *= float(self._weight[0])
            self._weight[0] = push_sum_average(self._meter, strategy.topology, run.params, float(self._weight[0]), turn)
            run.params /= float(self._weight[0])
        elif self._memory:
            seed = self.context.task.training.seed
            state = self._memory
            rate = strategy.rate
            compressed_gossip_average(
                self._meter, strategy.topology, strategy.compressor, run.params, state, seed, turn, rate
            )
        else:
            gossip_average(self._meter, strategy.topology, run.params, turn)
        return time.perf_counter() - started
