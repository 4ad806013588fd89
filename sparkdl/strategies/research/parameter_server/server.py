"""The parameter server's request loop, which handles pushes, pulls and replication."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import CommError, Transport
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.strategies.research.parameter_server.client import TAG, Request, RequestKind
from sparkdl.strategies.research.parameter_server.clocks import SynchronousShard
from sparkdl.strategies.research.parameter_server.factors import LowRankGradientCodec
from sparkdl.strategies.research.parameter_server.weights import AppliedUpdate, Replica, WeightShard, WorkerPush

SPARE_BYTES = 4096  # allowance for the header of an encoded push


@dataclass
class ReplicaNeighbours:
    """A server's place in the replication ring: it backs up rank `before` and is backed up by `after`."""

    before: int
    after: int
    replica: Replica


class _StopCoordinator:
    """Makes all workers stop at the same step after a stop request: the first step that none has started."""

    def __init__(self) -> None:
        self._begun, self._at = -1, -1

    def should_stop_worker(self, pull: Request, clock: int) -> bool:
        """Return whether a worker must stop instead of starting step number `clock`."""
        if not pull.begins:
            return False
        if pull.stop_request:
            self.request_stop()
        if self.is_stop_reached(clock):
            return True
        self._begun = max(self._begun, clock)
        return False

    def request_stop(self) -> None:
        if self._at < 0:
            self._at = self._begun + 1

    def is_stop_reached(self, clock: int) -> bool:
        return 0 <= self._at <= clock


@dataclass
class _PendingPull:
    """A worker's request for weights, held until the required updates have been applied and backed up."""

    request: Request
    until: int | None = None  # version


