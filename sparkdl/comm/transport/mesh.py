"""Point-to-point messaging between processes, over a direct TCP or shared-memory connection per peer."""

from __future__ import annotations

import copy
import math
import os
import select
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from sparkdl._base.typing import Array
from sparkdl.comm.transport.arena import SharedMemoryArena, SharedMemoryBarrier
from sparkdl.comm.transport.base import SendHandle, Transport
from sparkdl.comm.transport.channel import COMPLETED_SEND, Channel, ChannelClosed, Transfer, UnexpectedMessage
from sparkdl.comm.transport.connector import BackgroundConnector
from sparkdl.comm.transport.errors import (
    NO_DATA,
    CommError,
    MessageMismatch,
    Op,
    OperationTimeout,
    PeerLost,
    RendezvousError,
)
from sparkdl.comm.transport.frames import ControlFrame, ControlFrameKind, Header, check_buffer, describe_operation
from sparkdl.comm.transport.heartbeat import HeartbeatMonitor
from sparkdl.comm.transport.options import TransportOptions
from sparkdl.comm.transport.shared_memory import SharedMemoryChannel
from sparkdl.comm.transport.stream import Stream
from sparkdl.comm.transport.wake_event import WakeEvent
from sparkdl.errors import InvalidValueError

MAX_SLEEP_S = 0.25  # poll at least this often, in case a wake-up was lost
SENDING_SLEEP_S = 1e-3  # a rank asleep at a shared-memory barrier does not notice that it can send again
REASON_S = 1.0  # how long the reason for a closed data channel may take to arrive


