"""The parameter server thread and client of one rank."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import CommError, Transport, broadcast
from sparkdl.comm.transport.subgroup import Subgroup
from sparkdl.distributed.context import WorkerContext, allgather_numbers
from sparkdl.distributed.reduce.reduction import export_compressor_states
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.distributed.worker.work_queue import ServiceThread
from sparkdl.errors import TrainingError
from sparkdl.optim import Clip
from sparkdl.strategies.research.parameter_server import weights
from sparkdl.strategies.research.parameter_server.client import PullReply, uses_error_feedback
from sparkdl.strategies.research.parameter_server.clocks import SynchronousShard
from sparkdl.strategies.research.parameter_server.server import ReplicaNeighbours
from sparkdl.strategies.research.parameter_server.slices import WHOLE, ContiguousSharding, ServerSettings
from sparkdl.strategies.research.parameter_server.tables import RowWiseSharding

PART = "part/"  # key prefix of server shards in the state that survivors report


class ParameterServerSession:
    """Manages a rank's connection to the parameter servers, and its server thread if the rank hosts one.

    P workers and m servers form a process group of P + m ranks, where rank P + k is a thread of worker k. If several
    ranks act as one worker, only the first connects. Server-only ranks connect just to follow the progress. The servers
    hold the optimizer state unless the workers run the optimizer.
    """

    def __init__(self, settings: ServerSettings, context: WorkerContext, group: WorkerGroup) -> None:
        self._settings = settings
        self._context = context
        self._group = group
        sharding = RowWiseSharding if RowWiseSharding.is_applicable(settings, context) else ContiguousSharding
        self._slices = sharding(settings, context, group)
        self.factors = self._slices.factors
        self._state_dtypes = (
            {} if settings.local else {name: slot.dtype for name, slot in context.run.opt_state.items()}
        )
        self._sent = 0
        comm, own, first = self._connect()
        self.client = self._slices.create_client(comm, first)
        self.shard: weights.WeightShard | None = None
        self._neighbours: ReplicaNeighbours | None = None
        self._service = None if own is None else self._start_server(own, first)
        if not settings.local:
            context.run.opt_state = {}

    def _connect(self) -> tuple[Transport, Transport | None, int]:
        """Return the client transport, the server transport (or None) and the first server's rank."""
        comm = self._context.comm
        group = self._group
        m = self._settings.servers
        servers = range(comm.size, comm.size + m)
        size = comm.size + m
        endpoints = [GroupMembership(comm.rank, size, tuple(servers) if group.is_parameter_server_client else ())]
        if comm.rank < m:
            beside = tuple(servers) if self._settings.replicate or self._servers_must_exchange_norms else ()
            endpoints.append(GroupMembership(comm.size + comm.rank, size, beside))
        client, *own = self._context.new_group("servers", endpoints)
        ranks = (*group.clients, *servers)
        client = Subgroup(client, ranks) if group.is_parameter_server_client else client
        return client, Subgroup(own[0], ranks) if own else None, len(group.clients)

    @property
    def _servers_must_exchange_norms(self) -> bool:
        """Whether the servers must exchange partial norms for gradient clipping."""
        settings = self._settings
        clips = self._context.task.training.clip.norm is not None and not settings.local
        return clips and bool(settings.quorum) and settings.servers > 1

    def _start_server(self, comm: Transport, first_server_rank: int) -> ServiceThread:
        """Start this rank's server."""
        settings = self._settings
        rank = self._context.comm.rank
        m = self._settings.servers
        self.shard = self._create_shard(self._slices.extract_server_shard(rank))
        if settings.replicate:
            before, after = (first_server_rank + (rank + shift) % m for shift in (-1, 1))
            replica = weights.Replica(self._slices.extract_server_shard((rank - 1) % m))
            self._neighbours = ReplicaNeighbours(before, after, replica)
        others = [first_server_rank + k for k in range(m) if k != rank] if self._servers_must_exchange_norms else []
        server = self._slices.create_server(rank, first_server_rank, self.shard, self._neighbours, others)
        return ServiceThread(server.serve, comm, "server")

    @property
    def embedding_sharding(self) -> RowWiseSharding | None:
        """The row-wise sharding if embedding tables are updated sparsely, and otherwise None."""
        return self._slices if isinstance(self._slices, RowWiseSharding) else None

    def pull(self, params: Array, clock: int, need: int, *, begins: bool, stop_request: bool = False) -> PullReply:
        """Fetch the weights from the servers into `params`, once the servers have completed `need` steps.

        If several ranks act as one worker, the first fetches the weights and broadcasts them to the others.
        """
        reply = np.empty(2, np.int64)
        pulled = self._slices.get_pull_buffer(params)
        if self._group.is_parameter_server_client:
            reply[:] = self.client.pull(pulled, clock, need, begins=begins, stop_request=stop_request)
        self._group.broadcast(reply, pulled)
        self._slices.copy_pulled_weights(pulled, params)
        return PullReply(int(reply[0]), bool(reply[1]))

    def copy_dense_parameters(self, params: Array, into: Array) -> None:
        """Copy all parameters except the sparse embedding tables from `params` to `into`."""
        self._slices.copy_pulled_weights(self._slices.get_pull_buffer(params), into)

    def pull_all_weights(self, clock: int, need: int, rows: Array | None) -> Array:
        """Fetch all weights, including embedding tables, once every parameter server has completed `need` steps.

        Ranks that act as one worker must call this together. `rows` limits the embedding rows to transfer.
        """
        params = self._context.run.params
        self.pull(params, clock, need, begins=False)
        if (tables := self.embedding_sharding) is not None:
            tables.fetch_embedding_rows(tables.whole.rows if rows is None else rows, params)
        return params

    def optimizer_state(self, rows: Array | None = None) -> Mapping[str, Array]:
        """Gather the optimizer state on rank 0, optionally for the given embedding rows only."""
        state = self._context.run.opt_state
        if self._settings.local and self._group.dedicated:  # use the first training rank's state
            state = {name: slot.copy() for name, slot in sorted(state.items())}
            for slot in state.values():
                broadcast(self._context.comm, slot.reshape(-1), root=self._group.dedicated)
        if self._settings.local or self._context.comm.rank:
            return state
        return self.client.fetch_optimizer_state(self._state_dtypes, WHOLE, rows)

    def per_rank_state(self) -> Mapping[str, Array]:
        """Return the per-rank state: error-feedback residuals and any local optimizer state."""
        own = export_compressor_states(self._slices.memories)
        if self._settings.local:
            own |= {f"opt/{name}": slot for name, slot in self._context.run.opt_state.items()}
        return own

    def collect_push_metrics(self) -> dict[str, Any]:
        """Gather the epoch's staleness, dropped pushes and traffic. All ranks must call this."""
        sent = self.client.meter.sent_bytes + self._group.sent_bytes
        stats = weights.PushStatistics()
        if self.shard is not None:
            stats, self.shard.figures = self.shard.figures, stats
            self._write_trace(self.shard)
        own = stats.counted, stats.dropped, stats.stale, stats.stalest, sent - self._sent
        counted, dropped, stale, stalest, moved = allgather_numbers(self._context.comm, own)
        metrics = {
            "staleness": float(stale.sum() / max(counted.sum(), 1)),
            "staleness_max": int(stalest.max()),
            "sent_mb": float(moved[self._group.dedicated]) / 1e6,
        }
        if 0 < self._settings.quorum < self._group.count:
            metrics["pushes_dropped"] = int(dropped[0])
        self._sent = sent
        return metrics

    def stop_and_export_recovery_state(self) -> dict[str, Array]:
        """Stop this rank's parameter server after another worker failed, and return the arrays needed to recover.

        These are the server's weight shard, its backup of another server's shard, and the worker's local state.
        """
        self.client.meter.abort("another worker is lost")
        if self._service is not None:
            self._service.close()  # from here on nothing changes
        exported = dict(self.per_rank_state())
        if self.shard is not None:
            exported |= _export_shard(self._context.comm.rank, self.shard.part, self.shard.version)
        if self._neighbours is not None:
            before = self._neighbours.before - len(self._group.clients)
            exported |= _export_shard(before, self._neighbours.replica.part, self._neighbours.replica.version)
        return exported

    def close(self, error: BaseException | None) -> None:
        """Disconnect from the servers, and stop the local server once all of its clients have left."""
        comm = self.client.meter
        if error is not None:
            comm.abort(f"{type(error).__name__}: {error}")
        self._group.close(error)
        with suppress(CommError), comm:  # a rank that has failed has reported it
            if self._group.is_parameter_server_client:
                self.client.disconnect()
        if self._service is not None:
            self._service.close()
            if error is None:
                self._service.raise_if_failed()

    def _create_shard(self, state: weights.ShardState) -> weights.WeightShard:
        settings = self._settings
        workers = self._group.count
        trace: Any = [] if settings.trace else None
        if settings.quorum:
            clip = Clip() if settings.local else self._context.task.training.clip
            means = uses_error_feedback(settings.compressor)
            return SynchronousShard(
                state,
                workers,
                trace,
                quorum=settings.quorum,
                means=means,
                clip=clip,
                servers=settings.servers,
                divisor=self._context.task.divisor,
            )
        return weights.AsynchronousShard(
            state, workers, trace, damping=settings.damping, bounded=settings.lead is not None
        )

    def _write_trace(self, shard: weights.WeightShard) -> None:
        if shard.trace is None:
            return
        events, shard.trace = shard.trace, []
        _append_trace(self._settings.trace, self._context.comm.rank, events)


def _append_trace(folder: str, server: int, events: Iterable[weights.Event]) -> None:
    """Append events to a server's log in `folder`."""
    path = Path(folder) / f"server-{server}.jsonl"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.writelines(json.dumps(event) + "\n" for event in events)
    except OSError as e:
        raise TrainingError(
            f"The parameter server's request log {path} cannot be written: {e}. Set strategy.trace to a folder "
            "that is writable on every server."
        ) from e


def _export_shard(shard_index: int, shard: weights.ShardState, version: int) -> dict[str, Array]:
    """Return a server shard's arrays by name, to send to the driver for failure recovery."""
    exported = {f"{PART}{shard_index}/version": np.array([version])}
    exported |= {f"{PART}{shard_index}/now/{name}": array for name, array in shard.get_state_arrays().items()}
    return exported | {f"{PART}{shard_index}/before/{name}": array for name, array in (shard.previous or {}).items()}
