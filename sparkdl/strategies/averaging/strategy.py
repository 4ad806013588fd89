"""Local SGD: workers train independently and average their weights every `period` steps.

McMahan et al. 2017 (arXiv:1602.05629), Stich 2019 (arXiv:1805.09767), Lin et al. 2020 (post-local SGD,
arXiv:1808.07217); outer optimizers and elastic averaging are in `optim.outer`.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass, field
from typing import Any, Literal

from sparkdl import simulate
from sparkdl.backends.base import Backend, Shards, TaskSlots
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.topology import RankPlacement
from sparkdl.defaults.omissions import allow_omitting, declare_omitted_names
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.reduce.reduction import check_algorithm_suits_hosts, check_allreduce_algorithm_name
from sparkdl.fields import COUNT, NATURAL
from sparkdl.optim import Average, Elastic, Optimizer, OuterOptimizer
from sparkdl.strategies._advice import Remedy
from sparkdl.strategies._local_steps import (
    adapt_to_replicas,
    derive_period,
    keep_stored_embedding_updates,
    needs_shared_optimizer_state,
    warn_of_drift,
)
from sparkdl.strategies.averaging._peers import PeerAveragingTrainer, RoundOptions
from sparkdl.strategies.averaging.driver import DriverAveragingTrainer, LocalSgdConfig
from sparkdl.strategies.base import Strategy
from sparkdl.strategies.compatibility import check_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.strategies.tree_aggregate import DRIVER_BYTES_PER_S, STAGE_S
from sparkdl.train import FitSpec, TrainingLoop

log = logging.getLogger(__name__)

COSTLY_MOMENTUM = 0.5


@allow_omitting("period", "optimizer_state")
@dataclass(frozen=True)
class ModelAveraging(PeerStrategy):
    """Train replicas of the model independently, and average their weights periodically (local SGD).

    Each replica is weighted by the samples that it processed in the round, so period 1 with plain SGD equals
    synchronous SGD. Validation, checkpoints and the final model use the average.

    Args:
        period: Local steps between two averages. If omitted, it follows from the numbers of replicas and updates, and
            is 2 to 8.
        outer: Optimizer applied to the average: plain averaging, SlowMo, BMUF or DiLoCo.
        elastic: Use elastic averaging (EASGD, or EAMSGD with momentum) instead of `outer`.
        optimizer_state: Whether each replica's optimizer state is kept, averaged or reset after a round. If omitted, it
            is averaged through the driver, with Muon, and with a default optimizer on more than 4 replicas.
        statistics: Whether batch normalization statistics are averaged or kept per replica.
        start_step: Number of synchronous steps before local training starts (post-local SGD).
        compressor: Compressor for the weight changes. Not used with `elastic`.
        algorithm: Allreduce algorithm, as in `AllReduce`.
        through: "peers" averages by allreduce. "driver" runs each round as one Spark job, which needs neither
            concurrent task slots nor connections between executors, and relies on Spark's retries.
        replicas: "workers" gives each worker a replica. With "hosts", the workers of a host share one and take
            synchronous steps, which loses less accuracy. "auto" is "hosts" if peers run on several hosts.
            Stored models of earlier releases keep "workers", and the plain defaults of the other options.

    Raises:
        ConfigError: If two options are incompatible.
    """

    period: int = field(default=8, metadata=COUNT)
    outer: OuterOptimizer = field(default_factory=Average)
    elastic: Elastic | None = None
    optimizer_state: Literal["keep", "average", "reset"] = "keep"
    statistics: Literal["average", "keep"] = "average"
    start_step: int = field(default=0, metadata=NATURAL)
    compressor: Compressor = field(default_factory=Uncompressed)
    algorithm: str = "auto"
    through: Literal["peers", "driver"] = "peers"
    replicas: Literal["auto", "hosts", "workers"] = field(default="auto", kw_only=True)
    _omitted: tuple[str, ...] = declare_omitted_names()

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
        workers = len(shards.handles)
        self._warn_of_costly_options(loop.task, workers)
        options = self._resolve(loop.task, workers)
        average_slots = options.optimizer_state == "average"
        timeout_s = self.network.operation_timeout_s
        rounds = LocalSgdConfig(options.period, options.outer, self.start_step, average_slots, timeout_s)
        with backend.share(adapt_to_replicas(loop.task, workers)) as task:
            loop.fit(DriverAveragingTrainer(rounds, loop, shards, backend, task))

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        hosts = RankPlacement.from_host_names(context.comm.hosts)
        is_automatic = self.replicas == "auto" and context.task.local_steps.replicas == "hosts"
        if self.replicas != "hosts" and not (is_automatic and hosts.is_hierarchical):
            hosts = RankPlacement(tuple(range(context.comm.size)))
        return PeerAveragingTrainer(self._resolve(context.task, len(hosts.ranks_by_host)), context, hosts)

    @property
    def traits(self) -> StrategyTraits:
        traits = super().traits._replace(
            is_resizable=True,
            has_local_updates=True,
            exchange="rare",
            state="replicated",
            simulate=self._simulate_fit,
            derive_options=self._derive_options,
        )
        return traits._replace(adapt_task=keep_stored_embedding_updates) if self.through == "driver" else traits

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        return self._simulate(self.period, self.optimizer_state)

    def _simulate_fit(self, task: FitSpec, workers: int) -> simulate.SimulatedStrategy:
        options = self._resolve(task, workers)
        return self._simulate(options.period, options.optimizer_state)

    def _simulate(self, period: int, optimizer_state: str) -> simulate.SimulatedStrategy:
        # The synchronous warm-up is not modeled.
        if self.through == "driver":
            return simulate.SimulatedDriverAggregation(STAGE_S, DRIVER_BYTES_PER_S, period, slots=True)
        return simulate.SimulatedAveraging(period, self.algorithm, self.compressor, slots=optimizer_state == "average")

    def _list_remedies(self, task: FitSpec, workers: int) -> list[Remedy]:
        return [Remedy(f"strategy.period = {2 * self._resolve(task, workers).period}", 0.5)]

    def _resolve(self, task: FitSpec, replicas: int) -> RoundOptions:
        """Return the options of the rounds, with values for the omitted ones."""
        policy = task.local_steps
        period = policy.choose_period(self.period, task.total_steps, replicas)
        is_plain = self.elastic is None and self.compressor == Uncompressed()
        is_shared = self.through == "driver" or (is_plain and needs_shared_optimizer_state(task, replicas))
        state = policy.choose_optimizer_state(self.optimizer_state, is_shared)
        outer = self.outer
        if policy.derives_options and task.has_default_optimizer:
            outer = outer.fill_momentum(policy.derive_outer_momentum(period, task.total_steps, replicas))
        return RoundOptions(
            period, outer, self.elastic, state, self.statistics, self.start_step, self.compressor, self.algorithm
        )

    def _derive_options(self, task: FitSpec, replicas: int) -> tuple[dict[str, Any], Optimizer]:
        options = self._resolve(task, replicas)
        values = {"period": options.period, "optimizer_state": options.optimizer_state, "outer": options.outer}
        return values, adapt_to_replicas(task, replicas).optimizer

    def _warn_of_costly_options(self, task: FitSpec, replicas: int) -> None:
        policy = task.local_steps
        if not policy.derives_options:
            return
        options = self._resolve(task, replicas)
        warn_of_drift(task, replicas, options.period, derive_period(task, replicas))
        momentum = options.outer.get_momentum(replicas)
        rounds = task.total_steps // options.period
        if momentum > COSTLY_MOMENTUM and (task.has_default_optimizer or rounds * (1 - momentum) < policy.memories):
            log.warning(
                "An outer momentum of %.2g is likely to cost accuracy: it needs a rate that is tuned for it, and about "
                "%.0f rounds, of which this fit has %d. Lower it, or leave strategy.outer unset.",
                momentum,
                policy.memories / (1 - momentum),
                rounds,
            )
        is_chosen = policy.choose_optimizer_state(self.optimizer_state, is_shared=True) != "average"
        if replicas > 1 and is_chosen and needs_shared_optimizer_state(task, replicas):
            log.warning(
                'strategy.optimizer_state = "%s" costs accuracy with %s on %d replicas. Leave it unset to average it.',
                self.optimizer_state,
                type(task.optimizer).__name__,
                replicas,
            )
