"""Local SGD: workers train independently and average their weights every `period` steps.

McMahan et al. 2017 (arXiv:1602.05629), Stich 2019 (arXiv:1805.09767), Lin et al. 2020 (post-local SGD,
arXiv:1808.07217); outer optimizers and elastic averaging are in `optim.outer`.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Literal

from sparkdl import simulate
from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.logs import question
from sparkdl._base.omissions import PlainDefault, apply_default
from sparkdl.backends.base import Backend, Shards, TaskSlots
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.topology import RankPlacement
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.reduction import check_algorithm_suits_hosts, check_allreduce_algorithm_name
from sparkdl.optim import Average, Elastic, Optimizer, OuterOptimizer
from sparkdl.strategies._advice import Remedy, suggest_longer_period
from sparkdl.strategies._local_steps import (
    adapt_to_replicas,
    count_vectors,
    derive_period,
    describe_replicas,
    keep_stored_embedding_updates,
    may_quantize,
    needs_shared_optimizer_state,
    warn_of_drift,
)
from sparkdl.strategies._resizing import train_through_driver
from sparkdl.strategies.averaging._peers import QUANTIZERS, PeerAveragingTrainer, RoundOptions
from sparkdl.strategies.averaging.driver import DriverAveragingTrainer, LocalSgdConfig
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.replica_batches import grow_batches
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.strategies.tree_aggregate import DRIVER_BYTES_PER_S, STAGE_S
from sparkdl.train import FitSpec, TrainingLoop
from sparkdl.train.local_steps import EXACT_BITS

log = logging.getLogger(__name__)

COSTLY_MOMENTUM = 0.5


@dataclass(frozen=True)
class ModelAveraging(PeerStrategy):
    """Train replicas of the model independently, and average their weights periodically (local SGD).

    Each replica is weighted by the samples that it processed in the round, so period 1 with plain SGD equals
    synchronous SGD. Validation, checkpoints and the final model use the average.

    A new model with a default Muon trains with a larger batch, a higher rate and more epochs, so that each replica has
    a useful batch. Setting the batch size, the length of the fit, the schedule, `outer`, `elastic`, `start_step`, a
    `compressor` or a `period` above 16 prevents that. A pretrained model keeps its batches.

    Args:
        period: Local steps between two averages. If omitted, it follows from the numbers of replicas and updates, and
            is 2 to 8.
        outer: Optimizer applied to the average: plain averaging, SlowMo, BMUF or DiLoCo.
        elastic: Use elastic averaging (EASGD, or EAMSGD with momentum) instead of `outer`.
        optimizer_state: Whether each replica's optimizer state is kept, averaged or reset after a round. If omitted, it
            is averaged through the driver, and where one replica's state would be too noisy.
        statistics: Whether batch normalization statistics are averaged or kept per replica.
        start_step: Number of synchronous steps before local training starts (post-local SGD).
        compressor: Compressor for the weight changes. Not used with `elastic`.
        algorithm: Allreduce algorithm for the values that are not quantized, as in `AllReduce`.
        through: "peers" averages by allreduce. "driver" runs each round as one Spark job, which needs neither
            concurrent task slots nor connections between executors, and relies on Spark's retries.
        replicas: "workers" gives each worker a replica. With "hosts", the workers of a host share one and take
            synchronous steps, which loses less accuracy. "auto" is "hosts" if peers run on several hosts.
            A resumed fit keeps the choice of its checkpoint.
        bits: Bits per weight change among peers; 32 is exact. Below 32, an averaged optimizer state takes 16. None
            selects 4 for a default optimizer and 8 for another. It selects 32 in float64, through the driver, with
            `elastic` or a `compressor`, and if both the optimizer and the period are set.

    Raises:
        ConfigError: If two options are incompatible.
    """

    period: int | None = field(default=None, metadata=COUNT)
    outer: OuterOptimizer = field(default_factory=Average)
    elastic: Elastic | None = None
    optimizer_state: Literal["keep", "average", "reset"] | None = None
    statistics: Literal["average", "keep"] = "average"
    start_step: int = field(default=0, metadata=NATURAL)
    compressor: Compressor = field(default_factory=Uncompressed)
    algorithm: str = "auto"
    through: Literal["peers", "driver"] = "peers"
    replicas: Literal["auto", "hosts", "workers"] = field(default="auto", kw_only=True)
    bits: Literal[4, 8, 16, 32] | None = field(default=None, kw_only=True)

    resolved_period = PlainDefault(8)
    resolved_optimizer_state = PlainDefault("keep")

    def __post_init__(self) -> None:
        super().__post_init__()
        check_allreduce_algorithm_name(self.algorithm)
        check_compatibility(self)

    def plan(self, workers: int, slots: TaskSlots) -> tuple[Strategy, int]:
        if self.through == "driver":
            return self, workers
        check_algorithm_suits_hosts(self.algorithm, slots)
        return super().plan(workers, slots)

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        if self.through == "peers":
            super().train(loop, shards, backend)
            return
        with loop.manage_fit_lifecycle():
            train_through_driver(self, loop, shards, backend, partial(self._run_driver_rounds, loop, backend))

    def _run_driver_rounds(self, loop: TrainingLoop, backend: Backend, shards: Shards) -> None:
        workers = len(shards.handles)
        self._warn_of_costly_options(loop.task, workers)
        options = self._resolve(loop.task, workers)
        average_slots = options.optimizer_state == "average"
        timeout_s = self.network.operation_timeout_s
        rounds = LocalSgdConfig(options.period, options.outer, self.start_step, average_slots, timeout_s)
        with backend.share(adapt_to_replicas(loop.task, workers)) as task:
            loop.run_remaining_epochs(DriverAveragingTrainer(rounds, loop, shards, backend, task))

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        hosts = RankPlacement.from_host_names(context.comm.hosts)
        if not self._has_replica_per_host(context.task, len(hosts.ranks_by_host)):
            hosts = RankPlacement(tuple(range(context.comm.size)))
        return PeerAveragingTrainer(self._resolve(context.task, len(hosts.ranks_by_host)), context, hosts)

    @property
    def traits(self) -> StrategyTraits:
        traits = describe_replicas(super().traits)._replace(
            simulate=self._simulate_fit, derive_options=self._derive_options, count_replicas=self._count_replicas
        )
        return traits._replace(adapt_task=keep_stored_embedding_updates) if self.through == "driver" else traits

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        return self._simulate(self.resolved_period, self.resolved_optimizer_state, self.bits or EXACT_BITS)

    def _simulate_fit(self, fit_spec: FitSpec, workers: int) -> simulate.SimulatedStrategy:
        # The simulation counts the smaller batches of a synchronous fit.
        grown = grow_batches(fit_spec, self._count_replicas(fit_spec, workers, 0))
        options = self._resolve(grown, workers)
        return self._simulate(grown.local_steps.batch_factor * options.period, options.optimizer_state, options.bits)

    def _simulate(self, period: int, optimizer_state: str, bits: int) -> simulate.SimulatedStrategy:
        # The synchronous warm-up is not modeled.
        from sparkdl.simulate.synchronous import SimulatedAveraging, SimulatedDriverAggregation

        if self.through == "driver":
            return SimulatedDriverAggregation(STAGE_S, DRIVER_BYTES_PER_S, period, slots=True)
        compressor = self.compressor if bits == EXACT_BITS else QUANTIZERS[bits]
        return SimulatedAveraging(period, self.algorithm, compressor, slots=optimizer_state == "average")

    @property
    def _is_plain(self) -> bool:
        return self.elastic is None and self.compressor == Uncompressed()

    def _has_replica_per_host(self, fit_spec: FitSpec, hosts: int) -> bool:
        is_automatic = self.replicas == "auto" and self.through == "peers" and fit_spec.local_steps.replicas == "hosts"
        return self.replicas == "hosts" or (is_automatic and hosts > 1)

    def _count_replicas(self, fit_spec: FitSpec, workers: int, hosts: int) -> int:
        """Count the replicas that share the batch. If the user has tuned the rounds, 1 keeps its size."""
        is_long = self.resolved_period > 2 * fit_spec.local_steps.max_period
        if is_long or self.start_step or self.outer != Average() or not self._is_plain:
            return 1
        is_per_host = hosts and self._has_replica_per_host(fit_spec, hosts)
        return min(workers, hosts) if is_per_host else workers

    def _choose_bits(self, fit_spec: FitSpec, replicas: int) -> int:
        is_free = self._is_plain and self.through == "peers" and may_quantize(fit_spec, replicas, self.period)
        return self.bits or (
            fit_spec.local_steps.derive_bits(fit_spec.has_default_optimizer) if is_free else EXACT_BITS
        )

    def _exchanges_all_to_all(self, fit_spec: FitSpec) -> bool:
        return self._choose_bits(fit_spec, replicas=2) != EXACT_BITS or self.compressor.route == "two_phase"

    def _estimate_traffic(self, fit_spec: FitSpec, replicas: int) -> float | None:
        options = self._resolve(fit_spec, replicas)
        vectors = count_vectors(options.bits, options.optimizer_state == "average")
        return vectors / options.period if self._is_plain else None

    def _list_remedies(self, fit_spec: FitSpec, workers: int) -> list[Remedy]:
        options = self._resolve(fit_spec, workers)
        return suggest_longer_period(fit_spec, options.period, options.bits, 2 * fit_spec.local_steps.max_period)

    def _resolve(self, fit_spec: FitSpec, replicas: int) -> RoundOptions:
        """Return the options of the rounds, with values for the omitted ones."""
        policy = fit_spec.local_steps
        is_derived = self.period is None and policy.derives_options
        period = derive_period(fit_spec, replicas) if is_derived else self.resolved_period
        is_shared = self.through == "driver" or (self._is_plain and needs_shared_optimizer_state(fit_spec, replicas))
        state = apply_default(self.optimizer_state, "average") if is_shared else self.resolved_optimizer_state
        outer = self.outer
        if policy.derives_options and fit_spec.has_default_optimizer:
            outer = outer.fill_momentum(policy.derive_outer_momentum(period, fit_spec.total_steps, replicas))
        bits = self._choose_bits(fit_spec, replicas)
        return RoundOptions(
            period, outer, self.elastic, state, self.statistics, self.start_step, self.compressor, self.algorithm, bits
        )

    def _derive_options(self, fit_spec: FitSpec, replicas: int) -> tuple[dict[str, Any], Optimizer]:
        options = self._resolve(fit_spec, replicas)
        values = {name: getattr(options, name) for name in ("period", "optimizer_state", "outer", "bits")}
        if not fit_spec.local_steps.derives_options:
            del values["period"]
        if options.optimizer_state != "average":  # the only value that a rule chooses
            del values["optimizer_state"]
        return values, adapt_to_replicas(fit_spec, replicas).optimizer

    def _warn_of_costly_options(self, fit_spec: FitSpec, replicas: int) -> None:
        policy = fit_spec.local_steps
        if not policy.derives_options:
            return
        options = self._resolve(fit_spec, replicas)
        warn_of_drift(fit_spec, replicas, options.period, derive_period(fit_spec, replicas))
        momentum = options.outer.get_momentum(replicas)
        rounds = fit_spec.total_steps // options.period
        if momentum > COSTLY_MOMENTUM and (fit_spec.has_default_optimizer or rounds * (1 - momentum) < policy.memories):
            question(
                log,
                "An outer momentum of %.2g is likely to cost accuracy: it needs a rate that is tuned for it, and about "
                "%.0f rounds, of which this fit has %d. Lower it, or leave strategy.outer unset.",
                momentum,
                policy.memories / (1 - momentum),
                rounds,
            )
        is_chosen = self.optimizer_state in ("keep", "reset")
        if replicas > 1 and is_chosen and needs_shared_optimizer_state(fit_spec, replicas):
            question(
                log,
                'strategy.optimizer_state = "%s" costs accuracy with %s on %d replicas. Leave it unset to average it.',
                self.optimizer_state,
                type(fit_spec.optimizer).__name__,
                replicas,
            )