class FullMeshTransport(Transport):
    """A transport with a direct TCP or shared-memory connection to each peer. Create one with `connect`.

    Data is transferred on the calling thread. A waiting rank polls for `spin_s` seconds before it sleeps. The transport
    takes ownership of the connections and the wake-up event passed to it.

    `local` lists the ranks that may share memory with this one. With a `connector`, any peer that is missing from
    `channels` is connected at its first message.
    """

    def __init__(
        self,
        rank: int,
        hosts: tuple[str, ...],
        channels: Mapping[int, Channel],
        control: Mapping[int, Stream],
        wake_event: WakeEvent,
        options: TransportOptions,
        spin_s: float,
        *,
        local: Collection[int] = (),
        connector: BackgroundConnector | None = None,
    ) -> None:
        self.rank, self.size, self.hosts, self.timeout_s = rank, len(hosts), hosts, options.timeout_s
        self._operation_timeout_s, self._spin_s = options.operation_timeout_s, spin_s
        self._channels, self._wake_event = dict(channels), wake_event
        self._sent, self._received = [0] * self.size, [0] * self.size
        self._senders: dict[int, Channel] = {}  # peers with sends that are not complete
        self._broken: CommError | None = None
        self._heartbeat = HeartbeatMonitor(rank, control, options.timeout_s, wake_event.set)
        self._local_channels = {
            peer: channel for peer, channel in channels.items() if isinstance(channel, SharedMemoryChannel)
        }
        self._arenas: dict[tuple[int, ...], SharedMemoryArena] = {}  # by the ranks of their process groups
        self._local = frozenset(local)
        self.arena = self.get_subgroup_shared_memory(range(self.size))
        self._connect_timeout_s = options.connect_timeout_s
        self._connector = connector
        if connector is not None:
            connector.start(self._add_peer, self.interrupt)

    def isend(self, peer: int, tag: int, buf: Array) -> SendHandle:
        channel = self._get_checked_channel("isend", peer, tag, buf)
        header = Header.from_array(self._sent[peer], tag, buf)
        self._sent[peer] += 1
        self.sent_bytes += 0 if peer in self._local_channels else buf.nbytes
        try:
            transfer = channel.send(header, buf)
        except ChannelClosed as error:
            raise self._handle_closed_channel(_BlockingOperation("isend", peer, tag, buf), peer, error) from error
        if transfer.done:
            return COMPLETED_SEND
        self._senders[peer] = channel
        return _PendingSend(self, transfer, _BlockingOperation("isend", peer, tag, buf))

    def recv(self, peer: int, tag: int, out: Array) -> None:
        self._receive("recv", peer, tag, out, None)

    def recv_reduce(self, peer: int, tag: int, out: Array, op: Op) -> None:
        self._receive("recv_reduce", peer, tag, out, op)

    def wait_any(self, peers: Sequence[int], timeout_s: float | None = None) -> int | None:
        self._raise_if_disconnected()
        wait = _BlockingOperation("wait_any", peers[0], 0, NO_DATA)
        for peer in peers:
            if peer not in self._channels:
                self._connect(_BlockingOperation("wait_any", peer, 0, NO_DATA))
        deadline = math.inf if timeout_s is None else time.monotonic() + timeout_s
        while True:
            self._raise_if_failure_reported(wait)
            ready = next((peer for peer in peers if self._channels[peer].readable), None)
            remaining_s = deadline - time.monotonic()
            if ready is not None or remaining_s <= 0:
                return ready
            if not (self._senders and self._advance_pending_sends(wait)):
                self._sleep_until_ready({self._channels[peer]: True for peer in peers}, remaining_s)

    def get_subgroup_shared_memory(self, ranks: Sequence[int]) -> SharedMemoryArena:
        group = tuple(ranks)
        if group not in self._arenas:
            self._arenas[group] = SharedMemoryArena(
                self.rank, group, self._local, self._wait_at_shared_memory_barrier, self._handle_message_mismatch
            )
        return self._arenas[group]

    def abort(self, reason: str) -> None:
        self._disconnect(CommError(reason, rank=self.rank), ControlFrame(ControlFrameKind.ABORT, self.rank, reason))

    def interrupt(self, reason: str) -> None:
        self._heartbeat.report_failure_to_peers(CommError(reason, rank=self.rank, culprit=self.rank), reason)

    def close(self) -> None:
        self._disconnect(CommError("the transport is closed", rank=self.rank), ControlFrame(ControlFrameKind.LEAVE))

    def _receive(self, operation_name: str, peer: int, tag: int, out: Array, op: Op | None) -> None:
        channel = self._get_checked_channel(operation_name, peer, tag, out)
        header = Header.from_array(self._received[peer], tag, out)
        self._received[peer] += 1
        wait = None  # not needed for a message that has already arrived
        try:
            transfer = channel.start_receive(header, out, op)
            if not self._senders:  # otherwise `wait_for_transfer` must run, to advance the pending sends
                transfer.poll_progress()
            if not transfer.done:
                self.wait_for_transfer(transfer, wait := _BlockingOperation(operation_name, peer, tag, out))
        except ChannelClosed as error:
            blocked = _BlockingOperation(operation_name, peer, tag, out)
            raise self._handle_closed_channel(blocked, peer, error) from error
        except UnexpectedMessage as error:
            wait = wait or _BlockingOperation(operation_name, peer, tag, out)
            reason = f"rank {self.rank} expects {header}, rank {peer} sent {error}"
            raise self._abort_and_build_error(MessageMismatch, wait, reason) from error

    def _wait_at_shared_memory_barrier(self, barrier: SharedMemoryBarrier, tag: int, vec: Array) -> None:
        """Block until all ranks that share memory have reached the barrier."""
        self._raise_if_disconnected()
        barrier.poll_progress()
        if not barrier.done:
            wait = _BlockingOperation("share", barrier.first_missing_rank, tag, vec, barrier)
            self._raise_if_failure_reported(wait)
            self.wait_for_transfer(barrier, wait)

    def _handle_message_mismatch(
        self, peer: int, expected: Header, received: UnexpectedMessage, tag: int, vec: Array
    ) -> CommError:
        reason = f"rank {self.rank} expects {expected}, rank {peer} sent {received}"
        return self._abort_and_build_error(MessageMismatch, _BlockingOperation("share", peer, tag, vec), reason)

    def _get_checked_channel(self, operation_name: str, peer: int, tag: int, buf: Array) -> Channel:
        """Return the channel for a send or receive. Raise if an argument is invalid or the transport has failed."""
        self._raise_if_disconnected()
        check_buffer(self.rank, self.size, peer, buf, write=operation_name != "isend")
        if peer not in self._channels:
            self._connect(_BlockingOperation(operation_name, peer, tag, buf))
        if self._heartbeat.failure is not None:
            self._raise_if_failure_reported(_BlockingOperation(operation_name, peer, tag, buf))
        return self._channels[peer]

    def _connect(self, wait: _BlockingOperation) -> None:
        """Connect to the peer of an operation. This needs only the peer's connector thread, so it cannot deadlock."""
        if self._connector is None:
            raise InvalidValueError(
                f"rank {self.rank} is not connected with rank {wait.peer}; include that rank in connect(peers=...)"
            )
        wait.start = time.monotonic()
        self._connector.request_peer(wait.peer)
        while wait.peer not in self._channels:
            self._raise_if_failure_reported(wait)
            remaining_s = wait.start + self._connect_timeout_s - time.monotonic()
            if remaining_s <= 0:
                reason = self._connector.build_timeout_error([wait.peer]).reason
                raise self._abort_and_build_error(RendezvousError, wait, reason)
            if not self._advance_pending_sends(wait):
                self._sleep_until_ready({}, remaining_s)

    def _add_peer(self, peer: int, channel: Channel, control: Stream) -> None:
        """Take over the connections of a new peer. Called on the connector's thread."""
        self._heartbeat.add_peer(peer, control)
        if isinstance(channel, SharedMemoryChannel):
            self._local_channels[peer] = channel
        self._channels[peer] = channel
        self._wake_event.set()

    def wait_for_transfer(self, transfer: Transfer, wait: _BlockingOperation) -> None:
        """Block until a send or receive is complete. Other pending sends keep progressing meanwhile.

        `wait` describes the blocked operation for timeouts and error messages.
        """
        self._raise_if_disconnected()
        while not transfer.done:
            try:
                moved = transfer.poll_progress()
                if self._senders:
                    moved |= self._advance_pending_sends(wait)
                if moved:
                    wait.idle_since = 0.0
                else:
                    self._spin_or_sleep(transfer, wait)
            except ChannelClosed as error:
                raise self._handle_closed_channel(wait, wait.peer, error) from error

    def _advance_pending_sends(self, blocking_op: _BlockingOperation) -> bool:
        moved = False
        for peer, channel in list(self._senders.items()):
            try:
                moved |= channel.advance_sends()
            except ChannelClosed as error:
                raise self._handle_closed_channel(blocking_op, peer, error) from error
            if not channel.has_pending_sends:
                del self._senders[peer]
        return moved

    def _spin_or_sleep(self, transfer: Transfer, blocking_op: _BlockingOperation) -> None:
        now = time.monotonic()
        blocking_op.start = blocking_op.start or now
        blocking_op.idle_since = blocking_op.idle_since or now
        if now - blocking_op.idle_since < self._spin_s:
            os.sched_yield()  # where ranks outnumber processors, the one waited for may need this one
            return
        self._raise_if_failure_reported(blocking_op)
        if self._raise_if_peer_gone_or_mismatched(transfer, blocking_op):
            return
        remaining_s = blocking_op.start + self._operation_timeout_s - now
        if remaining_s <= 0:
            raise self._abort_and_build_error(
                OperationTimeout, blocking_op, f"timed out without progress, although rank {blocking_op.peer} is alive"
            )
        if blocking_op.arrival is None:
            self._sleep_until_ready({self._channels[blocking_op.peer]: blocking_op.verb != "isend"}, remaining_s)
        else:
            blocking_op.arrival.sleep(min(remaining_s, SENDING_SLEEP_S if self._senders else MAX_SLEEP_S))

    def _sleep_until_ready(self, awaited: Mapping[Channel, bool], remaining_s: float) -> None:
        """Sleep until a connection can make progress, for at most `remaining_s` seconds.

        `awaited` maps each connection to whether incoming data should end the sleep.
        """
        poller = select.poll()
        poller.register(self._wake_event, select.POLLIN)
        watched: dict[Channel, bool] = dict.fromkeys(self._senders.values(), False)
        watched.update(awaited)
        asleep = [each.register_for_wakeup(poller, reading) for each, reading in watched.items()]
        if all(asleep):
            for descriptor, _ in poller.poll(min(remaining_s, MAX_SLEEP_S) * 1e3):
                if descriptor == self._wake_event.fileno():
                    self._wake_event.clear()

    def _raise_if_peer_gone_or_mismatched(self, transfer: Transfer, blocking_op: _BlockingOperation) -> bool:
        """Raise CommError if the peer has disconnected or is blocked in a different operation.

        The peer may have sent data just before, so the transfer is polled once more before raising. Return whether that
        poll made progress.
        """
        if blocking_op.arrival is None:
            if blocking_op.verb == "isend" or not any(
                arena.is_peer_in_later_collective(blocking_op.peer) for arena in self._arenas.values()
            ):
                return False
            if transfer.poll_progress():
                return True
            reason = f"rank {self.rank} expects a message, rank {blocking_op.peer} is in an operation in shared memory"
            raise self._abort_and_build_error(MessageMismatch, blocking_op, reason)
        if not self._senders:
            blocking_op.arrival.arena.mark_blocked_in_collective()
        peer = blocking_op.peer = blocking_op.arrival.first_missing_rank
        channel = self._local_channels.get(peer)
        unexpected = None if channel is None else channel.peek_unexpected_message()
        if unexpected is None and peer not in self._heartbeat.left:
            return False
        if transfer.poll_progress():
            return True
        if unexpected is None:
            raise self._handle_closed_channel(blocking_op, peer, ChannelClosed("connection closed by the peer"))
        raise self._handle_message_mismatch(
            peer, blocking_op.arrival.arena.begun, unexpected, blocking_op.tag, blocking_op.buf
        )

    def _raise_if_disconnected(self) -> None:
        if self._broken is not None:
            raise copy.copy(self._broken)

    def _raise_if_failure_reported(self, blocking_op: _BlockingOperation) -> None:
        failure = self._heartbeat.failure
        if failure is not None:
            cause = (self._connector and self._connector.error) or failure
            raise self._abort_and_build_error(type(failure), blocking_op, failure.reason, failure.culprit) from cause

    def _handle_closed_channel(self, blocking_op: _BlockingOperation, peer: int, error: ChannelClosed) -> CommError:
        failure = self._heartbeat.wait_for_failure_report(peer, REASON_S)
        if failure is not None:
            return self._abort_and_build_error(type(failure), blocking_op, failure.reason, failure.culprit)
        why = "it has closed its transport" if peer in self._heartbeat.left else str(error)
        return self._abort_and_build_error(PeerLost, blocking_op, f"lost rank {peer}: {why}", peer)

    def _abort_and_build_error(
        self, error_type: type[CommError], blocking_op: _BlockingOperation, reason: str, culprit: int | None = None
    ) -> CommError:
        elapsed_s = time.monotonic() - blocking_op.start if blocking_op.start else 0.0
        operation = describe_operation(blocking_op.verb, blocking_op.peer, blocking_op.tag, blocking_op.buf)
        error = error_type(
            reason, rank=self.rank, peer=blocking_op.peer, operation=operation, elapsed_s=elapsed_s, culprit=culprit
        )
        frame = ControlFrame(ControlFrameKind.ABORT, error.culprit if error.culprit is not None else -1, str(error))
        self._disconnect(error, frame)
        return error

    def _disconnect(self, error: CommError, final_frame: ControlFrame) -> None:
        if self._broken is None:
            self._broken = copy.copy(error)  # without a traceback, whose frames hold this transport and its memory
            if self._connector is not None:
                self._connector.close()
            self._heartbeat.send_final_frame_and_stop(final_frame)
            for channel in self._channels.values():
                channel.close()
            for arena in self._arenas.values():
                arena.close()
            self._wake_event.close()


@dataclass(slots=True)
class _BlockingOperation:
    """A blocking operation in progress: its description for error messages and when it started waiting."""

    verb: str
    peer: int
    tag: int
    buf: Array
    arrival: SharedMemoryBarrier | None = None
    start: float = 0.0
    idle_since: float = 0.0


class _PendingSend:
    """A non-blocking send in progress over TCP or shared memory. `wait` blocks until it is complete."""

    __slots__ = ("_mesh", "_transfer", "_wait")

    def __init__(self, mesh: FullMeshTransport, transfer: Transfer, wait: _BlockingOperation) -> None:
        self._mesh, self._transfer, self._wait = mesh, transfer, wait

    def wait(self) -> None:
        if not self._transfer.done:
            self._mesh.wait_for_transfer(self._transfer, self._wait)