class Server:
    """A parameter server that serves one weight shard to ranks 0..clients-1 until all have disconnected.

    With replication, a pull is answered only after the replica has acknowledged the preceding updates, so all weights
    that a worker sees exist on two servers. `others` lists the servers that exchange partial gradient norms.
    """

    def __init__(
        self,
        clients: int,
        shard: WeightShard,
        codec: Compressor | LowRankGradientCodec,
        neighbours: ReplicaNeighbours | None = None,
        others: Sequence[int] = (),
    ) -> None:
        self._clients, self._shard, self._codec = clients, shard, codec
        self._neighbours, self._others = neighbours, others
        self._waiting: dict[int, _PendingPull] = {}
        self._awaiting_weight: dict[int, int] = {}  # worker -> clock whose total sample weight it awaits
        self._stop = _StopCoordinator()
        self._copied = 0  # the last version that the replica acknowledged
        if neighbours is not None:
            shard.made = []

    def serve(self, t: Transport) -> None:
        """Serve until all clients have left."""
        self._t = t
        peers = {*self._others}
        if self._neighbours is not None:
            peers |= {self._neighbours.before, self._neighbours.after}
        present = [*range(self._clients), *sorted(peers)]
        header = np.empty(len(Request._fields), np.int64)
        while any(rank < self._clients for rank in present):
            rank = t.wait_any(present)
            assert rank is not None
            present.remove(rank)
            t.recv(rank, TAG, header)
            request = Request(*header.tolist())
            if request.kind != RequestKind.LEAVE:
                present.append(rank)  # round-robin for fairness
                self._handle_request(rank, request)
                self._send_squared_norms()
                self._forward_updates_to_replica()
                self._send_total_sample_weights()
                self._answer_pulls()
        self._disconnect(present)

    def _handle_request(self, rank: int, request: Request) -> None:
        shard, kind = self._shard, request.kind
        if kind == RequestKind.PUSH:
            shard.push(self._receive_push(rank, request))
        elif kind in (RequestKind.PULL, RequestKind.WATCH):
            self._waiting[rank] = _PendingPull(request)
            if kind == RequestKind.WATCH and request.stop_request:
                self._stop.request_stop()
        elif kind in (RequestKind.WEIGHT, RequestKind.SQUARES):
            assert isinstance(shard, SynchronousShard)
            self._t.recv(rank, TAG, value := np.empty(1))
            if kind == RequestKind.SQUARES:
                shard.record_squared_norm(rank, request.clock, float(value[0]))
            else:
                shard.register_upcoming_push(rank, request.clock, float(value[0]))
                self._awaiting_weight[rank] = request.clock
        elif kind == RequestKind.SLOTS:
            for name in sorted(shard.part.slots):
                self._t.isend(rank, TAG, shard.part.slots[name].reshape(-1).copy())
        elif kind == RequestKind.COPY:
            self._update_replica(rank, request)
        elif kind == RequestKind.COPIED:
            self._copied = request.sequence

    def _send_squared_norms(self) -> None:
        """Send this shard's squared gradient norm to the other servers."""
        if not isinstance(self._shard, SynchronousShard) or self._shard.squares is None:
            return
        (clock, squares), self._shard.squares = self._shard.squares, None
        for rank in self._others:
            for each in (Request(RequestKind.SQUARES, clock=clock).to_array(), np.array([squares])):
                self._t.isend(rank, TAG, each)

    def _forward_updates_to_replica(self) -> None:
        """Send the newly applied weight updates to the server that keeps a backup of this shard."""
        if self._neighbours is None or self._shard.made is None:
            return
        made, self._shard.made = self._shard.made, []
        for version, step, factor, mean, buffers in made:
            header = Request(RequestKind.COPY, version, clock=step, need=int(mean.size > 0))
            for each in (header.to_array(), np.array([factor]), mean, buffers):
                self._t.isend(self._neighbours.after, TAG, each)

    def _send_total_sample_weights(self) -> None:
        """Send each waiting worker the total sample weight of its step, once that total is known."""
        for worker, clock in list(self._awaiting_weight.items()):
            assert isinstance(self._shard, SynchronousShard)
            if (total := self._shard.get_total_sample_weight(worker, clock)) is not None:
                del self._awaiting_weight[worker]
                self._t.isend(worker, TAG, np.array([total]))

    def _answer_pulls(self) -> None:
        """Answer each waiting request for weights whose required updates have been applied and backed up."""
        shard = self._shard
        for rank, pull in list(self._waiting.items()):
            wanted = pull.request
            stops = wanted.kind == RequestKind.WATCH and self._stop.is_stop_reached(wanted.clock)
            if pull.until is None and (stops or shard.completed_steps >= wanted.need):
                pull.until = shard.version if self._neighbours is not None else 0
            if pull.until is not None and self._copied >= pull.until:
                del self._waiting[rank]
                (self._send_progress_and_loss if wanted.kind == RequestKind.WATCH else self._answer_pull)(rank, wanted)

    def _answer_pull(self, rank: int, request: Request) -> None:
        t, shard = self._t, self._shard
        stops = self._stop.should_stop_worker(request, max(request.clock, shard.oldest_step_accepting_gradients))
        t.isend(rank, TAG, np.array([shard.completed_steps, stops]))
        self._send_weights(rank, shard.read(rank, request.clock) if rank < shard.workers else shard.weights())

    def _send_weights(self, rank: int, weights: Array) -> None:
        """Send the weights in reply to a pull."""
        n = self._shard.part.params.size
        self._t.isend(rank, TAG, weights[:n])
        if weights.size > n:
            self._t.isend(rank, TAG, weights[n:])

    def _send_progress_and_loss(self, rank: int, request: Request) -> None:
        self._t.isend(rank, TAG, np.array([self._shard.completed_steps, self._stop.is_stop_reached(request.clock)]))
        self._t.isend(rank, TAG, self._shard.get_cumulative_loss(request.need))

    def _update_replica(self, rank: int, request: Request) -> None:
        """Receive an update from the previous server and apply it to the local replica."""
        assert self._neighbours is not None
        t, replica = self._t, self._neighbours.replica
        if request.sequence != replica.version + 1:
            raise CommError(
                "server updates must be replicated in order: "
                f"replica expected update {replica.version + 1}; got {request.sequence}",
                rank=t.rank,
                peer=rank,
            )
        t.recv(rank, TAG, factor := np.empty(1))
        t.recv(rank, TAG, mean := np.empty(replica.part.params.size if request.need else 0, replica.part.params.dtype))
        t.recv(rank, TAG, buffers := np.empty_like(replica.part.buffers))
        replica.replay_update(AppliedUpdate(request.sequence, request.clock, float(factor[0]), mean, buffers))
        t.isend(rank, TAG, Request(RequestKind.COPIED, request.sequence).to_array())

    def _disconnect(self, connected_ranks: list[int]) -> None:
        with suppress(CommError):  # another server may have left meanwhile
            for rank in connected_ranks:
                self._t.isend(rank, TAG, Request(RequestKind.LEAVE).to_array())  # no wait: the peer may be leaving too

    def _receive_push(self, rank: int, request: Request) -> WorkerPush:
        """Receive a worker's gradient or weight change."""
        t, shard, codec = self._t, self._shard, self._codec
        params = shard.part.params
        if codec == Uncompressed():
            t.recv(rank, TAG, vec := np.empty_like(params))
        else:
            if not 0 <= request.nbytes <= 2 * params.nbytes + SPARE_BYTES:
                raise CommError(
                    f"rank {rank} announced an invalid push size of {request.nbytes} bytes; "
                    f"expected 0 to {2 * params.nbytes + SPARE_BYTES}",
                    rank=t.rank,
                    peer=rank,
                )
            t.recv(rank, TAG, message := np.empty(request.nbytes, np.uint8))
            vec = np.zeros_like(params)
            if message.size:
                codec.decode_and_add(vec, message)
        return self._receive_push_buffers_and_totals(rank, request, vec)

    def _receive_push_buffers_and_totals(
        self, rank: int, request: Request, vec: Array, row_indices: Array | None = None
    ) -> WorkerPush:
        """Receive the values that follow a worker's gradient: non-trainable buffers, sample weight and count, loss."""
        buffers = self._shard.part.buffers
        self._t.recv(rank, TAG, rest := np.empty(buffers.size + 3, buffers.dtype))
        weight, rows, loss = rest[-3:].tolist()
        return WorkerPush(rank, request.sequence, request.clock, vec, rest[:-3], weight, rows, loss, row_indices)
