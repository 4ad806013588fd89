"""A transport wrapper that counts sent messages and bytes."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl._base.typing import Array
from sparkdl.comm.transport.arena import SharedMemoryArena
from sparkdl.comm.transport.base import SendHandle, Transport
from sparkdl.comm.transport.errors import Op


class MeteredTransport(Transport):
    """Wrap a transport and count the traffic that this rank sends through the wrapper.

    Collectives that run in shared memory send no messages and are not counted.

    Args:
        transport: Transport to wrap.

    Attributes:
        sent_messages: Number of messages sent.
        sent_bytes: Total payload size of those messages.
    """

    def __init__(self, transport: Transport) -> None:
        self.rank, self.size, self.hosts = transport.rank, transport.size, transport.hosts
        self.timeout_s, self.arena = transport.timeout_s, transport.arena
        self.sent_messages = self.sent_bytes = 0
        self._transport = transport

    def isend(self, peer: int, tag: int, buf: Array) -> SendHandle:
        pending = self._transport.isend(peer, tag, buf)
        self.sent_messages += 1
        self.sent_bytes += buf.nbytes
        return pending

    def recv(self, peer: int, tag: int, out: Array) -> None:
        self._transport.recv(peer, tag, out)

    def recv_reduce(self, peer: int, tag: int, out: Array, op: Op) -> None:
        self._transport.recv_reduce(peer, tag, out, op)

    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        return self._transport.wait_any(peers, timeout_s)

    def get_subgroup_shared_memory(self, ranks: Sequence[int]) -> SharedMemoryArena | None:
        return self._transport.get_subgroup_shared_memory(ranks)

    def abort(self, reason: str) -> None:
        self._transport.abort(reason)

    def interrupt(self, reason: str) -> None:
        self._transport.interrupt(reason)

    def close(self) -> None:
        self._transport.close()
