"""The strategy that runs `core.gossip`, and its variants for directed graphs and compressed messages.

Lian et al. 2017 (D-PSGD, arXiv:1705.09056), Assran et al. 2019 (stochastic gradient push, arXiv:1811.10792), Koloskova
et al. 2019 (compressed: CHOCO, arXiv:1902.00340).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from statistics import fmean
from typing import Any, Literal

import numpy as np

from sparkdl import simulate
from sparkdl._base.fields import COUNT, NATURAL, Interval
from sparkdl._base.omissions import PlainDefault
from sparkdl._base.typing import Array
from sparkdl.comm import gossip
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.gossip.mixing import compressed_gossip_average, init_compressed_gossip_state, push_sum_average
from sparkdl.comm.gossip.pairwise import BipartitePairing
from sparkdl.comm.gossip.weights import check_topology, mixing_matrix
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.core import gossip as core
from sparkdl.distributed.context import BY_RANK, WorkerContext, WorkerSteps
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.distributed.reduce.reduction import export_compressor_states, restore_compressor_states
from sparkdl.errors import ConfigError
from sparkdl.optim import Optimizer
from sparkdl.strategies import _local_steps
from sparkdl.strategies._advice import Remedy, suggest_longer_period
from sparkdl.strategies._core_steps import CoreSteps
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.gossip._replica import NO_ROWS, Replica
from sparkdl.strategies.gossip.asynchronous import AsyncGossipTrainer
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.replica_batches import grow_batches
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, StepStats, TrainState
from sparkdl.train.local_steps import EXACT_BITS
from sparkdl.train.sparse.exchange import StepGradient

LOOK_AHEAD = 64  # steps of a changing topology that are checked before the launch
MAX_HOPS = 16  # exchanges for which a change of an embedding row spreads
EVEN = 0.5  # a change has spread once the norm of the ranks' deviations is this fraction of an even share


@dataclass(frozen=True)
class Gossip(PeerStrategy):
    """Average each worker's weights with its neighbors in a communication graph (decentralized SGD).

    The trained model is the mean over all workers. The batch size, the rate and the epochs grow as in `ModelAveraging`,
    up to a `period` of 8. The optimizer state is exchanged too where one worker's state would be too noisy. Of sparse
    embedding tables, only recently changed rows are exchanged. `push_sum` and `compressor` keep the batch size, and
    exchange the whole weights and nothing else.

    The history records `consensus_distance`, the root mean square distance of the workers from their mean. After a
    failure, surviving workers keep their weights and a replacement starts from their mean; if the worker count changes,
    all workers do.

    Args:
        topology: The communication graph, from `sparkdl.comm.gossip`.
        order: "adapt_then_combine" applies the update before mixing. "combine_then_adapt" mixes between computing the
            gradient and applying it.
        push_sum: Use stochastic gradient push, which unbalanced directed graphs require.
        period: Local steps between two exchanges. If it is omitted, it follows from the numbers of workers and updates,
            unless you pass an optimizer whose state is not exchanged.
        compressor: Compressor for weight changes (CHOCO-SGD). Requires a static topology.
        rate: Consensus step size of compressed gossip.
        listen: Steps between checks for a stop request.
        asynchronous: Average random pairs of workers without synchronization (AD-PSGD; Lian et al. 2018,
            arXiv:1710.06952). A work queue assigns minibatches to idle workers.
        seed: Seed for choosing the asynchronous pairs.
        bits: Bits per exchanged value: 16 for bfloat16, which keeps the workers' mean, or 32 for exact values. None
            selects 32 in float64, with `push_sum` or a `compressor`, when fine-tuning, and if both the optimizer and
            the period are set. Otherwise it selects 16.

    Raises:
        ConfigError: If two options are incompatible.
    """

    topology: gossip.Topology = field(default_factory=gossip.OnePeerExponential)
    order: Literal["adapt_then_combine", "combine_then_adapt"] = "adapt_then_combine"
    push_sum: bool = False
    period: int | None = field(default=None, metadata=COUNT)
    compressor: Compressor = field(default_factory=Uncompressed)
    rate: float = field(default=1.0, metadata={"within": Interval(0, 1, "(]")})
    listen: int = field(default=16, metadata=COUNT)
    asynchronous: bool = False
    seed: int = field(default=0, metadata=NATURAL)
    bits: Literal[16, 32] | None = field(default=None, kw_only=True)

    resolved_period = PlainDefault(1)

    def __post_init__(self) -> None:
        super().__post_init__()
        check_compatibility(self)

    def check(self, task: FitSpec, workers: int) -> None:
        """Raise ConfigError if the topology is invalid for this number of workers.

        Args:
            task: The model, data description and hyperparameters of the fit.
            workers: Total number of ranks.
        """
        if task.local_steps.derives_options:
            derived = task.local_steps.derive_gossip_period(task.total_steps, workers)
            _local_steps.warn_of_drift(task, workers, self._choose_period(task, workers), derived)
        if self.asynchronous:
            return
        steps = range(1 if self.topology.static else LOOK_AHEAD)
        try:
            check_topology(self.topology, workers, steps, "column" if self.push_sum else "metropolis")
        except ValueError as e:
            raise ConfigError(f"strategy.topology is not a valid gossip graph for {workers} workers: {e}") from e

    @property
    def traits(self) -> StrategyTraits:
        return _local_steps.describe_replicas(super().traits)._replace(
            adapt_task=_local_steps.keep_stored_embedding_updates,
            simulate=self._simulate_fit,
            derive_options=self._derive_options,
            count_replicas=self._count_replicas,
        )

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        vectors = _local_steps.count_vectors(self.bits or EXACT_BITS, shares_state=False)
        return self._simulate(self.resolved_period, vectors)

    def _simulate_fit(self, fit_spec: FitSpec, workers: int) -> simulate.SimulatedStrategy:
        # The simulation counts the smaller batches of a synchronous fit.
        grown = grow_batches(fit_spec, self._count_replicas(fit_spec, workers, 0))
        period = grown.local_steps.batch_factor * self._choose_period(grown, workers)
        return self._simulate(period, self._count_vectors(grown, workers))

    def _simulate(self, period: int, vectors: float) -> simulate.SimulatedStrategy:
        from sparkdl.simulate.gossip import SimulatedAsyncGossip, SimulatedGossip

        if self.asynchronous:
            return SimulatedAsyncGossip(BipartitePairing(self.seed), period, vectors=vectors)
        return SimulatedGossip(self.topology, period, self.compressor, self.listen, vectors=vectors)

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        # The survivors keep their weights, and the replacement worker starts from their mean.
        survivors.restore_training_progress(run)
        for name in survivors.list_array_names():
            run.strategy_state[f"{BY_RANK}{name}"] = survivors.stack_rank_arrays(name)
        run.params[...] = run.strategy_state[f"{BY_RANK}params"].mean(axis=0)
        return True

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        if not self.asynchronous:
            return _GossipTrainer(self, context)
        period = self._choose_period(context.task, context.comm.size)
        bits = self._choose_bits(context.task, context.comm.size)
        return AsyncGossipTrainer(period, bits, BipartitePairing(self.seed), context)

    @property
    def _is_plain(self) -> bool:
        return not self.push_sum and self.compressor == Uncompressed()

    def _mixes_optimizer_state(self, fit_spec: FitSpec, workers: int) -> bool:
        return self._is_plain and _local_steps.needs_shared_optimizer_state(fit_spec, workers)

    def _derives_period(self, fit_spec: FitSpec, workers: int) -> bool:
        """Return whether a rule chooses the period. For a user's optimizer, it does if the state adds traffic."""
        is_spaced = fit_spec.local_steps.spaces_gossip and self._is_plain and fit_spec.has_default_optimizer
        return self.period is None and (is_spaced or self._mixes_optimizer_state(fit_spec, workers))

    def _choose_period(self, fit_spec: FitSpec, workers: int) -> int:
        if self._derives_period(fit_spec, workers):
            return fit_spec.local_steps.derive_gossip_period(fit_spec.total_steps, workers)
        return self.resolved_period

    def _count_replicas(self, fit_spec: FitSpec, workers: int, hosts: int) -> int:
        """Count the replicas that share the batch. If the user has tuned the exchanges, 1 keeps its size."""
        is_free = self._is_plain and self.resolved_period <= fit_spec.local_steps.max_period
        return workers if is_free else 1

    def _choose_bits(self, fit_spec: FitSpec, workers: int) -> int:
        is_free = self._is_plain and _local_steps.may_quantize(fit_spec, workers, self.period)
        return self.bits or (fit_spec.local_steps.gossip_bits if is_free else EXACT_BITS)

    def _count_vectors(self, fit_spec: FitSpec, workers: int) -> float:
        return _local_steps.count_vectors(
            self._choose_bits(fit_spec, workers), self._mixes_optimizer_state(fit_spec, workers)
        )

    def _estimate_traffic(self, fit_spec: FitSpec, replicas: int) -> float | None:
        if self.asynchronous or self.compressor != Uncompressed():
            return None
        neighbors = fmean(len(self.topology(0, rank, replicas).targets) for rank in range(replicas))
        sent = neighbors * self._count_vectors(fit_spec, replicas) / self._choose_period(fit_spec, replicas)
        return sent / (2 * (replicas - 1) / replicas)

    def _derive_options(self, fit_spec: FitSpec, workers: int) -> tuple[dict[str, Any], Optimizer]:
        values = {"bits": self._choose_bits(fit_spec, workers)}
        if self._derives_period(fit_spec, workers):
            values["period"] = self._choose_period(fit_spec, workers)
        return values, _local_steps.adapt_to_replicas(fit_spec, workers).optimizer

    def _list_remedies(self, fit_spec: FitSpec, workers: int) -> list[Remedy]:
        period = self._choose_period(fit_spec, workers)
        return suggest_longer_period(
            fit_spec, period, self._choose_bits(fit_spec, workers), fit_spec.local_steps.max_period
        )


