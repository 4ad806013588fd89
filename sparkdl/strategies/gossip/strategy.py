"""Decentralised training: every worker has weights of its own and mixes them with a few neighbours after each update.

Lian et al. 2017 (D-PSGD, arXiv:1705.09056), Assran et al. 2019 (stochastic gradient push, arXiv:1811.10792), Koloskova
et al. 2019 (compressed: CHOCO, arXiv:1902.00340).
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import MISSING, dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl import simulate
from sparkdl._typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.gossip import (
    Bipartite,
    OnePeerExponential,
    Topology,
    check_topology,
    compressed_mix,
    compressed_mix_init,
    consensus_distance,
    mix,
    push_sum_mix,
)
from sparkdl.comm.transport.metered import Metered
from sparkdl.distributed.context import BY_RANK, WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.reduce.reduction import named_memories, reducer_for, restore_memories
from sparkdl.errors import ConfigError, InvalidValueError
from sparkdl.fields import COUNT, NATURAL, Interval
from sparkdl.nn.layer import kind_of
from sparkdl.strategies.gossip.asynchronous import PairwiseSteps
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.train import Run, Step, StepVector, Task, apply_update

__all__ = ["Gossip"]

LOOK_AHEAD = 64  # steps of a changing topology that are checked before the launch


@dataclass(frozen=True)
class Gossip(PeerStrategy):
    """After every `period` local updates each worker replaces its weights by an average over its neighbours.

    topology: who the neighbours are (`comm.gossip`). order: "adapt_then_combine" updates, then mixes;
    "combine_then_adapt" takes the gradient, mixes, then updates: communication does not need the gradient. push_sum:
    for graphs in which a worker does not receive as much as it sends, an error names those. compressor: changes travel
    compressed, by public copies that neighbours follow, `rate` of the way (static topologies). The optimizer's slots
    stay with their worker.

    asynchronous: after `period` local updates an even rank exchanges weights with an odd one, drawn at random with
    `seed`, and both go on from the average; no worker waits for the others (Lian et al. 2018, AD-PSGD,
    arXiv:1710.06952). A queue assigns the minibatches of an epoch to free workers. topology, order, push_sum
    and compressor have no effect.

    When a worker is lost, the others go on from their own weights, and its replacement from their mean; so do all where
    the number of workers changes.

    The result is the mean of all workers' weights. The history has the consensus distance, the root mean square over
    the workers of |x_i - mean|. A request to stop takes effect within `listen` updates.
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
        known = ("adapt_then_combine", "combine_then_adapt")
        if self.order not in known:
            raise InvalidValueError(f"order must be one of {', '.join(known)}; got {self.order!r}.")
        if self.compressor != Uncompressed() and (self.push_sum or not self.topology.static):
            raise ConfigError(
                "Gossip with a compressor needs neighbours that stay the same, and no push_sum; got topology "
                f"{kind_of(type(self.topology))}, push_sum = {str(self.push_sum).lower()}. Set strategy.topology to "
                '"exponential", "ring", "torus", "star" or "full"; in Python that is Gossip(topology=Exponential()).'
            )

        rounds = [n for n in ("topology", "order", "push_sum", "compressor") if getattr(self, n) != _default(n)]
        if self.asynchronous and rounds:
            raise InvalidValueError(f"asynchronous gossip has no {rounds[0]}: pairs are drawn at random. Leave it out.")

    def check(self, task: Task, workers: int) -> None:
        """Errors: ConfigError for a graph that does not suit the number of workers."""
        if self.asynchronous:
            return
        steps = range(1 if self.topology.static else LOOK_AHEAD)
        try:
            check_topology(self.topology, workers, steps, "column" if self.push_sum else "metropolis")
        except ValueError as e:
            raise ConfigError(f"strategy.topology: {e}") from e

    def simulated(self, workers: int) -> simulate.SimulatedMode:
        """As `Strategy.simulated`."""
        if self.asynchronous:
            return simulate.SimulatedAsyncGossip(Bipartite(self.seed), self.period)
        return simulate.SimulatedGossip(self.topology, self.period, self.compressor, self.listen)

    def recover(self, run: Run, survivors: SurvivorStates) -> bool:
        """The others keep their weights; the replacement of the lost one begins at their mean."""
        survivors.count(run)
        for name in survivors.names():
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.rows(name)
        run.params[...] = run.strategy_state[f"{BY_RANK}params"].mean(axis=0)
        return True

    def steps(self, context: WorkerContext) -> WorkerSteps:
        """As `PeerStrategy.steps`."""
        return (
            PairwiseSteps(self.period, Bipartite(self.seed), context)
            if self.asynchronous
            else _GossipSteps(self, context)
        )


