"""The messages between workers and parameter servers, and the workers' end of the line."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm import Transport
from sparkdl.comm.compress import Compressor, Forgetful, Uncompressed, generator_for
from sparkdl.comm.compress.memory import CompressorState
from sparkdl.comm.transport.metered import Metered
from sparkdl.strategies.parameter_server.factors import Factors
from sparkdl.train import WorkingSet

__all__ = ["TAG", "Answer", "Dtypes", "Request", "RequestKind", "ServerClient", "SliceClient", "remembers"]

TAG = 0
Dtypes = Mapping[str, np.dtype[np.generic]]  # of an optimizer's slots


class RequestKind(IntEnum):
    """What a message to a server is."""

    PUSH = 0
    PULL = 1
    SLOTS = 2
    LEAVE = 3
    COPY = 4  # between servers: an update that was made, for the copy
    COPIED = 5  # the answer: the copy has it
    WATCH = 6  # of an observer: how far the servers are
    WEIGHT = 7  # ahead of a compressed push: what it weighs, for the weight of the whole clock
    SQUARES = 8  # between servers: a part of the squared norm of a clock's gradient
    ROWS = 9  # some rows of large tables, as they are; with sequence n, what slot n has for them, and for all else


class Request(NamedTuple):
    """Header of every message to a server; int64 on the wire.

    clock: pushes that the worker has made. need: the progress of the server that the answer waits for. begins: the
    worker goes on to train after the pull. stop_request: the driver asks for an end. nbytes: of a compressed push, or
    of the numbers of table rows.
    """

    kind: int
    sequence: int = 0
    clock: int = 0
    need: int = 0
    begins: int = 0
    stop_request: int = 0
    nbytes: int = 0

    def array(self) -> Array:
        return np.array(self, np.int64)


class Answer(NamedTuple):
    """Before the weights: how far the server has come, and whether the worker is to stop at this clock."""

    progress: int
    stop: bool


def remembers(compressor: Compressor) -> bool:
    """Whether what a message leaves out is added to the next."""
    return compressor.memory != Forgetful()


class ServerClient(ABC):
    """Connects a worker with all servers, which are the `count` ranks of the transport from `first` on."""

    def __init__(self, transport: Transport, first: int, count: int) -> None:
        self.meter = Metered(transport)
        self._ranks = range(first, first + count)
        self._sequence = 0

    @abstractmethod
    def push(
        self, vec: Array, clock: int, weight: float, rows: float, loss: float, working: WorkingSet | None = None
    ) -> None:
        """Send vec, [trainable | buffers] of a `Contribution`, to the servers; it is free again when this returns.

        working: what vec is about, where that is not the whole model.
        """

    def pull(self, params: Array, clock: int, need: int, *, begins: bool, stop_request: bool = False) -> Answer:
        """Fill params with what a pull brings, once all servers have come as far as `need`; the first one's answer."""
        request = Request(RequestKind.PULL, clock=clock, need=need, begins=begins, stop_request=stop_request).array()
        pending = [self.meter.isend(rank, TAG, request) for rank in self._ranks]
        answers = []
        for k, rank in enumerate(self._ranks):
            self.meter.recv(rank, TAG, found := np.empty(2, np.int64))
            answers.append(Answer(int(found[0]), bool(found[1])))
            self._receive(k, params)
        for each in pending:
            each.wait()
        return answers[0]

    @abstractmethod
    def _receive(self, k: int, params: Array) -> None:
        """Receive what server k has of the answer to a pull."""

    @abstractmethod
    def slots(self, like: Dtypes, whole: Sequence[str], rows: Array | None = None) -> dict[str, Array]:
        """The optimizer's slots of all servers put together; those in `whole` are the same on all.

        rows: of large tables; all others are 0.
        """

    def watch(self, clock: int, need: int, stop_request: bool) -> tuple[Answer, Array]:
        """Wait until the first server's progress is `need`, or all are to stop at `clock`.

        With its answer come sums (2,) over the pushes until `need`, or so far: of losses, of weights.
        """
        rank, request = self._ranks[0], Request(RequestKind.WATCH, clock=clock, need=need, stop_request=stop_request)
        self.meter.isend(rank, TAG, request.array()).wait()
        self.meter.recv(rank, TAG, found := np.empty(2, np.int64))
        self.meter.recv(rank, TAG, losses := np.empty(2))
        return Answer(int(found[0]), bool(found[1])), losses

    def leave(self) -> None:
        """Send all servers that this worker has left."""
        for rank in self._ranks:
            self.meter.isend(rank, TAG, Request(RequestKind.LEAVE).array()).wait()


