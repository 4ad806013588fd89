"""Messaging between two ranks over parallel TCP connections, receiving directly into the output array.

Between hosts, socket buffers are left to the kernel's autotuning: setting a size disables it and is often capped at 208
KiB. Within a host the send buffer is kept small, because a large one only evicts data from the CPU caches.
"""

from __future__ import annotations

import select
import sys
from collections import deque
from collections.abc import Sequence

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.transport.base import reduce_into
from sparkdl.comm.transport.channel import COMPLETED_SEND, Channel, ChannelClosed, Transfer, UnexpectedMessage
from sparkdl.comm.transport.errors import Op
from sparkdl.comm.transport.frames import HEADER_BYTES, Header
from sparkdl.comm.transport.stream import Stream

REDUCED_BYTES = 512 * 1024  # reduced at a time: small enough to be still in the cache that it was received into
HOST_SEND_BYTES = 512 * 1024
MIN_PART_BYTES = 64 * 1024  # for shorter parts another system call would cost more than it saves


class TcpChannel(Channel):
    """Exchanges messages with one peer, splitting large messages across parallel TCP connections (`streams`)."""

    def __init__(self, streams: Sequence[Stream]) -> None:
        for stream in streams:
            stream.limit_local_send_buffer(HOST_SEND_BYTES)
        self._writers = [_SocketFrameWriter(stream) for stream in streams]
        self._readers = [_SocketFrameReader(stream) for stream in streams]
        self._min_split_bytes = len(streams) * MIN_PART_BYTES if len(streams) > 1 else sys.maxsize

    def send(self, header: Header, buf: Array) -> Transfer:
        if buf.nbytes < self._min_split_bytes:
            return self._writers[0].send(header.pack(), buf)
        parts = zip(self._writers, _split_message(header, buf, len(self._writers)), strict=True)
        return _SplitTransfer([writer.send(*part) for writer, part in parts])

    def advance_sends(self) -> bool:
        return sum(writer.write_queued_frames() for writer in self._writers if writer.queue) > 0

    @property
    def has_pending_sends(self) -> bool:
        return any(writer.queue for writer in self._writers)

    def start_receive(self, header: Header, out: Array, op: Op | None) -> Transfer:
        if out.nbytes < self._min_split_bytes:
            return self._readers[0].start_receive(header.pack(), out, op)
        parts = zip(self._readers, _split_message(header, out, len(self._readers)), strict=True)
        return _SplitTransfer([reader.start_receive(*part, op) for reader, part in parts])

    @property
    def readable(self) -> bool:
        return self._writers[0].stream.readable

    def register_for_wakeup(self, poller: select.poll, reading: bool) -> bool:
        resting = all(reader.done for reader in self._readers)  # the next message begins on the first stream
        for index, (writer, reader) in enumerate(zip(self._writers, self._readers, strict=True)):
            awaited = reading and (index == 0 if resting else not reader.done)
            events = (select.POLLOUT if writer.queue else 0) | (select.POLLIN if awaited else 0)
            if events:
                poller.register(writer.stream, events)
        return True

    def close(self) -> None:
        for writer in self._writers:
            writer.stream.close()


def _split_message(header: Header, buf: Array, streams: int) -> list[tuple[bytes, Array]]:
    """Split a message into a packed header and a slice of `buf` per TCP connection, whose index is in the flags."""
    return [
        (header._replace(flags=i).pack(), buf[buf.size * i // streams : buf.size * (i + 1) // streams])
        for i in range(streams)
    ]


class _QueuedFrame:
    """A send in progress: the header and payload bytes that have not yet been written to the socket."""

    __slots__ = ("_writer", "done", "header", "payload")

    def __init__(self, writer: _SocketFrameWriter, header: bytes, payload: Array) -> None:
        self._writer, self.header, self.payload = writer, header, payload.view(np.uint8).data
        self.done = False

    def drop_written_bytes(self, count: int) -> None:
        self.header, self.payload = self.header[count:], self.payload[max(0, count - len(self.header)) :]
        self.done = not self.header and not self.payload

    def poll_progress(self) -> bool:
        return self._writer.write_queued_frames()


class _SocketFrameWriter:
    """Writes messages to one TCP connection without blocking, and queues what the socket does not accept."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.queue: deque[_QueuedFrame] = deque()

    def send(self, header: bytes, payload: Array) -> Transfer:
        """Write a message at once unless earlier ones are still queued, and queue any unwritten bytes."""
        if self.queue:
            self.write_queued_frames()
        try:
            count = 0 if self.queue else self.stream.write(header, payload)
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        if count == HEADER_BYTES + payload.nbytes:
            return COMPLETED_SEND
        frame = _QueuedFrame(self, header, payload)
        frame.drop_written_bytes(count)
        self.queue.append(frame)
        return frame

    def write_queued_frames(self) -> bool:
        frame = self.queue[0]
        try:
            count = self.stream.write(frame.header, frame.payload)
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        frame.drop_written_bytes(count)
        if frame.done:
            self.queue.popleft()
        return count > 0


class _SocketFrameReader:
    """Reads messages from one TCP connection into the output array, via a scratch buffer when reducing."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._header = bytearray(HEADER_BYTES)
        self._scratch: Array = np.empty(0, np.uint8)
        self.done = True

    def start_receive(self, expected: bytes, out: Array, op: Op | None) -> Transfer:
        self._expected, self._out, self._op = expected, out, op
        self._target = out if op is None else self._get_scratch_for(out)
        self._filled = -HEADER_BYTES  # bytes read into the target; negative until the header is complete
        self.done = False
        return self

    def poll_progress(self) -> bool:
        filled, target = self._filled, self._target
        try:
            if filled == -HEADER_BYTES:
                count = self._stream.read(self._header, target)
            elif filled < 0:
                count = self._stream.read(memoryview(self._header)[filled:], target)
            else:
                count = self._stream.read(target.view(np.uint8)[filled:])
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        self._filled += count
        if filled < 0 <= self._filled and self._header != self._expected:
            raise UnexpectedMessage.from_header_bytes(bytes(self._header))
        if self._filled == target.nbytes:
            if self._op is None:
                self.done = True
            else:
                self._reduce_received_chunk(self._op)
        return count > 0

    def _get_scratch_for(self, out: Array) -> Array:
        """Return a scratch array for the first chunk of a message that is reduced into `out`."""
        if not self._scratch.size:
            self._scratch = np.empty(REDUCED_BYTES, np.uint8)
        return self._scratch[: out.nbytes].view(out.dtype)

    def _reduce_received_chunk(self, op: Op) -> None:
        """Reduce the full scratch array into the output array, and prepare to read the next chunk, if any."""
        count = self._target.size
        reduce_into(self._out[:count], self._target, op)
        self.done = count == self._out.size
        if not self.done:
            self._out = self._out[count:]
            self._target, self._filled = self._target[: self._out.size], 0


class _SplitTransfer:
    """A send or receive in progress whose message is split across parallel TCP connections."""

    def __init__(self, parts: Sequence[Transfer]) -> None:
        self._parts = parts

    @property
    def done(self) -> bool:
        return all(part.done for part in self._parts)

    def poll_progress(self) -> bool:
        return sum(part.poll_progress() for part in self._parts if not part.done) > 0
