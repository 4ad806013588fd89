"""Parameter server settings, and the division of the weights into one contiguous shard per server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.compress.memory import CompressorState
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import restore_compressor_states
from sparkdl.distributed.reduce.sharded_optimizer import compute_shard_boundaries, restrict_segments_to_range
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.nn import Layout
from sparkdl.nn.layout import ParameterSegment
from sparkdl.strategies.research.parameter_server.client import ContiguousShardClient, ServerClient
from sparkdl.strategies.research.parameter_server.factors import GradientFactorCollector, align_bounds_to_rows
from sparkdl.strategies.research.parameter_server.server import ReplicaNeighbours, Server
from sparkdl.strategies.research.parameter_server.weights import Damping, ShardState, Update, WeightShard
from sparkdl.train.update import get_optimizer_at, learning_rate_at

WHOLE = ("t",)  # optimizer state that is not sharded: the step counter


@dataclass(frozen=True)
class ServerSettings:
    """The options of a `ParameterServer`, resolved for a worker count.

    Attributes:
        local: Whether the workers run the optimizer.
        quorum: Pushes per synchronous update, or 0 if pushes are applied on arrival.
        lead: Number of pushes by which a worker may be ahead of the slowest, or None for no bound.
        layout: The parameters on the servers, or None for the whole model.
    """

    servers: int
    group: int
    dedicated: int
    factors: bool
    local: bool
    window: int
    quorum: int
    lead: int | None
    replicate: bool
    damping: Damping
    compressor: Compressor
    trace: str
    layout: Layout | None = field(default=None, kw_only=True)


class ContiguousSharding:
    """Splits the flat parameter vector into one contiguous shard per server; the first also holds the buffers.

    Attributes:
        factors: Collects dense layers' gradients as low-rank factors, if enabled.
        memories: The compressor state for each shard.
    """

    def __init__(self, settings: ServerSettings, context: WorkerContext, group: WorkerGroup) -> None:
        self._settings, self._context, self._base = settings, context, context.run.step
        layout, optimizer = settings.layout or context.task.model.layout, context.task.optimizer
        whole = settings.compressor != Uncompressed()  # some compressors need whole matrices
        self._bounds = compute_shard_boundaries(optimizer, layout, settings.servers, whole)
        self.factors: GradientFactorCollector | None = None
        if settings.factors:
            self._bounds = align_bounds_to_rows(self._bounds, layout)
            self.factors = GradientFactorCollector(layout, self._bounds)
        self._places = [slice(a, b) for a, b in pairwise(self._bounds)]
        self._segments = [restrict_segments_to_range(layout, place) for place in self._places]
        self.memories = self._restore_compressor_states(group) if whole else []

    def create_client(self, comm: Transport, first_server_rank: int) -> ServerClient:
        """Create a client for the servers whose ranks start at `first_server_rank`."""
        settings, seed = self._settings, self._context.task.training.seed
        return ContiguousShardClient(
            comm,
            first_server_rank,
            self._bounds,
            settings.compressor,
            self.memories,
            seed,
            self.factors,
            bool(settings.quorum),
            divisor=self._context.task.divisor,
        )

    def get_pull_buffer(self, params: Array) -> Array:
        """Return the array into which the weights from the parameter servers are received."""
        return params

    def copy_pulled_weights(self, pulled: Array, params: Array) -> None:
        """Copy the weights received from the parameter servers into the worker's parameter vector."""
        if pulled is not params:
            params[...] = pulled

    def create_server(
        self,
        k: int,
        clients: int,
        shard: WeightShard,
        neighbours: ReplicaNeighbours | None,
        other_server_ranks: Sequence[int],
    ) -> Server:
        """Create the server for shard k, which serves the ranks 0..clients-1.

        `neighbours` is its place in the replication ring, if any. `other_server_ranks` lists the ranks of the servers
        with which it exchanges partial gradient norms.
        """
        codec = self._settings.compressor if self.factors is None else self.factors.codecs[k]
        return Server(clients, shard, codec, neighbours, other_server_ranks)

    def extract_server_shard(self, k: int) -> ShardState:
        """Copy the weights and optimizer state that parameter server k will own out of the training state."""
        settings, run, part, n = self._settings, self._context.run, self._places[k], self._bounds[-1]
        params, buffers = run.params[part].copy(), run.params[n:].copy() if k == 0 else run.params[:0].copy()
        previous: Any = {} if settings.replicate and settings.quorum else None  # shards may differ by one clock
        held = {} if settings.local else run.opt_state
        slots = {name: np.array(a if name in WHOLE else a[part]) for name, a in held.items()}
        update = self._build_update_function(params, slots, self._segments[k])
        return ShardState(params, buffers, slots, update, previous)

    def _build_update_function(
        self, params: Array, optimizer_state: dict[str, Array], segments: Sequence[ParameterSegment]
    ) -> Update:
        """Build a shard's update function: the optimizer, or plain addition if workers push weight changes."""
        task, run, base = self._context.task, self._context.run, self._base
        if self._settings.local:
            return _build_additive_update(params)

        def apply_optimizer_step(grad: Array, lr_scale: float, step: int) -> None:
            # The schedule state changes only between epochs.
            lr = learning_rate_at(task, base + step, run.schedule_state)
            optimizer = get_optimizer_at(task, base + step, run.schedule_state)
            optimizer.step(params, grad, optimizer_state, lr * lr_scale, segments)

        return apply_optimizer_step

    def _restore_compressor_states(self, group: WorkerGroup) -> list[CompressorState]:
        """Create each shard's compressor state and restore it from a checkpoint if possible."""
        settings, context = self._settings, self._context
        memories = [
            settings.compressor.init(part.stop - part.start, context.run.params.dtype, segments)
            for part, segments in zip(self._places, self._segments, strict=True)
        ]
        together = 1 if settings.quorum else group.count
        restore_compressor_states(memories, context, group.leaders[0], context.task.count_rows_in_step(0) / together)
        return memories


def _build_additive_update(params: Array) -> Update:
    """Build an update function that adds a weight change to `params`."""

    def add_weight_change(change: Array, scale: float, step: int) -> None:
        if scale != 1:
            change *= scale
        np.add(params, change, out=params)

    return add_weight_change