def _count_hops(topology: gossip.Topology, size: int) -> int:
    """Return after how many exchanges a change on one rank has spread almost evenly over all ranks."""
    shares = np.eye(1, size)[0]
    for hops in range(MAX_HOPS):
        if np.linalg.norm(shares - 1 / size) <= EVEN / size:
            return hops
        shares = mixing_matrix(topology, size, hops) @ shares
    return MAX_HOPS


class _GossipTrainer(_local_steps.ReplicaSteps, CoreSteps):
    """Runs synchronous decentralized SGD on one rank, averaging its parameters with those of its neighbors.

    With the push-sum algorithm, each rank also tracks a scalar that corrects the bias of uneven averaging. `run.params`
    holds the parameters divided by that scalar.
    """

    def __init__(self, strategy: Gossip, context: WorkerContext) -> None:
        super().__init__(context)
        fit_spec = context.task
        run = context.run
        self._strategy = strategy
        self._period = strategy._choose_period(fit_spec, context.comm.size)
        self._meter = MeteredTransport(context.comm)
        is_sparse = strategy._is_plain and fit_spec.sparse_embeddings is not None
        hops = _count_hops(strategy.topology, context.comm.size) if is_sparse else None
        mixes_state = strategy._mixes_optimizer_state(fit_spec, context.comm.size)
        bits = strategy._choose_bits(fit_spec, context.comm.size)
        self._replica = Replica(context, self.allreduce, mixes_state, hops, bits)
        self._weight = np.ones(1)
        self._memory: dict[str, Array] = {}
        if strategy.compressor != Uncompressed():
            segments = fit_spec.model.layout.trainable_segments
            self._memory = init_compressed_gossip_state(strategy.compressor, run.params, segments)
        self._changed_rows = NO_ROWS if is_sparse else None  # the mean marks the rows
        if context.restore_rank_state(self._get_local_state_arrays()):  # otherwise start from the mean in run.params
            restore_compressor_states([self._memory], context)
        if not strategy.push_sum:  # which scales the weights around each update
            self._move_to_device(self._replica.fit_spec)

    def _run_step(self, epoch: int, index: int) -> StepStats:
        run = self.context.run
        exchange = partial(self._communicate, self._average_with_neighbors)
        mixes_first = self._strategy.order == "combine_then_adapt"
        if self._resident is None:
            compute = partial(self._compute_gradient, self._replica if self._replica.is_sparse else None, epoch, index)
            stats = core.step(compute, self._update, exchange, run.step, self._period, mixes_first)
        else:
            queue = partial(self._resident.compute_gradient, epoch, index)
            update = partial(self._update_on_device, self._resident)
            stats = core.step(queue, update, exchange, run.step, self._period, mixes_first)
        if run.step % self._strategy.listen == 0:
            self._communicate(self.sync_stop_decision)
        return stats._replace(rows=self.context.task.count_rows_in_step(index))

    def _update(self, gradient: StepGradient) -> StepStats:
        if not self._strategy.push_sum:
            return self._replica.apply(gradient)
        self.context.run.params *= float(self._weight[0])  # x = w z
        stats = self._replica.apply(gradient)
        self.context.run.params /= float(self._weight[0])
        return stats

    def parameters(self) -> Array:
        """Return the mean of all workers' parameters, weighted by their bias-correction scalars if push-sum is on."""
        return self._replica.compute_mean(float(self._weight[0]))

    def per_rank_state(self) -> Mapping[str, Array]:
        return self._get_local_state_arrays() | export_compressor_states([self._memory])

    def get_recovery_state(self) -> Mapping[str, Array]:
        return self.per_rank_state()

    def collect_epoch_metrics(self) -> dict[str, Any]:
        timings = super().collect_epoch_metrics()
        return timings | self._replica.collect_epoch_metrics(self.parameters(), self._meter.sent_bytes, self._period)

    def _get_local_state_arrays(self) -> dict[str, Array]:
        """Return this rank's replica and its gossip bias-correction scalar (push-sum) by name."""
        return self._replica.get_state_arrays() | {"weight": self._weight}

    def _average_with_neighbors(self) -> None:
        """Average this rank's weights with those of its neighbors, in place."""
        strategy = self._strategy
        topology = strategy.topology
        run = self.context.run
        t = self._meter
        turn = run.step // self._period  # the same on all ranks, before an update as after it
        if strategy.push_sum:
            run.params *= float(self._weight[0])
            self._weight[0] = push_sum_average(t, topology, run.params, float(self._weight[0]), turn)
            run.params /= float(self._weight[0])
        elif self._memory:
            seed = self.context.task.training.seed
            compressed_gossip_average(
                t, topology, strategy.compressor, run.params, self._memory, seed, turn, strategy.rate
            )
        else:
            self._replica.mix(t, core.find_peers(topology, turn, t.rank, t.size))
