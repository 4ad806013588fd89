"""Messages between neighbouring stages, which travel while the stages compute."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.backends.base import Endpoint
from sparkdl.comm import CommError, Metered, Transport
from sparkdl.distributed.worker.groups import NewGroup
from sparkdl.strategies.model_parallel.grid import Grid

__all__ = ["AHEAD", "ExpectedArray", "StageChannel", "StageChannels"]

AHEAD = 2  # messages that a stage may be ahead of its link


class ExpectedArray(NamedTuple):
    """The shape and type of an array that is expected."""

    shape: Shape
    dtype: np.dtype[np.generic]


class StageChannel:
    """Arrays to or from one rank, in order, by a thread of their own."""

    def __init__(self, comm: Transport, peer: int) -> None:
        self._comm, self._peer = Metered(comm), peer
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="sparkdl-channel")
        self._under_way: deque[Future[None]] = deque()

    @property
    def sent_bytes(self) -> int:
        """What has been sent so far."""
        return self._comm.sent_bytes

    def send(self, arrays: Sequence[Array]) -> None:
        """Sends arrays, which must not be changed any more. Waits only while AHEAD others have not left yet."""
        while len(self._under_way) >= AHEAD:
            self._under_way.popleft().result()
        self._under_way.append(self._pool.submit(self._send, arrays))

    def expect(self, kinds: Sequence[ExpectedArray]) -> Future[list[Array]]:
        """Returns what will hold the next arrays of the peer, which must be of these kinds."""
        return self._pool.submit(self._receive, kinds)

    def flush(self) -> None:
        """Waits until all has been sent. Errors: CommError."""
        while self._under_way:
            self._under_way.popleft().result()

    def close(self, error: BaseException | None) -> None:
        """Ends the thread and the connection; after an error, with a message to the peer."""
        if error is not None:
            self._comm.interrupt(f"{type(error).__name__}: {error}")  # the thread may be waiting for the peer
        self._pool.shutdown(wait=True, cancel_futures=True)
        with suppress(CommError):
            self._comm.close()

    def _send(self, arrays: Sequence[Array]) -> None:
        for a in arrays:
            self._comm.isend(self._peer, 0, np.ascontiguousarray(a).reshape(-1)).wait()

    def _receive(self, kinds: Sequence[ExpectedArray]) -> list[Array]:
        found = []
        for shape, dtype in kinds:
            flat = np.empty(math.prod(shape), dtype)
            self._comm.recv(self._peer, 0, flat)
            found.append(flat.reshape(shape))
        return found


class StageChannels(NamedTuple):
    """A rank's channels: outputs come from the stage before it and go to the next, gradients the other way.

    None where there is no such stage. Where microbatches go round several times, the first stage follows the last.
    """

    outputs_in: StageChannel | None
    outputs_out: StageChannel | None
    gradients_in: StageChannel | None
    gradients_out: StageChannel | None

    @classmethod
    def connect(cls, grid: Grid, rank: int, new_group: NewGroup, ring: bool = False) -> StageChannels:
        """Connects every rank with the stages beside it. All ranks call it together.

        Each channel has an end of its own on both ranks, numbered kind x size + rank, since a thread that waits for a
        message cannot send another one.
        """
        if grid.pipeline == 1:
            return cls(None, None, None, None)
        d, s, t = grid.place(rank)
        size = grid.size
        last = grid.pipeline - 1
        before = grid.rank(d, s - 1 if s else last, t) if s or ring else None
        after = grid.rank(d, s + 1 if s < last else 0, t) if s < last or ring else None
        peers = (  # kinds 0 and 1 are the two ends of a channel of outputs, 2 and 3 those of gradients
            None if before is None else size + before,
            None if after is None else after,
            None if after is None else 3 * size + after,
            None if before is None else 2 * size + before,
        )
        ends = [Endpoint(k * size + rank, 4 * size, () if p is None else (p,)) for k, p in enumerate(peers)]
        comms = new_group("pipeline", ends)
        channels = [None if p is None else StageChannel(comm, p) for comm, p in zip(comms, peers, strict=True)]
        for comm, channel in zip(comms, channels, strict=True):
            if channel is None:
                comm.close()
        return cls(*channels)

    def all(self) -> list[StageChannel]:
        """Returns those that there are."""
        return [channel for channel in self if channel is not None]
