"""The shared-memory channel of two ranks on one host: a ring buffer for each direction.

Only the writer of a ring stores `head` (bytes written so far), only its reader `tail` (bytes read so far). Data is
written before the counter that announces it, which is enough on processors that keep stores in order (x86); on others
the ranks use TCP. A rank that has waited for a while sets a shared flag and sleeps on a pipe. The peer writes to that
pipe when it sees the flag.
"""

from __future__ import annotations

import mmap
import os
import select
import threading
from collections import deque
from contextlib import suppress

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.transport.base import reduce_into
from sparkdl.comm.transport.channel import Channel, ChannelClosed, Transfer, UnexpectedMessage
from sparkdl.comm.transport.errors import Op
from sparkdl.comm.transport.frames import HEADER_BYTES, Header
from sparkdl.comm.transport.wake_event import signal_wake_event

CONTROL_BYTES = 4096  # the page before the two rings
TURN_BYTES = 512 * 1024  # written or read before the other direction gets its turn
_LINE = 64  # bytes of a cache line: each counter has its own; headers and payloads begin with one
_STEP = _LINE // 8
_HEAD, _TAIL, _ASLEEP, _CLOSED = range(0, 8 * _STEP, 2 * _STEP)  # words of side 0; those of side 1 are a line further


class SharedMemoryChannel(Channel):
    """A two-way connection to one peer through ring buffers in shared memory.

    One process passes `side=0` and the other `side=1`. `wake_end` is the descriptor of a pipe that wakes the peer. The
    channel takes ownership of that descriptor and of the memory mapping.
    """

    def __init__(self, memory: mmap.mmap, side: int, wake_end: int) -> None:
        capacity = (len(memory) - CONTROL_BYTES) // 2
        rings = [memoryview(memory)[CONTROL_BYTES + i * capacity :][:capacity] for i in (0, 1)]
        self._memory, self._closed = memory, False
        self._page = _RingBufferSyncState(memoryview(memory)[:CONTROL_BYTES].cast("Q"), side, wake_end)
        self._writer = _RingBufferWriter(self._page, side, rings[side])
        self._reader = _RingBufferReader(self._page, 1 - side, rings[1 - side])

    def send(self, header: Header, buf: Array) -> Transfer:
        task = _OutgoingMessage(self._writer, header, buf)
        self._writer.queue.append(task)
        self._writer.write_next_chunk()
        return task

    def advance_sends(self) -> bool:
        return bool(self._writer.queue) and self._writer.write_next_chunk()

    @property
    def has_pending_sends(self) -> bool:
        return bool(self._writer.queue)

    def start_receive(self, header: Header, out: Array, op: Op | None) -> Transfer:
        self._reader.start_receive(header, out, op)
        return self._reader

    def peek_unexpected_message(self) -> UnexpectedMessage | None:
        """Check for a message that arrived while no receive was active. Return an error describing it, or None."""
        return self._reader.peek_unexpected_message()

    def wake_peer(self) -> None:
        """Wake the peer process if it is sleeping while it waits for this rank."""
        self._page.wake_peer()

    @property
    def readable(self) -> bool:
        return self._reader.can_read

    def register_for_wakeup(self, poller: select.poll, reading: bool) -> bool:
        self._page.request_wakeup()
        return not ((reading and self._reader.can_read) or (self.has_pending_sends and self._writer.can_write))

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._page.mark_closed()
            self._writer.release()
            self._reader.release()
            with suppress(BufferError):  # a view in a traceback keeps the mapping alive until it is freed
                self._memory.close()


class _RingBufferSyncState:
    """The shared-memory page through which two processes coordinate their ring buffers.

    It holds the read and write positions, and flags that say whether each process is asleep or has disconnected.
    """

    def __init__(self, words: memoryview, side: int, wake_end: int) -> None:
        self._page, self._wake_end = words, wake_end
        self._mine, self._peers = side * _STEP, (1 - side) * _STEP
        self._fence = threading.Lock()  # taking it is an atomic exchange: no load moves ahead of an earlier store

    def read_counter(self, index: int) -> int:
        return self._page[index]

    @property
    def peer_disconnected(self) -> bool:
        return bool(self._page[_CLOSED + self._peers])

    def write_counter_and_wake_peer(self, index: int, value: int) -> None:
        """Write a ring buffer position or a flag to shared memory, and wake the peer if it is asleep."""
        self._page[index] = value
        with self._fence:
            asleep = self._page[_ASLEEP + self._peers]
        if asleep:
            self._page[_ASLEEP + self._peers] = 0
            self.wake_peer()

    def wake_peer(self) -> None:
        signal_wake_event(self._wake_end)

    def request_wakeup(self) -> None:
        """Set the flag that asks the peer to wake this process.

        To avoid missing a wake-up, the caller must check the ring buffers again before it sleeps.
        """
        self._page[_ASLEEP + self._mine] = 1
        with self._fence:
            pass

    def mark_closed(self) -> None:
        """Tell the peer that nothing more will be sent."""
        self.write_counter_and_wake_peer(_CLOSED + self._mine, 1)
        self._page.release()
        os.close(self._wake_end)


