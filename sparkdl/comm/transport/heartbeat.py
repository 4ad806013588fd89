"""Detect lost peers through heartbeats, which a background thread exchanges over one control connection per peer.

Every rank sends several heartbeats within timeout_s, however busy its main thread is. A peer is lost when its
connection ends without a disconnect message, or when nothing has arrived from it for timeout_s (a hung process still
answers the kernel's keepalives, but sends no heartbeats). Time during which this process itself did not run is not
counted. A rank passes a failure on to its own peers, so the news also reaches ranks without a direct connection.
"""

from __future__ import annotations

import logging
import selectors
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from sparkdl._base.logs import inform
from sparkdl.comm.transport.errors import CommError, PeerAborted, PeerLost
from sparkdl.comm.transport.frames import ControlFrame, ControlFrameKind, ControlFrameParser, FrameError
from sparkdl.comm.transport.stream import Stream
from sparkdl.comm.transport.wake_event import WakeEvent

log = logging.getLogger(__name__)

PEER_HEARTBEATS = 6  # within timeout_s


class _PeerControlConnection:
    """The connection that carries a peer's heartbeats and failure reports, and the time it last delivered data."""

    def __init__(self, rank: int, stream: Stream) -> None:
        self.rank, self.stream, self.seen = rank, stream, time.monotonic()
        self._reader = ControlFrameParser()
        self._buffer = memoryview(bytearray(1024))

    def read_frames(self) -> Iterator[ControlFrame]:
        """Yield a peer's heartbeat, disconnect and abort messages.

        Raise OSError if the connection has ended, or FrameError for invalid bytes.
        """
        while count := self.stream.read(self._buffer):
            self.seen = time.monotonic()
            yield from self._reader.parse_received_bytes(bytes(self._buffer[:count]))

    def send(self, data: memoryview) -> None:
        """Send one encoded control message, such as a heartbeat, or drop it if the socket buffer is full."""
        if 0 < self.stream.write(data) < len(data):
            raise ConnectionError(
                "a heartbeat or status message to a peer was only partly sent because the socket buffer is full"
            )


