"""The settings of parameter servers, and how the weights are cut into the slices that they hold."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.compress import Compressor, CompressorState, Uncompressed
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.reduce.reduction import restore_memories
from sparkdl.distributed.reduce.sharded_optimizer import segments_within, slice_bounds
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.nn.layout import Segment
from sparkdl.strategies.parameter_server.client import ServerClient, SliceClient
from sparkdl.strategies.parameter_server.factors import Factors, at_rows
from sparkdl.strategies.parameter_server.server import ReplicaNeighbours, Server
from sparkdl.strategies.parameter_server.weights import Damping, Update, WeightShard, WeightSlice
from sparkdl.train.update import rate_at

__all__ = ["WHOLE", "ServerSettings", "Slices"]

WHOLE = ("t",)  # slots that are no vectors over the parameters: the optimizer's count of updates


@dataclass(frozen=True)
class ServerSettings:
    """A `ParameterServer` as its steps see it. quorum: contributions to an update of whole clocks, 0 without clocks.

    lead: by how many contributions a worker may be ahead of the slowest; None: of any number.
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


class Slices:
    """The flat vector of the weights, cut into one slice for each server; the first one has the buffers, too.

    factors: what workers send in place of some gradients. memories: of the compressor, one for each slice.
    """

    def __init__(self, settings: ServerSettings, context: WorkerContext, group: WorkerGroup) -> None:
        self._settings, self._context, self._base = settings, context, context.run.step
        layout, optimizer = context.task.model.layout, context.task.optimizer
        whole = settings.compressor != Uncompressed()  # some compress matrices
        self._bounds = slice_bounds(optimizer, layout, settings.servers, whole)
        self.factors: Factors | None = None
        if settings.factors:
            self._bounds = at_rows(self._bounds, layout)
            self.factors = Factors(layout, self._bounds)
        self._places = [slice(a, b) for a, b in pairwise(self._bounds)]
        self._segments = [segments_within(layout, place) for place in self._places]
        self.memories = self._restored_memories(group) if whole else []

    def client(self, comm: Transport, first: int) -> ServerClient:
        """Returns a worker's end of the line to the servers, which are the ranks from `first` on."""
        settings, seed = self._settings, self._context.task.training.seed
        return SliceClient(
            comm, first, self._bounds, settings.compressor, self.memories, seed, self.factors, bool(settings.quorum)
        )

    def pulled(self, params: Array) -> Array:
        """Returns what a pull is to fill of a worker's parameters."""
        return params

    def accept(self, pulled: Array, params: Array) -> None:
        """Take what a pull has filled into the parameters, or a copy of them."""
        if pulled is not params:
            params[...] = pulled

    def server(
        self, k: int, clients: int, shard: WeightShard, neighbours: ReplicaNeighbours | None, others: Sequence[int]
    ) -> Server:
        """Returns the server of slice k, which `shard` holds."""
        codec = self._settings.compressor if self.factors is None else self.factors.codecs[k]
        return Server(clients, shard, codec, neighbours, others)

    def take(self, k: int) -> WeightSlice:
        """Returns slice k as the run has it, as a copy."""
        settings, run, part, n = self._settings, self._context.run, self._places[k], self._bounds[-1]
        params, buffers = run.params[part].copy(), run.params[n:].copy() if k == 0 else run.params[:0].copy()
        previous: Any = {} if settings.replicate and settings.quorum else None  # slices may be a clock apart
        held = {} if settings.local else run.opt_state
        slots = {name: np.array(a if name in WHOLE else a[part]) for name, a in held.items()}
        return WeightSlice(params, buffers, slots, self._update(params, slots, self._segments[k]), previous)

    def _update(self, params: Array, slots: dict[str, Array], segments: Sequence[Segment]) -> Update:
        """Returns what changes parameters and slots: the optimizer, or, where workers run it, the sum of both."""
        task, run, base = self._context.task, self._context.run, self._base
        if self._settings.local:
            return _add_to(params)

        def update(grad: Array, factor: float, step: int) -> None:
            lr = rate_at(task, base + step, run.schedule_state)  # it changes between epochs, when no worker pushes
            task.optimizer.step(params, grad, slots, lr * factor, segments)

        return update

    def _restored_memories(self, group: WorkerGroup) -> list[CompressorState]:
        """One for each server's slice."""
        settings, context = self._settings, self._context
        memories = [
            settings.compressor.init(part.stop - part.start, context.run.params.dtype, segments)
            for part, segments in zip(self._places, self._segments, strict=True)
        ]
        together = 1 if settings.quorum else group.count
        restore_memories(memories, context, group.leaders[0], context.task.rows_of(0) / together)
        return memories


def _add_to(params: Array) -> Update:
    """Returns an update that adds a change to the parameters."""

    def update(change: Array, factor: float, step: int) -> None:
        if factor != 1:
            change *= factor
        np.add(params, change, out=params)

    return update
