"""The transport between threads of one process: a receive copies directly from the sender's buffer."""

from __future__ import annotations

import copy
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.transport import errors
from sparkdl.comm.transport.base import SendHandle, Transport, reduce_into
from sparkdl.comm.transport.frames import Header, check_buffer, describe_operation
from sparkdl.comm.transport.options import TransportOptions


def in_process_group(size: int, options: TransportOptions | None = None) -> list[Transport]:
    """Create connected transports for the threads of one process.

    Args:
        size: Number of ranks.
        options: Transport options, of which only `operation_timeout_s` applies.

    Returns:
        One transport per rank, in rank order.
    """
    options = options or TransportOptions()
    group = _SharedThreadGroupState(size)
    return [InProcessTransport(group, rank, options) for rank in range(size)]


class _Message(NamedTuple):
    header: Header
    buf: Array


class _RankPairQueues:
    """Queues of messages and acknowledgements from one rank to another. A None entry wakes a blocked reader."""

    def __init__(self) -> None:
        self.messages: queue.SimpleQueue[_Message | None] = queue.SimpleQueue()
        self.receipts: queue.SimpleQueue[int | None] = queue.SimpleQueue()
        self.sent = self.received = self.acknowledged = 0


class _SharedThreadGroupState:
    """State shared by all ranks: the queues for each (sender, receiver) pair, and the first failure."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.pairs = {(a, b): _RankPairQueues() for a in range(size) for b in range(size)}
        self.arrived = [threading.Event() for _ in range(size)]  # by receiver
        self.failure: errors.CommError | None = None
        self._lock = threading.Lock()

    def abort_all_ranks(self, error: errors.CommError) -> None:
        with self._lock:
            self.failure = self.failure or error
        for pair in self.pairs.values():
            pair.messages.put(None)
            pair.receipts.put(None)
        for event in self.arrived:
            event.set()

    def disconnect_rank(self, rank: int) -> None:
        for peer in range(self.size):
            self.pairs[rank, peer].messages.put(None)
            self.pairs[peer, rank].receipts.put(None)
            self.arrived[peer].set()


class InProcessTransport(Transport):
    """A transport between ranks that are threads of one process.

    Messages are not buffered, so a send completes only when the receiver has copied the data.
    """

    def __init__(self, group: _SharedThreadGroupState, rank: int, options: TransportOptions) -> None:
        self.rank, self.size, self.timeout_s = rank, group.size, options.timeout_s
        self.hosts = ("",) * group.size
        self._group, self._deadline_s = group, options.operation_timeout_s
        self._broken: errors.CommError | None = None

    def isend(self, peer: int, tag: int, buf: Array) -> SendHandle:
        self._validate_operation("isend", peer, tag, buf)
        pair = self._group.pairs[self.rank, peer]
        message = _Message(Header.from_array(pair.sent, tag, buf), buf)
        pair.sent += 1
        pair.messages.put(message)
        self._group.arrived[peer].set()
        return _PendingSend(self, peer, message)

    def recv(self, peer: int, tag: int, out: Array) -> None:
        self._receive("recv", peer, tag, out, lambda buf: np.copyto(out, buf))

    def recv_reduce(self, peer: int, tag: int, out: Array, op: errors.Op) -> None:
        self._receive("recv_reduce", peer, tag, out, lambda buf: reduce_into(out, buf, op))

    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        arrived = self._group.arrived[self.rank]
        while True:
            self._validate_operation("wait_any", peers[0], 0, errors.NO_DATA)
            arrived.clear()  # clear before checking, so that no message is missed
            ready = next((peer for peer in peers if not self._group.pairs[peer, self.rank].messages.empty()), None)
            remaining_s = None if deadline is None else deadline - time.monotonic()
            if ready is not None or (remaining_s is not None and remaining_s <= 0):
                return ready
            arrived.wait(remaining_s)

    def abort(self, reason: str) -> None:
        if self._broken is None:
            self.interrupt(reason)
            self.close()

    def interrupt(self, reason: str) -> None:
        self._group.abort_all_ranks(errors.CommError(reason, rank=self.rank, culprit=self.rank))

    def close(self) -> None:
        if self._broken is None:
            self._broken = errors.CommError("the transport is closed", rank=self.rank)
            self._group.disconnect_rank(self.rank)

    def wait_for_delivery(self, peer: int, message: _Message) -> None:
        """Block until the receiving rank has copied a message that this rank sent."""
        pair, header = self._group.pairs[self.rank, peer], message.header
        while pair.acknowledged <= header.sequence:
            self._validate_operation("isend", peer, header.tag, message.buf)
            self._wait_for_queue_item(pair.receipts, "isend", peer, header.tag, message.buf)
            pair.acknowledged += 1

    def _receive(
        self, operation_name: str, peer: int, tag: int, out: Array, consume_payload: Callable[[Array], None]
    ) -> None:
        self._validate_operation(operation_name, peer, tag, out)
        pair = self._group.pairs[peer, self.rank]
        expected = Header.from_array(pair.received, tag, out)
        pair.received += 1
        message = self._wait_for_queue_item(pair.messages, operation_name, peer, tag, out)
        if message.header != expected:
            reason = f"rank {self.rank} expects {expected}, rank {peer} sent {message.header}"
            operation = describe_operation(operation_name, peer, tag, out)
            mismatch = errors.MessageMismatch(reason, rank=self.rank, peer=peer, operation=operation)
            raise self._mark_failed_and_notify_peers(mismatch)
        consume_payload(message.buf)
        pair.receipts.put(expected.sequence)

    def _validate_operation(self, operation_name: str, peer: int, tag: int, buf: Array) -> None:
        if self._broken is not None:
            raise copy.copy(self._broken)
        check_buffer(self.rank, self.size, peer, buf, write=operation_name != "isend")
        if self._group.failure is not None:
            raise self._relay_failure(self._group.failure, peer, describe_operation(operation_name, peer, tag, buf))

    def _wait_for_queue_item[T](
        self, source: queue.SimpleQueue[T | None], operation_name: str, peer: int, tag: int, buf: Array
    ) -> T:
        """Wait for the next message or acknowledgement from a peer thread, and return it.

        Raise CommError if any rank fails, the peer disconnects or the operation times out.
        """
        start = time.monotonic()
        kind: type[errors.CommError] = errors.PeerLost
        reason = f"lost rank {peer}: it has closed its transport"
        try:
            item = source.get(timeout=self._deadline_s)
            if item is not None:
                return item
        except queue.Empty:
            kind, reason = errors.OperationTimeout, f"timed out without progress, although rank {peer} is alive"
        operation, elapsed_s = describe_operation(operation_name, peer, tag, buf), time.monotonic() - start
        if self._group.failure is not None:
            raise self._relay_failure(self._group.failure, peer, operation, elapsed_s)
        failure = kind(reason, rank=self.rank, peer=peer, operation=operation, elapsed_s=elapsed_s)
        raise self._mark_failed_and_notify_peers(failure)

    def _relay_failure(
        self, first: errors.CommError, peer: int, operation: str, elapsed_s: float = 0.0
    ) -> errors.CommError:
        """Mark the transport as failed because of the group's `first` failure, and return the error to raise."""
        reason = f"rank {first.culprit} failed: {first.reason}"
        error = errors.PeerAborted(
            reason, rank=self.rank, peer=peer, operation=operation, elapsed_s=elapsed_s, culprit=first.culprit
        )
        return self._mark_failed_and_notify_peers(error)

    def _mark_failed_and_notify_peers(self, error: errors.CommError) -> errors.CommError:
        """Mark the transport as failed, notify the other ranks and return `error`."""
        self._broken = error
        self._group.abort_all_ranks(error)
        return error


class _PendingSend(NamedTuple):
    transport: InProcessTransport
    peer: int
    message: _Message

    def wait(self) -> None:
        self.transport.wait_for_delivery(self.peer, self.message)