class HeartbeatMonitor:
    """Detects failed peers by exchanging heartbeats on a background thread, and reports failures to all peers.

    The heartbeat thread calls `on_change` whenever one of the attributes changes.

    Attributes:
        failure: The first failure, or None.
        left: Peers that have closed their transport cleanly.
    """

    def __init__(
        self, rank: int, streams: Mapping[int, Stream], timeout_s: float, on_change: Callable[[], None]
    ) -> None:
        self.failure: CommError | None = None
        self.left: set[int] = set()
        self._rank, self._timeout_s, self._on_change = rank, timeout_s, on_change
        self._peers: dict[int, _PeerControlConnection] = {}
        self._new_peers = deque(_PeerControlConnection(peer, stream) for peer, stream in streams.items())
        self._last: ControlFrame | None = None  # sent before the thread ends
        self._wake = WakeEvent()
        self._changed = threading.Event()
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake, selectors.EVENT_READ)
        self._watch_new_peers()
        self._thread = threading.Thread(
            target=self._run_heartbeat_thread, name=f"sparkdl-heartbeat-{rank}", daemon=True
        )
        self._thread.start()

    def add_peer(self, peer: int, stream: Stream) -> None:
        """Take over the control connection of a peer that has connected since the start. Thread-safe."""
        self._new_peers.append(_PeerControlConnection(peer, stream))
        self._wake.set()

    def wait_for_failure_report(self, peer: int, timeout_s: float) -> CommError | None:
        """Return the error that explains why a peer's data connection closed.

        Wait up to `timeout_s` seconds for a failure to be reported, and return None if there is no report.
        """
        deadline = time.monotonic() + timeout_s
        while self.failure is None and peer not in self.left and (remaining_s := deadline - time.monotonic()) > 0:
            self._changed.wait(remaining_s)
            self._changed.clear()
        return self.failure

    def report_failure_to_peers(self, error: CommError, reason: str) -> None:
        """Record that this rank failed with `error`, and send all peers an abort message with `reason`. Thread-safe."""
        self._record_first_failure(error, ControlFrame(ControlFrameKind.ABORT, self._rank, reason))
        self._wake.set()

    def send_final_frame_and_stop(self, final_frame: ControlFrame) -> None:
        """Send a final control message to all peers, close the connections and stop the heartbeat thread.

        The message is skipped if the peers were already notified of a failure.
        """
        if self._last is None:
            self._last = final_frame
        self._wake.set()
        self._thread.join()
        for peer in self._new_peers:
            with suppress(OSError):
                peer.send(memoryview(self._last.pack()))
            peer.stream.close()
        self._selector.close()
        self._wake.close()

    def _run_heartbeat_thread(self) -> None:
        try:
            self._monitor_peers()
        except Exception as error:  # the thread must not end silently: the peers would wait for its heartbeat
            log.exception("the heartbeat of rank %d failed", self._rank)
            frame = ControlFrame(ControlFrameKind.ABORT, self._rank, str(error))
            self._record_first_failure(CommError(f"the heartbeat failed: {error}", rank=self._rank), frame)
        finally:
            for peer in self._peers.values():
                peer.stream.close()

    def _monitor_peers(self) -> None:
        interval = self._timeout_s / PEER_HEARTBEATS
        beat = before = time.monotonic()
        while self._last is None:
            alarm = min([beat, *(peer.seen + self._timeout_s for peer in self._peers.values())])
            ready = self._selector.select(max(0.0, alarm - time.monotonic()))
            now = time.monotonic()
            self._extend_deadlines_after_pause(now - before - 2 * interval)
            before = now
            for key, _ in ready:
                if key.data is None:
                    self._wake.clear()
                else:
                    self._receive_control_frames(key.data)
            self._watch_new_peers()
            if now >= beat:
                beat = now + interval
                self._send_to_all_peers(ControlFrame(ControlFrameKind.HEARTBEAT))
            self._check_timeouts(now)
        self._send_to_all_peers(self._last)

    def _watch_new_peers(self) -> None:
        while self._new_peers:
            peer = self._new_peers.popleft()
            self._peers[peer.rank] = peer
            self._selector.register(peer.stream, selectors.EVENT_READ, peer)

    def _extend_deadlines_after_pause(self, pause_s: float) -> None:
        if pause_s > 0:
            inform(log, "rank %d was suspended for %.1f s", self._rank, pause_s)
            for peer in self._peers.values():
                peer.seen += pause_s

    def _receive_control_frames(self, peer: _PeerControlConnection) -> None:
        try:
            for frame in peer.read_frames():
                if frame.kind is ControlFrameKind.LEAVE:
                    self._selector.unregister(peer.stream)
                    self._peers.pop(peer.rank).stream.close()
                    self.left.add(peer.rank)
                    self._notify_status_change()
                    return
                if frame.kind is ControlFrameKind.ABORT:
                    source = "" if frame.culprit == peer.rank else f" (reported by rank {peer.rank})"
                    reason = f"rank {frame.culprit} failed: {frame.text}{source}"
                    aborted = PeerAborted(reason, rank=self._rank, peer=peer.rank, culprit=frame.culprit)
                    self._record_first_failure(aborted, frame)
                    return
        except (OSError, FrameError) as error:
            self._mark_peer_lost(peer, str(error))

    def _check_timeouts(self, now: float) -> None:
        for peer in list(self._peers.values()):
            if now >= peer.seen + self._timeout_s:
                self._mark_peer_lost(peer, f"no heartbeat for {now - peer.seen:.1f} s")

    def _send_to_all_peers(self, frame: ControlFrame) -> None:
        data = memoryview(frame.pack())
        for peer in list(self._peers.values()):
            try:
                peer.send(data)
            except OSError as error:
                self._receive_control_frames(peer)  # it may have sent a last frame before
                if peer.rank in self._peers:
                    self._mark_peer_lost(peer, str(error))

    def _mark_peer_lost(self, peer: _PeerControlConnection, reason: str) -> None:
        error = PeerLost(f"lost rank {peer.rank}: {reason}", rank=self._rank, peer=peer.rank)
        self._record_first_failure(error, ControlFrame(ControlFrameKind.ABORT, peer.rank, reason))

    def _record_first_failure(self, error: CommError, final_frame: ControlFrame) -> None:
        if self.failure is None and self._last is None:
            self.failure, self._last = error, final_frame
            self._notify_status_change()

    def _notify_status_change(self) -> None:
        self._changed.set()
        self._on_change()
