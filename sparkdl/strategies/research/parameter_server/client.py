"""The parameter server protocol and its client."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.compress import Compressor, NoErrorFeedback, Uncompressed
from sparkdl.comm.compress.exchange import create_message_rng
from sparkdl.comm.compress.memory import CompressorState
from sparkdl.comm.transport.base import wait_for_all
from sparkdl.comm.transport.metered import MeteredTransport
from sparkdl.strategies.research.parameter_server.factors import GradientFactorCollector
from sparkdl.train.sparse.working_set import EmbeddingWorkingSet
from sparkdl.train.step.divisor import Divisor

TAG = 0
Dtypes = Mapping[str, np.dtype[np.generic]]  # dtype of each optimizer state vector


class RequestKind(IntEnum):
    """The type of a request to a parameter server."""

    PUSH = 0
    PULL = 1
    SLOTS = 2
    LEAVE = 3
    COPY = 4  # server to server: an update for the replica
    COPIED = 5  # acknowledgement of COPY
    WATCH = 6  # a non-training rank asks for the servers' progress
    WEIGHT = 7  # announces a compressed push's sample weight; the reply is the clock's total
    SQUARES = 8  # between servers: a part of the squared norm of a clock's gradient
    ROWS = 9  # fetches embedding rows, or with sequence n > 0 the n-th optimizer state vector


class Request(NamedTuple):
    """The header of every request to a server, sent as int64 values.

    Attributes:
        kind: A `RequestKind`.
        sequence: Sequence number, used to ignore duplicate pushes.
        clock: Number of pushes that the worker has made.
        need: Number of steps (updates, if fully asynchronous) that the server must complete before it replies.
        begins: Whether the worker starts a training step after this pull.
        stop_request: Whether the driver asked to stop.
        nbytes: Size of the compressed payload or of the row indices.
    """

    kind: int
    sequence: int = 0
    clock: int = 0
    need: int = 0
    begins: int = 0
    stop_request: int = 0
    nbytes: int = 0

    def to_array(self) -> Array:
        return np.array(self, np.int64)


class PullReply(NamedTuple):
    """The header of a server's reply to a weight request: its step or update count, and whether to stop training."""

    progress: int
    stop: bool


class PushTotals(NamedTuple):
    """The total weight, the number and the summed loss of the samples that a push was computed from."""

    weight: float
    rows: float
    loss: float


def uses_error_feedback(compressor: Compressor) -> bool:
    """Return whether a compressor uses error feedback."""
    return compressor.error_feedback_policy != NoErrorFeedback()


class ServerClient(ABC):
    """A worker's connection to all parameter servers, which are the `count` consecutive ranks from `first`."""

    def __init__(self, transport: Transport, first: int, count: int) -> None:
        self.meter = MeteredTransport(transport)
        self._ranks = range(first, first + count)
        self._sequence = 0

    @abstractmethod
    def push(self, vec: Array, clock: int, totals: PushTotals, working: EmbeddingWorkingSet | None) -> None:
        """Send a gradient or parameter change to the servers, and block until `vec` can be reused.

        Args:
            vec: The entries of the trainable parameters, followed by the non-trainable buffers.
            clock: Index of the worker's push round, counted from 0.
            totals: Sums over the samples that `vec` was computed from.
            working: With sparse embedding updates, identifies the embedding rows in `vec`.
        """

    def pull(self, params: Array, clock: int, need: int, *, begins: bool, stop_request: bool = False) -> PullReply:
        """Fetch the weights from the parameter servers into `params`, and return the first server's reply header.

        Block until every server has completed `need` steps (updates, if fully asynchronous). `clock` is this worker's
        push count, and `begins` says whether the worker starts a training step next.
        """
        request = Request(RequestKind.PULL, clock=clock, need=need, begins=begins, stop_request=stop_request).to_array()
        pending = [self.meter.isend(rank, TAG, request) for rank in self._ranks]
        answers = []
        for k, rank in enumerate(self._ranks):
            self.meter.recv(rank, TAG, reply := np.empty(2, np.int64))
            answers.append(PullReply(int(reply[0]), bool(reply[1])))
            self._receive_weight_shard(k, params)
        wait_for_all(pending)
        return answers[0]

    @abstractmethod
    def _receive_weight_shard(self, server_index: int, params: Array) -> None:
        """Receive the shard of server k into `params`."""

    @abstractmethod
    def fetch_optimizer_state(
        self, dtypes: Dtypes, unsharded_names: Sequence[str], rows: Array | None = None
    ) -> dict[str, Array]:
        """Gather the optimizer state from all servers. Entries named in `unsharded_names` are not sharded.

        `dtypes` maps the name of each optimizer state entry to its dtype. If embedding row indices (`rows`) are given,
        all other embedding rows are returned as zeros.
        """

    def wait_for_progress(self, clock: int, need: int, stop_request: bool) -> tuple[PullReply, Array]:
        """Wait until the first parameter server has completed `need` steps, or training stops at step `clock`.

        Return the server's reply and the cumulative loss and sample weight, shape (2,).
        """
        rank, request = self._ranks[0], Request(RequestKind.WATCH, clock=clock, need=need, stop_request=stop_request)
        self.meter.isend(rank, TAG, request.to_array()).wait()
        self.meter.recv(rank, TAG, reply := np.empty(2, np.int64))
        self.meter.recv(rank, TAG, losses := np.empty(2))
        return PullReply(int(reply[0]), bool(reply[1])), losses

    def disconnect(self) -> None:
        """Tell all servers that this worker is disconnecting."""
        for rank in self._ranks:
            self.meter.isend(rank, TAG, Request(RequestKind.LEAVE).to_array()).wait()


