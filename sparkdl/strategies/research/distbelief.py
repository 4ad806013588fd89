"""DistBelief: model-parallel replicas that train against sharded parameter servers (Dean et al. 2012)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import numpy as np

from sparkdl._base.fields import NATURAL
from sparkdl._base.typing import Array
from sparkdl.comm import allreduce, broadcast
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, WorkerSteps
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.distributed.worker.work_queue import AsyncWorkerTrainer
from sparkdl.strategies.research.model_parallel.channels import StageChannels
from sparkdl.strategies.research.model_parallel.division import Partitioning
from sparkdl.strategies.research.model_parallel.passes import MinibatchForwardBackward, PipelineStageRunner
from sparkdl.strategies.research.model_parallel.strategy import ModelParallel
from sparkdl.strategies.research.parameter_server.cell import ParameterServerGroup
from sparkdl.strategies.research.parameter_server.strategy import ParameterServer
from sparkdl.strategies.research.parameter_server.weights import Damping
from sparkdl.strategies.traits import StrategyTraits
from sparkdl.train import PartialResult, StepResult, StepStats, StepVector


@dataclass(frozen=True, kw_only=True)
class DistBelief(ModelParallel):
    """Train model-parallel replicas against sharded parameter servers.

    The model is partitioned by the options of `ModelParallel`. The ranks that hold the same partition in different
    replicas host that partition's servers, so each rank pushes and pulls only its own parameters.

    Args:
        consistency: "bsp" combines all replicas' gradients and equals single-worker training up to rounding. "ssp"
            applies each gradient on arrival with bounded staleness. "async" lets faster replicas take more minibatches.
        staleness: With "ssp", how many steps a replica may be ahead of the slowest.
        damping: Scale of a gradient that is applied on arrival, as in `ParameterServer`.

    Raises:
        ConfigError: If two options are incompatible.
    """

    consistency: Literal["bsp", "ssp", "async"] = "async"
    staleness: int = field(default=2, metadata=NATURAL)
    damping: Damping = "staleness"

    @property
    def traits(self) -> StrategyTraits:
        return super().traits._replace(has_local_updates=self.consistency != "bsp")

    def create_worker_steps(self, context: WorkerContext) -> WorkerSteps:
        servers = ParameterServer(self.consistency, self.staleness, damping=self.damping, factors=False)
        division = self._partition_model(context.task, context.comm.size)
        steps: _ModelReplicaTrainer
        if self.consistency == "async":
            group = WorkerGroup(context.comm, context.new_group, self.num_stages * self.tensor)
            steps = _AsyncReplicaTrainer(context, group)
        else:
            steps = _BoundedStalenessReplicaTrainer(context)
        steps.connect(division, servers)
        return steps


class _ModelReplicaTrainer(WorkerSteps):
    """Training steps of a rank that runs part of the model and sends its gradients to parameter servers."""

    _allreduce_algorithm = "tree"

    def connect(self, partitioning: Partitioning, servers: ParameterServer) -> None:
        """Connect to the adjacent pipeline stages and to the parameter servers. All ranks must call this."""
        context = self.context
        grid = partitioning.grid
        rank = self.context.comm.rank
        width = grid.pipeline * grid.tensor
        stage = partitioning.build_stage(*grid.get_coordinates(rank)[1:])
        self._replica = Subgroup(context.comm, range(rank - rank % width, rank - rank % width + width))
        self._tensor_group = Subgroup(context.comm, grid.get_tensor_parallel_ranks(rank))
        self._replicated = (
            [slice(s.start, s.stop) for s in stage.replicated_and_sharded_tensors[0]] if grid.tensor > 1 else []
        )
        channels = StageChannels.connect(grid, rank, context.new_group, ring=partitioning.chunks > 1)
        self._passes = PipelineStageRunner(partitioning, stage, context, channels, lambda path: None)
        rank_groups = [grid.get_data_parallel_ranks(first) for first in range(width)]
        self._server_group = ParameterServerGroup(servers, context, rank_groups, stage.layout, self._compute_gradient)

    def parameters(self) -> Array:
        return self._sync_replicated_parameters(self._server_group.pull_all_weights())

    def optimizer_state(self) -> Mapping[str, Array]:
        return self._server_group.node.optimizer_state()

    def evaluate(self, params: Array) -> Array:
        self.parameters()
        return self.reduce_metric_sums(self._passes.evaluate())

    def collect_epoch_metrics(self) -> dict[str, Any]:
        record = super().collect_epoch_metrics() | self._server_group.node.collect_push_metrics()
        del record["slowest_rank"]  # stages have different loads
        return record

    def close(self, error: BaseException | None = None) -> None:
        try:
            for channel in self._passes.links.list_channels():
                channel.close(error)
            self._server_group.node.close(error)
        finally:
            super().close(error)

    def _sync_replicated_parameters(self, params: Array) -> Array:
        """Copy the unsharded parameters from tensor-parallel rank 0 to the other ranks of its group.

        The copies can differ, because each rank's servers may apply gradients in a different order.
        """
        for span in self._replicated:
            broadcast(self._tensor_group, params[span])
        return params

    def _compute_gradient(self, params: Array, epoch: int, index: int, out: StepVector, working: None) -> PartialResult:
        """Run the replica's pipeline on one minibatch and write this rank's gradient sums into `out`."""
        self._sync_replicated_parameters(params)
        self._passes.data_s = 0.0
        update = MinibatchForwardBackward(
            self._passes, out.gradient_and_buffer_sums, epoch, index, self._passes.division.recompute
        )
        update.run()
        totals = np.array([update.loss, update.weight, update.rows], np.float64)
        allreduce(self._replica, totals, algorithm="tree")
        out.set_totals(*totals.tolist())
        for span in self._replicated:
            allreduce(self._tensor_group, out.gradient_and_buffer_sums[span], algorithm="tree")
        return PartialResult(out.values, update.metrics, self._passes.data_s, update.profile)


class _BoundedStalenessReplicaTrainer(_ModelReplicaTrainer):
    """Runs training steps in which no model replica gets more than a set number of steps ahead of the slowest."""

    def step(self, epoch: int, index: int) -> StepResult:
        return self._server_group.step(self, epoch, index)


class _AsyncReplicaTrainer(_ModelReplicaTrainer, AsyncWorkerTrainer):
    """Runs asynchronous training steps, in which a work queue assigns minibatches to idle model replicas."""

    def train_on_minibatch(self, epoch: int, index: int) -> tuple[PartialResult, StepStats]:
        return self._server_group.train_minibatch(epoch, index)
