"""Messages over a connection between a worker and the driver.

Each is sent as a magic number, the length of its JSON text and that of its arrays' bytes; then both. Lengths are
checked against their limits before memory is allocated, and nothing that arrives is unpickled.
"""

from __future__ import annotations

import json
import math
import selectors
import struct
import threading
from collections.abc import Generator, Mapping
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.transport.stream import Stream
from sparkdl.distributed.protocol.messages import Message, MessageSchema, find_schema_violation
from sparkdl.errors import InvalidValueError, SparkdlError
from sparkdl.storage.mapped import allocate_spillable_zeros

MAX_TEXT_BYTES = 1 << 26
MAX_AXES, MAX_ENTRIES = 32, 1 << 48  # limits per array, which also apply to empty arrays
_MAGIC = b"SDLc"
_HEAD = struct.Struct("<4sIQ")
_DTYPES = {"float64", "float32", "float16", "int64", "int32", "uint8"}


class WireError(SparkdlError, OSError):
    """A received message is malformed, too large or violates its schema."""


class MessageConnection:
    """Send and receive messages over a stream. One thread may send while another receives.

    Timeouts limit the time without progress, so a large message on a slow link may take longer.

    Args:
        stream: Connected stream.
        peer: Name of the other end, for error messages.
        schema: Schemas of incoming messages, by kind.
        max_bytes: Maximum size of the arrays in an incoming message.
    """

    def __init__(self, stream: Stream, peer: str, schema: Mapping[str, MessageSchema], max_bytes: int) -> None:
        self._stream, self._peer, self._schema, self._max_bytes = stream, peer, schema, max_bytes
        self._lock = threading.Lock()  # TLS does not allow a read during a write
        self._parser = self._parse_message()
        self._unfilled = next(self._parser)

    def send(self, message: Message, timeout_s: float) -> None:
        """Send a complete message. After an OSError (including TimeoutError), the connection is unusable."""
        arrays = {name: np.asarray(a, order="C") for name, a in message.arrays.items()}
        specs = [[name, str(a.dtype), list(a.shape)] for name, a in arrays.items()]
        text = json.dumps([message.kind, message.data, specs]).encode()
        head = _HEAD.pack(_MAGIC, len(text), sum(a.nbytes for a in arrays.values()))
        for part in (memoryview(head + text), *(_as_bytes(a) for a in arrays.values())):
            while part:
                with self._lock:
                    count = self._stream.write(part)
                part = part[count:]
                if not count:
                    self._stream.wait(selectors.EVENT_WRITE, timeout_s)

    def receive(self, timeout_s: float) -> Message:
        """Return the next message, or raise an OSError such as TimeoutError or WireError."""
        while True:
            count, message = self.read_some()
            if message is not None:
                return message
            if not count:
                self._stream.wait(selectors.EVENT_READ, timeout_s)

    def read_some(self) -> tuple[int, Message | None]:
        """Read from the socket without blocking. Return the byte count, and the message if it is complete."""
        with self._lock:
            count = self._stream.read(self._unfilled)
        self._unfilled = self._unfilled[count:]
        try:
            while not self._unfilled:
                self._unfilled = next(self._parser)
        except StopIteration as end:
            self._parser = self._parse_message()
            self._unfilled = next(self._parser)
            return count, end.value
        return count, None

    def fileno(self) -> int:
        return self._stream.fileno()

    def has_pending_data(self) -> bool:
        """Return whether data is waiting to be received."""
        return self._stream.readable

    def shutdown(self) -> None:
        """Shut down the connection, which makes a blocked `receive` raise."""
        self._stream.shutdown()

    def close(self) -> None:
        """Shut down and release the connection. No thread may still be in `receive`."""
        self._stream.shutdown()
        self._stream.close()

    def _parse_message(self) -> Generator[memoryview, None, Message]:
        """Yield the buffers that the bytes of one message must fill, in order, and return the message."""
        head = bytearray(_HEAD.size)
        yield memoryview(head)
        magic, text_bytes, array_bytes = _HEAD.unpack(head)
        if magic != _MAGIC or text_bytes > MAX_TEXT_BYTES or array_bytes > self._max_bytes:
            raise WireError(
                f"a message from {self._peer} begins with {magic!r} and announces {text_bytes:,} + {array_bytes:,} "
                f"bytes (header + arrays). Messages must begin with {_MAGIC!r}, and "
                f"at most {MAX_TEXT_BYTES:,} + {self._max_bytes:,} are accepted"
            )
        text = bytearray(text_bytes)
        yield memoryview(text)
        try:
            kind, data, specs = _parse_header(text)
        except (ValueError, TypeError, RecursionError) as e:
            raise WireError(f"a message from {self._peer} cannot be read: {e}") from e
        if sum(nbytes for *_, nbytes in specs) != array_bytes:
            raise WireError(
                f"a message from {self._peer} announces {array_bytes:,} bytes, which does not match its array shapes"
            )
        arrays = {name: allocate_spillable_zeros(shape, dtype) for name, dtype, shape, _ in specs}
        for array in arrays.values():
            yield _as_bytes(array)
        message = Message(kind, data, arrays)
        if problem := find_schema_violation(message, self._schema):
            raise WireError(f"a message from {self._peer} is malformed: {problem}")
        return message


def _parse_header(text: bytearray) -> tuple[str, dict[str, Any], list[tuple[str, str, list[int], int]]]:
    """Parse a JSON header into kind, data and (name, dtype, shape, bytes) per array, without allocating arrays."""
    kind, data, specs = json.loads(text)
    if not isinstance(kind, str) or not isinstance(data, dict) or len({name for name, *_ in specs}) < len(specs):
        raise InvalidValueError(
            "a message's JSON header must hold a message kind, a mapping of values and uniquely named arrays"
        )
    return kind, data, [(str(name), dtype, shape, _compute_array_bytes(dtype, shape)) for name, dtype, shape in specs]


def _compute_array_bytes(dtype: str, shape: list[int]) -> int:
    valid_shape = len(shape) <= MAX_AXES and all(isinstance(n, int) and n >= 0 for n in shape)
    if dtype not in _DTYPES or not valid_shape or math.prod(n or 1 for n in shape) > MAX_ENTRIES:
        raise InvalidValueError(
            f"unsupported array dtype {dtype!r} or shape {shape}. Arrays in messages must have a numeric dtype, "
            f"at most {MAX_AXES} axes and at most {MAX_ENTRIES:,} elements"
        )
    return math.prod(shape) * np.dtype(dtype).itemsize


def _as_bytes(array: Array) -> memoryview:
    return array.reshape(-1).view(np.uint8).data if array.size else memoryview(b"")
