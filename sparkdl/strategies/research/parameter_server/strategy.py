"""The parameter server strategy: workers send gradients to sharded servers and fetch the updated weights."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Literal

from sparkdl import simulate
from sparkdl._base.fields import COUNT, NATURAL
from sparkdl.backends.base import Backend, Shards
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.data import Placement
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.pool.jobs import check_backend
from sparkdl.distributed.pool.pool import WorkerPool
from sparkdl.distributed.recovery import SurvivorStates
from sparkdl.errors import ConfigError
from sparkdl.strategies._resizing import is_finished
from sparkdl.strategies.compatibility import check_compatibility, check_fit_compatibility
from sparkdl.strategies.peer import PeerStrategy
from sparkdl.strategies.research.parameter_server._on_driver import ElasticSteps, RedundantSteps, count_elastic_shares
from sparkdl.strategies.research.parameter_server.recovery import restore_from_surviving_shards
from sparkdl.strategies.research.parameter_server.slices import ServerSettings
from sparkdl.strategies.research.parameter_server.weights import Damping
from sparkdl.strategies.research.parameter_server.worker import AsyncParameterServerTrainer, BoundedStalenessTrainer
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import FitSpec, TrainingLoop, TrainState
from sparkdl.train.config import Training


@dataclass(frozen=True)
class ParameterServer(PeerStrategy):
    """Keep the weights on sharded servers, to which workers push gradients or weight changes.

    Gradient clipping applies to the mean over all workers with "bsp", and otherwise to each worker or group. The
    history records the staleness of the pushes and the number of dropped pushes.

    Args:
        consistency: "bsp" combines all workers' pushes into one update, like allreduce. "ssp" applies each push on
            arrival, with bounded staleness. "async" has no bound and assigns minibatches through a work queue.
        staleness: With "ssp", how many pushes a worker may be ahead of the slowest. 0 equals "bsp".
        servers: Number of shards, each served by a thread on one worker. 0 uses all workers.
        update_on: Where the optimizer runs. With "workers", weight changes are pushed (Downpour SGD). With "servers"
            and stale gradients, use less momentum than usual.
        window: Local steps between two pushes. Requires `update_on="workers"`.
        damping: Scale of a push that is applied on arrival: "staleness" is 1 / (1 + staleness), "workers" is
            1 / (number of workers), and "none" is 1.
        backup: With "bsp", the number of slowest pushes that each update drops.
        replicate: Keep a synchronous replica of each shard on the next server, so that a failure loses no update.
        compressor: Compressor for pushes, with error feedback on the worker.
        trace: Folder on the workers' disks to which each server logs every push and pull as JSON Lines.
        group: Number of consecutive workers that sum their gradients and act as one client. Staleness, damping and
            backup then count groups.
        dedicated: Reserve the first `servers` workers for serving. They hold no data but count as workers.
        factors: Push dense layers' gradients as low-rank factors when that is smaller (Chilimbi et al. 2014). Ignored
            with local updates, groups, gradient accumulation, compression, sparse embeddings, or clipping by value
            outside "bsp".
        redundant: With "bsp", also compute a straggler's share of a step on another worker, and use the first result
            (Dean et al. 2012). The weights do not depend on the timing. Requires `training.virtual_workers`, best three
            or more per worker. The driver is the only server, and lost workers are replaced as with `elastic`.
        elastic: With "async", let workers join and leave while the others keep running. Every minibatch is applied
            once per epoch. The driver is the only server, and each data shard is kept on two workers.

    Raises:
        ConfigError: If two options are incompatible.
    """

    consistency: Literal["bsp", "ssp", "async"] = "ssp"
    staleness: int = field(default=2, metadata=NATURAL)
    servers: int = field(default=0, metadata=NATURAL)
    update_on: Literal["servers", "workers"] = "servers"
    window: int = field(default=1, metadata=COUNT)
    damping: Damping = "staleness"
    backup: int = field(default=0, metadata=NATURAL)
    replicate: bool = False
    compressor: Compressor = field(default_factory=Uncompressed)
    trace: str = ""
    group: int = field(default=1, metadata=COUNT)
    dedicated: bool = False
    factors: bool = True
    redundant: bool = field(default=False, kw_only=True)
    elastic: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.dedicated and not self.servers:
            raise ConfigError(
                "strategy.dedicated needs an explicit count of servers; got 0. Set strategy.servers to 1 or more."
            )
        check_compatibility(self)

    def max_workers_for_slots(self, slots: int) -> int:
        return slots if slots > self._num_dedicated_servers else 0

    def placement(self, workers: int) -> Placement:
        """Assign data shards to all ranks except dedicated servers. See `Strategy.placement`.

        Args:
            workers: Total number of ranks.

        Returns:
            The data shard that each rank reads, if any.

        Raises:
            ConfigError: If dedicated servers would leave no rank to train.
        """
        if self._num_dedicated_servers >= workers:
            raise ConfigError(
                f"strategy.servers = {self.servers} must be less than the worker count, {workers}. Raise "
                "training.workers, which includes dedicated servers, or lower strategy.servers."
            )
        return Placement.from_rank_count(workers, self._num_dedicated_servers)

    @property
    def _num_dedicated_servers(self) -> int:
        return self.servers if self.dedicated else 0

    @property
    def is_bulk_synchronous(self) -> bool:
        """Whether updates are bulk-synchronous, combining one push from each worker."""
        return self.consistency == "bsp" or (self.consistency == "ssp" and self.staleness == 0)

    def check(self, task: FitSpec, workers: int) -> None:
        """Raise ConfigError if there are too few workers for the servers, replicas or backup workers.

        Args:
            task: The model, data description and hyperparameters of the fit.
            workers: Total number of ranks.
        """
        if self._is_on_driver:
            check_fit_compatibility(self, task)
        if self.servers > workers:
            raise ConfigError(
                f"strategy.servers must not exceed the {workers} workers; got {self.servers}. Lower strategy.servers "
                "or raise training.workers."
            )
        if self.replicate and (self.servers or workers) < 2:
            raise ConfigError("strategy.replicate requires at least two servers; got 1. Raise strategy.servers.")
        groups = self._count_worker_groups(workers)
        unit = "workers" if self.group == 1 else f"groups of {self.group} workers"
        if self.backup >= groups:
            raise ConfigError(
                f"strategy.backup must be less than the {groups} {unit} that push gradients; got {self.backup}. It is "
                "the number of slowest ones that an update does not wait for. Lower it or raise training.workers."
            )

    @property
    def traits(self) -> StrategyTraits:
        if self._is_on_driver:  # the planner's cost model knows nothing of slow or lost workers
            return super().traits._replace(state="driver", check_backend=check_backend, has_local_updates=self.elastic)
        is_exact = self.is_bulk_synchronous and self.update_on == "servers" and not self.backup
        return super().traits._replace(is_resizable=True, has_local_updates=not is_exact)

    @property
    def _is_on_driver(self) -> bool:
        return self.redundant or self.elastic

    def train(self, loop: TrainingLoop, shards: Shards, backend: Backend) -> None:
        """Train on the shards. See `PeerStrategy.train`.

        Args:
            loop: Training loop, whose state is updated in place.
            shards: One data shard per worker.
            backend: Backend that runs the workers.

        Raises:
            TrainingError: If a failure is permanent or `max_restarts` is exceeded.
            ConfigError: If `redundant` or `elastic` is set and the backend cannot start workers one by one.
        """
        if not self._is_on_driver:
            super().train(loop, shards, backend)
            return
        self.check(loop.task, len(shards.handles))
        with loop.manage_fit_lifecycle(), ExitStack() as stack:
            if is_finished(loop):
                return
            pool = WorkerPool(
                loop,
                shards,
                backend,
                stack,
                shares=loop.task.training.virtual_workers or count_elastic_shares(loop.run, len(shards.handles)),
                duplicates=self.redundant,
                network=self.network,
                max_restarts=self.max_restarts,
            )
            steps = RedundantSteps(loop, pool) if self.redundant else ElasticSteps(loop, pool, self.damping, self.trace)
            loop.run_remaining_epochs(steps)

    def simulated(self, workers: int) -> simulate.SimulatedStrategy:
        from sparkdl.simulate.server import SimulatedServers

        consistency = "bsp" if self.is_bulk_synchronous else self.consistency
        return SimulatedServers(
            consistency,
            self.staleness,
            1 if self._is_on_driver else self.servers or workers,
            self.window,
            self.backup,
            self.compressor,
            colocated=not (self.dedicated or self._is_on_driver),
        )

    def recover(self, run: TrainState, survivors: SurvivorStates) -> bool:
        # The shards of lost servers are restored from their replicas.
        return self.replicate and restore_from_surviving_shards(
            run, survivors, self.servers or survivors.size, self.is_bulk_synchronous
        )

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        settings = self.resolve_server_settings(context)
        return (AsyncParameterServerTrainer if settings.lead is None else BoundedStalenessTrainer)(settings, context)

    def resolve_server_settings(self, context: WorkerContext) -> ServerSettings:
        """Compute the parameter server settings for the actual number of workers.

        Args:
            context: This rank's training state, data and connections to the other ranks.

        Returns:
            The settings, including the server count, the gradients per synchronous update and the staleness bound.
        """
        size = context.comm.size
        return ServerSettings(
            servers=self.servers or size,
            group=self.group,
            dedicated=self._num_dedicated_servers,
            factors=self._sends_low_rank_gradients(context.task.training),
            local=self.update_on == "workers",
            window=self.window,
            quorum=self._count_worker_groups(size) - self.backup if self.is_bulk_synchronous else 0,
            lead=None if self.consistency == "async" else 0 if self.is_bulk_synchronous else self.staleness,
            damping=self.damping,
            replicate=self.replicate,
            compressor=self.compressor,
            trace=self.trace,
        )

    def _sends_low_rank_gradients(self, training: Training) -> bool:
        plain = self.compressor == Uncompressed() and self.update_on == "servers" and self.group == 1
        clipped_whole = training.clip.value is None or self.is_bulk_synchronous  # servers clip the full gradient
        is_one_pass = training.accumulate == 1 and training.microbatch_size is None
        return self.factors and plain and is_one_pass and clipped_whole

    def _count_worker_groups(self, workers: int) -> int:
        return -(-(workers - self._num_dedicated_servers) // self.group)