class _OutgoingMessage:
    """A message that has not been fully written to the ring buffer yet."""

    __slots__ = ("_writer", "at", "data", "done", "header")

    def __init__(self, writer: _RingBufferWriter, header: Header, buf: Array) -> None:
        self._writer = writer
        self.header = header.pack()
        self.data = buf.view(np.uint8).data
        self.at = -1  # bytes in the ring; -1: not even the header
        self.done = False

    def poll_progress(self) -> bool:
        return self._writer.write_next_chunk()


class _RingBufferWriter:
    """The sending end of a shared-memory ring buffer."""

    def __init__(self, words: _RingBufferSyncState, direction: int, ring: memoryview) -> None:
        self.queue: deque[_OutgoingMessage] = deque()
        self._page, self._ring, self._capacity = words, ring, len(ring)
        self._head_at, self._tail_at = (at + direction * _STEP for at in (_HEAD, _TAIL))
        self._head = 0

    @property
    def can_write(self) -> bool:
        return self._page.peer_disconnected or self._head - self._page.read_counter(self._tail_at) < self._capacity

    def write_next_chunk(self) -> bool:
        """Write the next chunk of the oldest queued message, if the ring buffer has room."""
        free = self._capacity - self._head + self._page.read_counter(self._tail_at)
        if not free:
            if self._page.peer_disconnected:
                raise ChannelClosed("connection closed by the peer")
            return False
        message, ring = self.queue[0], self._ring
        start = self._head % self._capacity
        if message.at < 0:
            ring[start : start + HEADER_BYTES] = message.header
            message.at = 0
            self._head += _LINE
            free -= _LINE
            start = (start + _LINE) % self._capacity
        at = message.at
        count = min(free, self._capacity - start, len(message.data) - at, TURN_BYTES)
        if count:
            ring[start : start + count] = message.data[at : at + count]
            message.at += count
            self._head += -(-count // _LINE) * _LINE
        if message.at == len(message.data):
            message.done = True
            self.queue.popleft()
        self._page.write_counter_and_wake_peer(self._head_at, self._head)
        return True

    def release(self) -> None:
        self._ring.release()


class _RingBufferReader:
    """The receiving end of a shared-memory ring buffer, which copies or reduces data into the output array."""

    def __init__(self, words: _RingBufferSyncState, direction: int, ring: memoryview) -> None:
        self._page, self._ring, self._capacity = words, ring, len(ring)
        self._head_at, self._tail_at = (at + direction * _STEP for at in (_HEAD, _TAIL))
        self._tail = 0
        self.done = True

    @property
    def can_read(self) -> bool:
        return self._page.peer_disconnected or self._page.read_counter(self._head_at) != self._tail

    def start_receive(self, expected: Header, out: Array, op: Op | None) -> None:
        self._expected = expected.pack()
        self._out, self._op = out, op
        self._bytes = out.view(np.uint8).data
        self._at = -1  # bytes of the message that are in place; -1: the header is to come
        self.done = False

    def poll_progress(self) -> bool:
        left = self._page.peer_disconnected  # read first: what was written before it must still be found
        available = self._page.read_counter(self._head_at) - self._tail
        if not available:
            if left:
                raise ChannelClosed("connection closed by the peer")
            return False
        start = self._tail % self._capacity
        if self._at < 0:
            self._consume_header()
            self._tail += _LINE
            available -= _LINE
            start = (start + _LINE) % self._capacity
        count = min(available, self._capacity - start, len(self._bytes) - self._at, TURN_BYTES)
        if count:
            self._consume_payload_chunk(self._ring[start : start + count])
            self._tail += -(-count // _LINE) * _LINE
        self.done = self._at == len(self._bytes)
        self._page.write_counter_and_wake_peer(self._tail_at, self._tail)
        return True

    def peek_unexpected_message(self) -> UnexpectedMessage | None:
        if not self.done or self._page.read_counter(self._head_at) == self._tail:
            return None
        return UnexpectedMessage.from_header_bytes(self._next_header())

    def _next_header(self) -> bytes:
        start = self._tail % self._capacity
        return bytes(self._ring[start : start + HEADER_BYTES])

    def _consume_header(self) -> None:
        header = self._next_header()
        if header != self._expected:
            raise UnexpectedMessage.from_header_bytes(header)
        self._at = 0

    def _consume_payload_chunk(self, piece: memoryview) -> None:
        start, self._at = self._at, self._at + len(piece)
        if self._op is None:
            self._bytes[start : self._at] = piece
        else:
            out = self._out[start // self._out.itemsize : self._at // self._out.itemsize]
            reduce_into(out, np.frombuffer(piece, out.dtype), self._op)

    def release(self) -> None:
        self._ring.release()
