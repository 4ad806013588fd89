"""Background communication between adjacent pipeline stages."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.backends.base import GroupMembership
from sparkdl.comm import CommError, MeteredTransport, Transport
from sparkdl.distributed.worker.groups import NewGroup
from sparkdl.strategies.research.model_parallel.grid import ProcessGrid

AHEAD = 2  # maximum number of pending messages per channel


class ExpectedArray(NamedTuple):
    """The shape and dtype of an array to receive."""

    shape: Shape
    dtype: np.dtype[np.generic]


class StageChannel:
    """An ordered channel to or from one rank, served by a background thread."""

    def __init__(self, comm: Transport, peer: int) -> None:
        self._comm, self._peer = MeteredTransport(comm), peer
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="sparkdl-channel")
        self._pending: deque[Future[None]] = deque()

    @property
    def sent_bytes(self) -> int:
        """Total number of bytes sent."""
        return self._comm.sent_bytes

    def send(self, arrays: Sequence[Array]) -> None:
        """Queue arrays for sending, blocking while the queue is full. The arrays must not be modified."""
        while len(self._pending) >= AHEAD:
            self._pending.popleft().result()
        self._pending.append(self._pool.submit(self._send, arrays))

    def post_receive(self, kinds: Sequence[ExpectedArray]) -> Future[list[Array]]:
        """Post a receive for arrays of the given shapes and dtypes, and return its future."""
        return self._pool.submit(self._receive, kinds)

    def flush(self) -> None:
        """Wait for all pending sends."""
        while self._pending:
            self._pending.popleft().result()

    def close(self, error: BaseException | None) -> None:
        """Stop the thread and close the connection, notifying the peer of `error` if there is one."""
        if error is not None:
            self._comm.interrupt(f"{type(error).__name__}: {error}")  # the thread may be waiting for the peer
        self._pool.shutdown(wait=True, cancel_futures=True)
        with suppress(CommError):
            self._comm.close()

    def _send(self, arrays: Sequence[Array]) -> None:
        for a in arrays:
            self._comm.isend(self._peer, 0, np.ascontiguousarray(a).reshape(-1)).wait()

    def _receive(self, expected_arrays: Sequence[ExpectedArray]) -> list[Array]:
        received = []
        for shape, dtype in expected_arrays:
            flat = np.empty(math.prod(shape), dtype)
            self._comm.recv(self._peer, 0, flat)
            received.append(flat.reshape(shape))
        return received


class StageChannels(NamedTuple):
    """A rank's four channels: activations flow to the next stage and gradients to the previous one.

    A channel is None at the ends of the pipeline. With an interleaved schedule the stages form a ring.
    """

    outputs_in: StageChannel | None
    outputs_out: StageChannel | None
    gradients_in: StageChannel | None
    gradients_out: StageChannel | None

    @classmethod
    def connect(cls, grid: ProcessGrid, rank: int, new_group: NewGroup, ring: bool = False) -> StageChannels:
        """Open this rank's connections to the previous and next pipeline stages. Collective.

        Sending and receiving activations and gradients use four separate connections, because a thread that is blocked
        in a receive cannot send. With `ring`, the last stage also connects to the first.
        """
        if grid.pipeline == 1:
            return cls(None, None, None, None)
        d, s, t = grid.get_coordinates(rank)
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
        ends = [GroupMembership(k * size + rank, 4 * size, () if p is None else (p,)) for k, p in enumerate(peers)]
        comms = new_group("pipeline", ends)
        channels = [None if p is None else StageChannel(comm, p) for comm, p in zip(comms, peers, strict=True)]
        for comm, channel in zip(comms, channels, strict=True):
            if channel is None:
                comm.close()
        return cls(*channels)

    def list_channels(self) -> list[StageChannel]:
        """List this rank's connections to its adjacent pipeline stages."""
        return [channel for channel in self if channel is not None]