class ContiguousShardClient(ServerClient):
    """Client for parameter servers that each hold a contiguous shard of the flat parameter vector.

    `bounds` delimits the shards, and the first server also holds the non-trainable buffers. Gradients may be compressed
    or sent as low-rank factors; weights are fetched uncompressed. Error feedback keeps one residual per server, on the
    scale of a mean gradient. If gradients are sums over samples (`sums`), they are therefore first divided by the
    whole step's `divisor`.
    """

    def __init__(
        self,
        transport: Transport,
        first: int,
        bounds: Sequence[int],
        compressor: Compressor,
        memories: list[CompressorState],
        seed: int,
        factors: GradientFactorCollector | None = None,
        sums: bool = False,
        *,
        divisor: Divisor | None = None,
    ) -> None:
        super().__init__(transport, first, len(bounds) - 1)
        self._divisor = divisor or Divisor()
        self._parts = [slice(a, b) for a, b in pairwise(bounds)]
        self._n, self._compressor, self._seed = bounds[-1], compressor, seed
        self._plain, self._factors = compressor == Uncompressed() and factors is None, factors
        self._error_feedback = uses_error_feedback(compressor)
        self._asks_weight = sums and self._error_feedback
        self._residuals = memories

    def push(self, vec: Array, clock: int, totals: PushTotals, working: EmbeddingWorkingSet | None) -> None:
        self._sequence += 1
        pending, divisors = [], self._fetch_gradient_normalizers(clock, totals.weight, totals.rows)
        for k, (rank, part) in enumerate(zip(self._ranks, self._parts, strict=True)):
            body = vec[part] if self._plain else self._encode_payload(k, vec[part], divisors[k])
            rest = np.append(vec[self._n :] if k == 0 else vec[:0], np.array(totals, vec.dtype))
            header = Request(RequestKind.PUSH, self._sequence, clock, nbytes=0 if self._plain else body.nbytes)
            pending += [self.meter.isend(rank, TAG, each) for each in (header.to_array(), body, rest)]
        wait_for_all(pending)

    def _receive_weight_shard(self, server_index: int, params: Array) -> None:
        self.meter.recv(self._ranks[server_index], TAG, params[self._parts[server_index]])
        if server_index == 0 and params.size > self._n:
            self.meter.recv(self._ranks[server_index], TAG, params[self._n :])

    def fetch_optimizer_state(
        self, dtypes: Dtypes, unsharded_names: Sequence[str], rows: Array | None = None
    ) -> dict[str, Array]:
        shards: dict[str, list[Array]] = {name: [] for name in dtypes}
        for rank, part in zip(self._ranks, self._parts, strict=True):
            self.meter.isend(rank, TAG, Request(RequestKind.SLOTS).to_array()).wait()
            for name in sorted(dtypes):
                size = 1 if name in unsharded_names else part.stop - part.start
                self.meter.recv(rank, TAG, slot := np.empty(size, dtypes[name]))
                shards[name].append(slot)
        return {name: parts[0] if name in unsharded_names else np.concatenate(parts) for name, parts in shards.items()}

    def _fetch_gradient_normalizers(self, clock: int, sample_weight_sum: float, rows: float) -> list[float]:
        """Get the number by which to divide each server's gradient before compression.

        A value of 0 means that the server will drop the gradient.
        """
        if not self._asks_weight:
            return [float(sample_weight_sum > 0 or not self._error_feedback)] * len(self._ranks)
        request = Request(RequestKind.WEIGHT, clock=clock).to_array()
        own = np.array([self._divisor(sample_weight_sum, rows)])
        pending = [self.meter.isend(rank, TAG, each) for rank in self._ranks for each in (request, own)]
        totals = np.empty((len(self._ranks), 1))
        for rank, total in zip(self._ranks, totals, strict=True):
            self.meter.recv(rank, TAG, total)
        wait_for_all(pending)
        return [float(total[0]) for total in totals]

    def _encode_payload(self, server_index: int, vec: Array, divisor: float) -> Array:
        """Compress or factor the gradient for server k, and return the bytes to send.

        Before compression, the gradient is divided by `divisor`. If `divisor` is 0, the compressed message is empty and
        the error-feedback residual does not change.
        """
        if self._factors is not None:
            return self._factors.encode_for_server(server_index, vec)
        if not divisor:
            return np.empty(0, np.uint8)
        stream = self.meter.rank + server_index * self.meter.size
        rng = create_message_rng(self._compressor, self._seed, self._sequence, stream)
        return self._compressor.encode(vec / divisor if divisor != 1 else vec, self._residuals[server_index], rng)
