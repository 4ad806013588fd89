"""Messaging between two ranks over parallel TCP connections, receiving directly into the output array.

Between hosts, socket buffers are left to the kernel's autotuning: setting a size disables it and is often capped at 208
KiB. Within a host the send buffer is kept small, because a large one only evicts data from the CPU caches.
"""

from __future__ import annotations

import select
from collections import deque
from collections.abc import Sequence

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.transport.base import Op, reduce_into
from sparkdl.comm.transport.channel import Channel, ChannelClosed, Transfer, UnexpectedMessage
from sparkdl.comm.transport.frames import HEADER_BYTES, Header
from sparkdl.comm.transport.stream import Stream

__all__ = ["REDUCED_BYTES", "TcpChannel"]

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

    def send(self, header: Header, buf: Array) -> Transfer:
        data = buf.view(np.uint8).data
        parts = _split_message(buf.size, buf.itemsize, len(self._writers))
        task = _OutgoingMessage(self, len(parts))
        for index, (start, stop) in enumerate(parts):
            part = data[start * buf.itemsize : stop * buf.itemsize]
            self._writers[index].queue.append(_UnsentFrame(_with_stream_index(header, index).pack(), part, task))
        task.poll_progress()
        return task

    def advance_sends(self) -> bool:
        return sum(writer.write_queued_frames() for writer in self._writers if writer.queue) > 0

    @property
    def has_pending_sends(self) -> bool:
        return any(writer.queue for writer in self._writers)

    def start_receive(self, header: Header, out: Array, op: Op | None) -> Transfer:
        parts = _split_message(out.size, out.itemsize, len(self._readers))
        for index, (start, stop) in enumerate(parts):
            self._readers[index].start_receive(_with_stream_index(header, index), out[start:stop], op)
        readers = self._readers[: len(parts)]
        return readers[0] if len(readers) == 1 else _IncomingMessage(readers)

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


def _with_stream_index(header: Header, stream: int) -> Header:
    """Return a message header whose flags say which of the parallel TCP connections carries the message."""
    return header._replace(flags=stream) if stream else header


def _split_message(count: int, itemsize: int, streams: int) -> list[tuple[int, int]]:
    """Split a message into one [start, stop) element range per TCP connection. Short messages are not split."""
    if streams == 1 or count * itemsize < streams * MIN_PART_BYTES:
        return [(0, count)]
    return [(count * i // streams, count * (i + 1) // streams) for i in range(streams)]


class _OutgoingMessage:
    """A send in progress over parallel TCP connections. `parts` counts the pieces not yet written to a socket."""

    def __init__(self, channel: TcpChannel, parts: int) -> None:
        self._channel = channel
        self.parts = parts

    @property
    def done(self) -> bool:
        return not self.parts

    def poll_progress(self) -> bool:
        return self._channel.advance_sends()


class _UnsentFrame:
    """The header and payload bytes of a message that have not yet been written to the socket."""

    __slots__ = ("header", "payload", "task")

    def __init__(self, header: bytes, payload: memoryview, task: _OutgoingMessage) -> None:
        self.header, self.payload, self.task = memoryview(header), payload, task


class _SocketFrameWriter:
    """Queues outgoing messages and writes them to one TCP connection without blocking."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.queue: deque[_UnsentFrame] = deque()

    def write_queued_frames(self) -> bool:
        frame = self.queue[0]
        try:
            count = self.stream.write(frame.header, frame.payload) if frame.header else self.stream.write(frame.payload)
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        in_header = min(count, len(frame.header))
        frame.header, frame.payload = frame.header[in_header:], frame.payload[count - in_header :]
        if not frame.header and not frame.payload:
            self.queue.popleft()
            frame.task.parts -= 1
        return count > 0


class _SocketFrameReader:
    """Reads messages from one TCP connection into the output array, via a scratch buffer when reducing."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._header = memoryview(bytearray(HEADER_BYTES))
        self._scratch: Array = np.empty(0, np.uint8)
        self.done = True

    def start_receive(self, expected: Header, out: Array, op: Op | None) -> None:
        self._expected, self._packed = expected, expected.pack()
        self._out, self._op = out, op
        self._missing = HEADER_BYTES  # of the header
        self._at = 0  # bytes of the message that are in place
        self._fill = 0  # bytes in the scratch buffer
        self.done = False
        if op is None:
            self._view = out.view(np.uint8).data
        else:
            if not self._scratch.size:
                self._scratch = np.empty(REDUCED_BYTES, np.uint8)
            self._piece = self._scratch[: min(REDUCED_BYTES, out.nbytes)]
            self._view = self._piece.data

    def poll_progress(self) -> bool:
        view = self._view[self._fill :]
        try:
            if not self._missing:
                count = self._stream.read(view)
            elif view:
                count = self._stream.read(self._header[-self._missing :], view)
            else:
                count = self._stream.read(self._header[-self._missing :])
        except OSError as error:
            raise ChannelClosed(str(error)) from error
        if not count:
            return False
        if self._missing:
            count = self._consume_header(count)
        self._fill += count
        if not self._missing and self._fill == len(self._view):
            self._consume_payload_chunk()
        return True

    def _consume_header(self, count: int) -> int:
        """Account for `count` newly read bytes, and validate the message header once it is complete.

        Return how many of those bytes belong to the payload.
        """
        taken = min(count, self._missing)
        self._missing -= taken
        if not self._missing and self._header != self._packed:
            raise UnexpectedMessage.from_header_bytes(bytes(self._header))
        return count - taken

    def _consume_payload_chunk(self) -> None:
        self._at += self._fill
        if self._op is not None:
            start, stop = (at // self._out.itemsize for at in (self._at - self._fill, self._at))
            reduce_into(self._out[start:stop], self._piece.view(self._out.dtype), self._op)
            self._piece = self._piece[: self._out.nbytes - self._at]
            self._view = self._piece.data
        self._fill = 0
        self.done = self._at == self._out.nbytes


class _IncomingMessage:
    """A receive in progress whose message is split across parallel TCP connections."""

    def __init__(self, readers: Sequence[_SocketFrameReader]) -> None:
        self._readers = readers

    @property
    def done(self) -> bool:
        return all(reader.done for reader in self._readers)

    def poll_progress(self) -> bool:
        return sum(reader.poll_progress() for reader in self._readers if not reader.done) > 0
