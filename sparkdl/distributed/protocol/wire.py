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
from collections.abc import Mapping
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.transport.stream import Stream
from sparkdl.distributed.protocol.messages import Message, MessageSchema, violation
from sparkdl.errors import InvalidValueError
from sparkdl.storage.mapped import mapped_zeros

__all__ = ["MAX_TEXT_BYTES", "Wire", "WireError"]

MAX_TEXT_BYTES = 1 << 26
MAX_AXES, MAX_ENTRIES = 32, 1 << 48  # of an array; empty ones have to stay within them too
_MAGIC = b"SDLc"
_HEAD = struct.Struct("<4sIQ")
_DTYPES = {"float64", "float32", "float16", "int64", "int32", "uint8"}


class WireError(OSError):
    """Bytes that are no message of this protocol, are longer than agreed, or do not fit the message's schema."""


class Wire:
    """Sends and receives messages over a connected stream. One thread may send while another receives.

    peer: who is at the other end, for errors. schema: of the messages that arrive. max_bytes: the limit of a message's
    arrays. timeout_s of the methods is how long nothing may move: a long message over a slow line may take longer.
    """

    def __init__(self, stream: Stream, peer: str, schema: Mapping[str, MessageSchema], max_bytes: int) -> None:
        self._stream, self._peer, self._schema, self._max_bytes = stream, peer, schema, max_bytes
        self._lock = threading.Lock()  # TLS does not allow a read during a write

    def send(self, message: Message, timeout_s: float) -> None:
        """Send all of it. Errors: OSError, TimeoutError among them, after which the wire cannot be used."""
        arrays = {name: np.asarray(a, order="C") for name, a in message.arrays.items()}
        kinds = [[name, str(a.dtype), list(a.shape)] for name, a in arrays.items()]
        text = json.dumps([message.kind, message.data, kinds]).encode()
        head = _HEAD.pack(_MAGIC, len(text), sum(a.nbytes for a in arrays.values()))
        for part in (memoryview(head + text), *(_bytes_of(a) for a in arrays.values())):
            while part:
                with self._lock:
                    count = self._stream.write(part)
                part = part[count:]
                if not count:
                    self._stream.wait(selectors.EVENT_WRITE, timeout_s)

    def receive(self, timeout_s: float) -> Message:
        """The next message. Errors: OSError, TimeoutError and WireError among them."""
        magic, text_bytes, array_bytes = _HEAD.unpack(self._exactly(_HEAD.size, timeout_s))
        if magic != _MAGIC or text_bytes > MAX_TEXT_BYTES or array_bytes > self._max_bytes:
            raise WireError(
                f"a message of {self._peer} begins with {magic!r} and announces {text_bytes:,} + {array_bytes:,} "
                f"bytes; at most {MAX_TEXT_BYTES:,} + {self._max_bytes:,} are accepted"
            )
        text = self._exactly(text_bytes, timeout_s)
        try:
            kind, data, kinds = _parsed(text)
        except (ValueError, TypeError, RecursionError) as e:
            raise WireError(f"a message of {self._peer} cannot be read: {e}") from e
        if sum(nbytes for *_, nbytes in kinds) != array_bytes:
            raise WireError(f"a message of {self._peer} announces {array_bytes:,} bytes of arrays and describes others")
        arrays = {name: mapped_zeros(shape, dtype) for name, dtype, shape, _ in kinds}
        for array in arrays.values():
            self._fill(_bytes_of(array), timeout_s)
        message = Message(kind, data, arrays)
        if wrong := violation(message, self._schema):
            raise WireError(f"a message of {self._peer} is malformed: {wrong}")
        return message

    def pending(self) -> bool:
        """Whether something has arrived."""
        return self._stream.readable

    def shut(self) -> None:
        """End the connection: a thread that waits in `receive` gets an error."""
        self._stream.shut()

    def close(self) -> None:
        """End the connection and release it; no thread may be in `receive` any more."""
        self._stream.shut()
        self._stream.close()

    def _exactly(self, count: int, timeout_s: float) -> bytearray:
        data = bytearray(count)
        self._fill(memoryview(data), timeout_s)
        return data

    def _fill(self, view: memoryview, timeout_s: float) -> None:
        while view:
            with self._lock:
                count = self._stream.read(view)
            view = view[count:]
            if not count:
                self._stream.wait(selectors.EVENT_READ, timeout_s)


def _parsed(text: bytearray) -> tuple[str, dict[str, Any], list[tuple[str, str, list[int], int]]]:
    """Kind, data, and name, dtype, shape and bytes of each array; nothing of their size is allocated yet."""
    kind, data, kinds = json.loads(text)
    if not isinstance(kind, str) or not isinstance(data, dict) or len({name for name, *_ in kinds}) < len(kinds):
        raise InvalidValueError("kind, values and arrays by name are expected")
    return kind, data, [(str(name), dtype, shape, _nbytes(dtype, shape)) for name, dtype, shape in kinds]


def _nbytes(dtype: str, shape: list[int]) -> int:
    whole = len(shape) <= MAX_AXES and all(isinstance(n, int) and n >= 0 for n in shape)
    if dtype not in _DTYPES or not whole or math.prod(n or 1 for n in shape) > MAX_ENTRIES:
        raise InvalidValueError(f"no array is of type {dtype!r} and shape {shape}")
    return math.prod(shape) * np.dtype(dtype).itemsize


def _bytes_of(array: Array) -> memoryview:
    return array.reshape(-1).view(np.uint8).data if array.size else memoryview(b"")