def _default(name: str) -> Any:
    """What a field of Gossip is unless it is given."""
    found = Gossip.__dataclass_fields__[name]
    return found.default if found.default_factory is MISSING else found.default_factory()


class _GossipSteps(WorkerSteps):
    """With push-sum run.params are z = x / w, at which the gradient is taken; the update moves x."""

    def __init__(self, strategy: Gossip, context: WorkerContext) -> None:
        super().__init__(context)
        run, layout = context.run, context.task.model.layout
        self._strategy = strategy
        self._meter = Metered(context.comm)
        self._reducer = reducer_for("auto", context)
        self._sums = StepVector.empty(layout, run.params.dtype)
        self._weight = np.ones(1)
        self._memory: dict[str, Array] = {}
        if strategy.compressor != Uncompressed():
            segments = layout.trainable_segments
            self._memory = compressed_mix_init(strategy.compressor, run.params, segments)
        self._sent = 0
        if context.restore_own(self._own_arrays()):  # or all begin at the mean, which run.params is
            restore_memories([self._memory], context)

    def allreduce(self, vec: Array) -> None:
        self._reducer.allreduce(vec)

    def step(self, epoch: int, index: int) -> Step:
        context, run, strategy, started = self.context, self.context.run, self._strategy, time.perf_counter()
        part = context.worker.gradient(run.params, epoch, index, self._sums)
        due = (run.step + 1) % strategy.period == 0
        exposed_s = 0.0
        if due and strategy.order == "combine_then_adapt":
            exposed_s += self._mix()
        if strategy.push_sum:
            run.params *= float(self._weight[0])  # x = w z
        made = apply_update(context.task, run, self._sums)
        if strategy.push_sum:
            run.params /= float(self._weight[0])
        if due and strategy.order == "adapt_then_combine":
            exposed_s += self._mix()
        if run.step % strategy.listen == 0:
            asked = time.perf_counter()
            self.agree()
            exposed_s += time.perf_counter() - asked
        context.record_time(started, part.data_s, exposed_s)
        return Step(made._replace(rows=context.task.rows_of(index)), part.metrics, part.profile)

    def parameters(self) -> Array:
        """The mean of all workers' weights; with push-sum, of their x = w z."""
        mean: Array = self.context.run.params * float(self._weight[0])
        self.allreduce(mean)
        mean /= self.context.comm.size
        return mean

    def own_state(self) -> Mapping[str, Array]:
        return self._own_arrays() | named_memories([self._memory])

    def survivor_state(self) -> Mapping[str, Array]:
        return self.own_state()

    def figures(self) -> dict[str, Any]:
        distance = consensus_distance(self.context.comm, self.context.run.params)
        sent, self._sent = self._meter.sent_bytes - self._sent, self._meter.sent_bytes
        return super().figures() | {"consensus_distance": distance, "sent_mb": sent / 1e6}

    def _own_arrays(self) -> dict[str, Array]:
        """What this rank holds, but for the memory of its compressor."""
        slots = {f"opt/{name}": slot for name, slot in self.context.run.opt_state.items()}
        return {"params": self.context.run.params, "weight": self._weight, **slots}

    def _mix(self) -> float:
        """Mix this rank's weights with its neighbours', in place; the seconds it took."""
        strategy, run, started = self._strategy, self.context.run, time.perf_counter()
        turn = run.step // strategy.period  # the same on all ranks, before an update as after it
        if strategy.push_sum:
            run.params *= float(self._weight[0])
            self._weight[0] = push_sum_mix(self._meter, strategy.topology, run.params, float(self._weight[0]), turn)
            run.params /= float(self._weight[0])
        elif self._memory:
            seed = self.context.task.training.seed
            state, rate = self._memory, strategy.rate
            compressed_mix(self._meter, strategy.topology, strategy.compressor, run.params, state, seed, turn, rate)
        else:
            mix(self._meter, strategy.topology, run.params, turn)
        return time.perf_counter() - started
