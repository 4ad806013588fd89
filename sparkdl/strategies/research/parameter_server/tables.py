"""Sparse embeddings on parameter servers: workers pull and push only the rows that they look up.

This is the key-value interface of Li et al. 2014 (OSDI), section 3.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import CommError, Transport
from sparkdl.comm.compress import Uncompressed
from sparkdl.comm.transport.base import wait_for_all
from sparkdl.distributed.context import WorkerContext
from sparkdl.distributed.worker.groups import WorkerGroup
from sparkdl.nn.layout import ParameterSegment
from sparkdl.optim.groups import ElementwiseOptimizer
from sparkdl.strategies.allreduce.sharded_embeddings import RoundRobinEmbeddingSharding
from sparkdl.strategies.research.parameter_server.client import (
    TAG,
    Dtypes,
    PushTotals,
    Request,
    RequestKind,
    ServerClient,
)
from sparkdl.strategies.research.parameter_server.server import ReplicaNeighbours, Server
from sparkdl.strategies.research.parameter_server.slices import WHOLE, ContiguousSharding, ServerSettings
from sparkdl.strategies.research.parameter_server.weights import ShardState, Update, WeightShard, WorkerPush
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet

UpdateOf = Callable[[Array, dict[str, Array], Sequence[ParameterSegment]], Update]


class RowWiseSharding(ContiguousSharding):
    """Row-wise sharding over m parameter servers: server k holds rows k, k + m, k + 2 m, ... of every parameter.

    An ordinary weight request returns only the non-embedding parameters. `fetch_embedding_rows` gets embedding rows on
    demand. The attributes `whole` and `nothing` select all embedding rows and none.
    """

    _client: EmbeddingClient

    def __init__(self, settings: ServerSettings, context: WorkerContext, group: WorkerGroup) -> None:
        self._settings = settings
        self._context = context
        self._group = group
        self._base = context.run.step
        self.factors = None
        self.memories = []
        fit_spec = context.task
        assert fit_spec.sparse_embeddings is not None
        self._shards = RoundRobinEmbeddingSharding(
            fit_spec.model, fit_spec.sparse_embeddings, settings.servers, divided=True
        )
        self.nothing = EmbeddingWorkingSet.without_rows(fit_spec.model, fit_spec.sparse_embeddings)
        self.whole = replace(self.nothing, rows=np.arange(fit_spec.sparse_embeddings.table_row_boundaries[-1]))

    @staticmethod
    def is_applicable(settings: ServerSettings, context: WorkerContext) -> bool:
        """Return whether rows can be sent and updated individually, which compression, replication and Muon prevent."""
        fit_spec = context.task
        plain = settings.compressor == Uncompressed() and not settings.replicate
        return plain and isinstance(fit_spec.optimizer, ElementwiseOptimizer) and fit_spec.sparse_embeddings is not None

    def create_client(self, comm: Transport, first_server_rank: int) -> ServerClient:
        self._client = EmbeddingClient(comm, first_server_rank, self._shards, self.whole)
        return self._client

    def fetch_embedding_rows(self, rows: Array, *into: Array) -> None:
        """Fetch embedding rows from the servers, and write them into each flat parameter vector in `into`.

        Ranks that act as one worker must call this together.
        """
        places, numbers = zip(*self._shards.split_rows_by_rank(rows), strict=True)
        held = [rows[at] for at in places]
        ends = np.cumsum([self.whole.count_values_in_rows(of_server) for of_server in held])
        values = np.empty(ends[-1], into[0].dtype)
        pieces = np.split(values, ends[:-1])
        if self._group.is_parameter_server_client:
            self._client.fetch_rows(numbers, pieces)
        self._group.broadcast(values)
        for vec in into:
            for of_server, piece in zip(held, pieces, strict=True):
                self.whole.set_row_values(vec, of_server, piece)

    def get_pull_buffer(self, params: Array) -> Array:
        return self.whole.copy_dense_entries(params)

    def copy_pulled_weights(self, pulled: Array, params: Array) -> None:
        self.whole.set_dense_entries(params, pulled)

    def create_server(
        self,
        k: int,
        clients: int,
        shard: WeightShard,
        neighbours: ReplicaNeighbours | None,
        other_server_ranks: Sequence[int],
    ) -> Server:
        return EmbeddingServer(clients, shard, Uncompressed(), neighbours, other_server_ranks)

    def extract_server_shard(self, k: int) -> ShardState:
        run = self._context.run
        part = self._shards.build_state_partitioning().parts[k]
        held = {} if self._settings.local else run.opt_state
        slots = {name: a.copy() if name in WHOLE else part.extract_from_full_vector(a) for name, a in held.items()}
        own_rows = self._shards.create_empty_row_selection(k)
        params = part.extract_from_full_vector(run.params)
        return EmbeddingServerShard(own_rows, params, slots, self._build_update_function)


class EmbeddingClient(ServerClient):
    """Client for servers with row-wise shards of sparse embedding tables."""

    def __init__(
        self, transport: Transport, first: int, shards: RoundRobinEmbeddingSharding, whole: EmbeddingWorkingSet
    ) -> None:
        super().__init__(transport, first, shards.size)
        self._shards = shards
        self._parts = shards.build_state_partitioning().parts
        self._common = [shards.get_dense_partition(k) for k in range(shards.size)]
        self._whole = whole

    def push(self, vec: Array, clock: int, totals: PushTotals, working: EmbeddingWorkingSet | None) -> None:
        assert working is not None
        self._sequence += 1
        pending = []
        common = working.copy_dense_entries(vec)
        pieces = zip(self._ranks, self._common, self._shards.split_rows_by_rank(working.rows), strict=True)
        for rank, part, (at, numbers) in pieces:
            own = part.extract_from_full_vector(common)
            n = part.own.num_trainable
            body = np.concatenate([own[:n], working.gather_row_values(vec, at)])
            rest = np.append(own[n:], np.array(totals, vec.dtype))
            header = Request(RequestKind.PUSH, self._sequence, clock, nbytes=numbers.nbytes)
            pending += [self.meter.isend(rank, TAG, each) for each in (header.to_array(), numbers, body, rest)]
        wait_for_all(pending)

    def fetch_rows(self, numbers: Sequence[Array], into: Sequence[Array]) -> None:
        """Fetch the embedding rows with indices `numbers[k]` from each parameter server k into `into[k]`."""
        for rank, wanted in zip(self._ranks, numbers, strict=True):
            self._request_rows(rank, wanted)
        for rank, values in zip(self._ranks, into, strict=True):
            self.meter.recv(rank, TAG, values)

    def fetch_optimizer_state(
        self, dtypes: Dtypes, unsharded_names: Sequence[str], rows: Array | None = None
    ) -> dict[str, Array]:
        rows = self._whole.rows if rows is None else rows
        state = {}
        for number, name in enumerate(sorted(dtypes), 1):
            size = 1 if name in unsharded_names else self._parts[0].whole.num_trainable
            slot = state[name] = np.zeros(size, dtypes[name])  # untouched pages use no memory
            common = np.empty(0 if name in unsharded_names else self._common[0].whole.num_trainable, dtypes[name])
            pieces = zip(self._ranks, self._common, self._shards.split_rows_by_rank(rows), strict=True)
            for rank, part, (at, numbers) in pieces:
                self._request_rows(rank, numbers, number)
                if name in unsharded_names:
                    self.meter.recv(rank, TAG, slot)
                    continue
                n = part.own.num_trainable
                self.meter.recv(rank, TAG, own := np.empty(n + self._whole.count_values_in_rows(rows[at]), slot.dtype))
                part.write_into_full_vector(own[:n], common)
                self._whole.set_row_values(slot, rows[at], own[n:])
            if name not in unsharded_names:
                self._whole.set_dense_entries(slot, common)
        return state

    def _request_rows(self, rank: int, row_indices: Array, state_index: int = 0) -> None:
        """Request embedding rows, or their optimizer state, from one server."""
        for each in (Request(RequestKind.ROWS, state_index, nbytes=row_indices.nbytes).to_array(), row_indices):
            self.meter.isend(rank, TAG, each).wait()

    def _receive_weight_shard(self, server_index: int, params: Array) -> None:
        part = self._common[server_index]
        self.meter.recv(self._ranks[server_index], TAG, own := np.empty(part.own.size, params.dtype))
        part.write_into_full_vector(own, params)


class EmbeddingServerShard(ShardState):
    """One parameter server's rows of each parameter. Updates touch only the embedding rows that have gradients.

    `held` describes the shard's embedding tables, and `vec` holds its parameters and non-trainable buffers.
    """

    def __init__(self, held: EmbeddingWorkingSet, vec: Array, slots: dict[str, Array], update_of: UpdateOf) -> None:
        layout = held.whole.layout
        n = layout.num_trainable
        super().__init__(vec[:n], vec[n:], slots, update_of(vec[:n], slots, layout.trainable_segments))
        self._held = held
        self._vec = vec
        self._update_of = update_of
        self.whole = held.union_with_rows([np.arange(held.tables.table_row_boundaries[-1])])
        self.common = held.layout.num_trainable  # number of dense entries in a push

    def weights(self) -> Array:
        return self.whole.copy_dense_entries(self._vec)

    def read_embedding_rows(self, numbers: Array, slot: int = 0) -> Array:
        """Return the weights or the optimizer state of the embedding rows with indices `numbers`.

        `slot=0` selects the weights. `slot=n` selects the n-th optimizer state vector, and the result then includes
        that vector's entries for the non-embedding parameters.
        """
        if not slot:
            return self.whole.gather_row_values(self._vec, numbers)
        name = sorted(self.slots)[slot - 1]
        values = self.slots[name]
        if name in WHOLE:
            return values.reshape(-1).copy()
        return np.concatenate([self.whole.copy_dense_entries(values), self.whole.gather_row_values(values, numbers)])

    def sum_pushes(self, contributions: Sequence[WorkerPush]) -> tuple[Array, Array | None]:
        working = self._held.union_with_rows([c.numbers for c in contributions if c.numbers is not None])
        vec = np.zeros(working.layout.num_trainable, self.params.dtype)
        common = np.zeros(self.common, vec.dtype)
        for c in contributions:
            assert c.numbers is not None
            common += c.vec[: self.common]
            working.add_row_values(vec, np.searchsorted(working.rows, c.numbers), c.vec[self.common :])
        working.set_dense_entries(vec, common)
        return vec, working.rows

    def step(self, mean: Array, buffers: Array, factor: float, step: int, numbers: Array | None = None) -> None:
        """Update the dense parameters and the embedding rows with indices `numbers`, in place.

        If `numbers` is None, only the buffers change. See `ShardState.step` for the other arguments.
        """
        self.buffers[...] = buffers
        if numbers is None or not mean.size:
            return
        working = self._held.union_with_rows([numbers])
        params = working.gather_from_full_vector(self.params)
        slots = working.gather_state(self.slots)
        self._update_of(params, slots, working.layout.trainable_segments)(mean, factor, step)
        working.scatter_into_full_vector(params, self.params)
        working.scatter_state(slots, self.slots)


class EmbeddingServer(Server):
    """A parameter server that also accepts gradients for individual embedding rows and serves such rows."""

    def _handle_request(self, rank: int, request: Request) -> None:
        if request.kind == RequestKind.ROWS:
            numbers = self._receive_row_indices(rank, request)
            self._t.isend(rank, TAG, self._embedding_shard.read_embedding_rows(numbers, request.sequence))
        else:
            super()._handle_request(rank, request)

    def _send_weights(self, rank: int, weights: Array) -> None:
        self._t.isend(rank, TAG, weights)

    def _receive_push(self, rank: int, request: Request) -> WorkerPush:
        part = self._embedding_shard
        numbers = self._receive_row_indices(rank, request)
        length = part.common + part.whole.count_values_in_rows(numbers)
        self._t.recv(rank, TAG, vec := np.empty(length, part.params.dtype))
        return self._receive_push_buffers_and_totals(rank, request, vec, numbers)

    @property
    def _embedding_shard(self) -> EmbeddingServerShard:
        assert isinstance(self._shard.part, EmbeddingServerShard)
        return self._shard.part

    def _receive_row_indices(self, rank: int, request: Request) -> Array:
        """Receive and validate sorted row indices."""
        t = self._t
        size = int(self._embedding_shard.whole.tables.table_row_boundaries[-1])
        if not 0 <= request.nbytes <= 8 * size:
            raise CommError(
                f"malformed request for embedding rows: rank {rank} announced an invalid row index size of "
                f"{request.nbytes} bytes; expected 0 to {8 * size}",
                rank=t.rank,
                peer=rank,
            )
        t.recv(rank, TAG, numbers := np.empty(request.nbytes // 8, np.int64))
        if len(numbers) and (numbers[0] < 0 or numbers[-1] >= size or (np.diff(numbers) <= 0).any()):
            raise CommError(
                f"rank {rank} sent row indices that are out of range or unsorted; "
                f"embedding row indices must be strictly increasing and within 0..{size - 1}",
                rank=t.rank,
                peer=rank,
            )
        return numbers
