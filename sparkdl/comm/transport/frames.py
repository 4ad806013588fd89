"""Wire formats of message headers and of control messages (heartbeat, disconnect and abort) between ranks."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError, SparkdlError

FRAME_VERSION = 1
DTYPES = tuple(np.dtype(name) for name in ("f8", "f4", "f2", "i8", "i4", "i2", "i1", "u8", "u4", "u2", "u1", "?"))
_CODES = {dtype: code for code, dtype in enumerate(DTYPES)}
_MAGIC = b"SDLm"
_HEADER = struct.Struct("<4sBBHqqq")  # magic, version, dtype code, flags (the stream), sequence, tag, size
HEADER_BYTES = _HEADER.size

MAX_CONTROL_BYTES = 4096
_CONTROL = struct.Struct("<BH")  # kind, length of the payload


class FrameError(SparkdlError):
    """The received bytes are not a valid frame of this protocol version."""


class Header(NamedTuple):
    """A message header: sequence number (per sender and receiver), tag, dtype code and element count."""

    sequence: int
    tag: int
    code: int
    size: int
    flags: int = 0

    @classmethod
    def from_array(cls, sequence: int, tag: int, buf: Array) -> Header:
        # Runs for every message, so it skips the named tuple's constructor, which is a Python function.
        return tuple.__new__(cls, (sequence, tag, _CODES[buf.dtype], buf.size, 0))

    def pack(self) -> bytes:
        return _HEADER.pack(_MAGIC, FRAME_VERSION, self.code, self.flags, self.sequence, self.tag, self.size)

    @classmethod
    def unpack(cls, data: bytes | bytearray) -> Header:
        magic, version, code, flags, sequence, tag, size = _HEADER.unpack(data)
        if magic != _MAGIC or version != FRAME_VERSION or code >= len(DTYPES) or size < 0:
            raise FrameError(
                f"an invalid message header (expected protocol version {FRAME_VERSION}): {bytes(data).hex()}"
            )
        return cls(sequence, tag, code, size, flags)

    def __str__(self) -> str:
        return f"message {self.sequence} (tag {self.tag}, {DTYPES[self.code]} x {self.size})"


def check_buffer(rank: int, size: int, peer: int, buf: Array, *, write: bool) -> None:
    """Validate the peer rank and the array of a send or receive, raising ValueError if either is unsuitable.

    Pass `write=True` for a receive, which also requires a writable array.
    """
    if not 0 <= peer < size or peer == rank:
        raise InvalidValueError(f"peer must be another rank in 0..{size - 1}; rank {rank} named {peer} as its peer")
    if buf.dtype not in _CODES or buf.ndim != 1 or not buf.flags.c_contiguous:
        names = ", ".join(map(str, DTYPES))
        raise InvalidValueError(
            f"a message must be a contiguous one-dimensional array of {names}; got {buf.dtype} of shape {buf.shape}, "
            f"strides {buf.strides}. Use np.ascontiguousarray(x).ravel()."
        )
    if write and not buf.flags.writeable:
        raise InvalidValueError("cannot receive into a read-only array; receive into a copy of it")


def describe_operation(verb: str, peer: int, tag: int, buf: Array) -> str:
    """Describe a send or receive for an error message.

    `verb` names the operation, such as "isend", "recv", or "share" for a shared-memory allreduce.
    """
    direction = {"isend": "to", "share": "with"}.get(verb, "from")
    return f"{verb} {direction} rank {peer} (tag {tag}, {buf.dtype} x {buf.size})"


class ControlFrameKind(IntEnum):
    """The types of control message between ranks: heartbeat, normal disconnect, and abort after a failure."""

    HEARTBEAT = 1
    LEAVE = 2
    ABORT = 3


class ControlFrame(NamedTuple):
    """A heartbeat, disconnect or abort message between ranks.

    In an abort message, `culprit` is the rank that failed first and `text` is the reason.
    """

    kind: ControlFrameKind
    culprit: int = -1
    text: str = ""

    def pack(self) -> bytes:
        if self.kind is not ControlFrameKind.ABORT:
            return _CONTROL.pack(self.kind, 0)
        text = self.text.encode()[: MAX_CONTROL_BYTES - 4]
        return _CONTROL.pack(self.kind, 4 + len(text)) + struct.pack("<i", self.culprit) + text


class ControlFrameParser:
    """Parses a byte stream into heartbeat, disconnect and abort messages, buffering an incomplete last message."""

    def __init__(self) -> None:
        self._data = bytearray()

    def parse_received_bytes(self, data: bytes) -> list[ControlFrame]:
        """Buffer received bytes and return the complete control messages. Raise FrameError for an invalid one."""
        self._data += data
        frames = []
        while len(self._data) >= _CONTROL.size:
            kind, length = _CONTROL.unpack_from(self._data)
            if kind not in ControlFrameKind.__members__.values() or length > MAX_CONTROL_BYTES or 0 < length < 4:
                raise FrameError(
                    f"invalid control frame: kind {kind}, {length} bytes. "
                    f"Expected a known kind and a payload of 0 or 4 to {MAX_CONTROL_BYTES} bytes"
                )
            end = _CONTROL.size + length
            if len(self._data) < end:
                break
            frames.append(self._parse_frame(ControlFrameKind(kind), bytes(self._data[_CONTROL.size : end])))
            del self._data[:end]
        return frames

    @staticmethod
    def _parse_frame(kind: ControlFrameKind, payload: bytes) -> ControlFrame:
        if not payload:
            return ControlFrame(kind)
        (culprit,) = struct.unpack_from("<i", payload)
        return ControlFrame(kind, culprit, payload[4:].decode(errors="replace"))