class SliceClient(ServerClient):
    """What a worker sends to servers that have slices of the flat vector, and gets from them.

    `bounds` cut the trainable entries into the servers' slices; the first server has the buffers too. Pushes are
    compressed, each server's with a memory of its own, or hold what `factors` has; weights come as they are.

    Memories hold parts of means. With `sums`, which whole clocks want, a push is therefore divided before it is
    compressed, by the weight of all pushes of its clock, which the server sends.
    """

    def __init__(
        self,
        transport: Transport,
        first: int,
        bounds: Sequence[int],
        compressor: Compressor,
        memories: list[CompressorState],
        seed: int,
        factors: Factors | None = None,
        sums: bool = False,
    ) -> None:
        super().__init__(transport, first, len(bounds) - 1)
        self._parts = [slice(a, b) for a, b in pairwise(bounds)]
        self._n, self._compressor, self._seed = bounds[-1], compressor, seed
        self._plain, self._factors = compressor == Uncompressed() and factors is None, factors
        self._asks_weight, self._remembers = sums and remembers(compressor), remembers(compressor)
        self._memories = memories

    def push(
        self, vec: Array, clock: int, weight: float, rows: float, loss: float, working: WorkingSet | None = None
    ) -> None:
        self._sequence += 1
        pending, divisors = [], self._divisors(clock, weight)
        for k, (rank, part) in enumerate(zip(self._ranks, self._parts, strict=True)):
            body = vec[part] if self._plain else self._message(k, vec[part], divisors[k])
            rest = np.append(vec[self._n :] if k == 0 else vec[:0], np.array([weight, rows, loss], vec.dtype))
            header = Request(RequestKind.PUSH, self._sequence, clock, nbytes=0 if self._plain else body.nbytes)
            pending += [self.meter.isend(rank, TAG, each) for each in (header.array(), body, rest)]
        for each in pending:
            each.wait()

    def _receive(self, k: int, params: Array) -> None:
        self.meter.recv(self._ranks[k], TAG, params[self._parts[k]])
        if k == 0 and params.size > self._n:
            self.meter.recv(self._ranks[k], TAG, params[self._n :])

    def slots(self, like: Dtypes, whole: Sequence[str], rows: Array | None = None) -> dict[str, Array]:
        found: dict[str, list[Array]] = {name: [] for name in like}
        for rank, part in zip(self._ranks, self._parts, strict=True):
            self.meter.isend(rank, TAG, Request(RequestKind.SLOTS).array()).wait()
            for name in sorted(like):
                size = 1 if name in whole else part.stop - part.start
                self.meter.recv(rank, TAG, slot := np.empty(size, like[name]))
                found[name].append(slot)
        return {name: parts[0] if name in whole else np.concatenate(parts) for name, parts in found.items()}

    def _divisors(self, clock: int, weight: float) -> list[float]:
        """By what each server's slice is divided before it is compressed; 0: the push will be part of no update."""
        if not self._asks_weight:
            return [float(weight > 0 or not self._remembers)] * len(self._ranks)
        request, own = Request(RequestKind.WEIGHT, clock=clock).array(), np.array([weight])
        pending = [self.meter.isend(rank, TAG, each) for rank in self._ranks for each in (request, own)]
        totals = np.empty((len(self._ranks), 1))
        for rank, total in zip(self._ranks, totals, strict=True):
            self.meter.recv(rank, TAG, total)
        for each in pending:
            each.wait()
        return [float(total[0]) for total in totals]

    def _message(self, k: int, vec: Array, divisor: float) -> Array:
        """What server k is sent; nothing, so that all is owed as before, where the divisor is 0."""
        if self._factors is not None:
            return self._factors.message(k, vec)
        if not divisor:
            return np.empty(0, np.uint8)
        rng = generator_for(self._compressor, self._seed, self._sequence, self.meter.rank + k * self.meter.size)
        return self._compressor.encode(vec / divisor if divisor != 1 else vec, self._memories[k], rng)
