"""Values as bytes whose arrays are used where they lie, so that all processes of a host may share one file of them.

    MAGIC | number of parts | start and size of each, from MAGIC | the pickled value | its arrays

Arrays begin at multiples of 64 bytes of the file, as kernels want them (pickle's protocol 5, PEP 574).
"""

from __future__ import annotations

import hashlib
import mmap
import pickle
from typing import Any

import numpy as np
from pyspark import cloudpickle

from sparkdl.errors import InvalidValueError

__all__ = ["content", "from_bytes", "from_file", "to_bytes"]

MAGIC = b"sparkdl\x01"
ALIGNED = 64
LEAST = 4096  # bytes of an array that is worth a place of its own
LEAD = 7  # bytes that pickle writes before long bytes, as Spark pickles what it broadcasts


def to_bytes(value: Any, lead: int = LEAD) -> bytes:
    """The value, with the classes and functions of a notebook or of the main script.

    lead: bytes that will stand before these in a file.
    """
    parts = _parts(value)
    count = len(parts)
    at, places = len(MAGIC) + 8 + 16 * count, np.empty((count, 2), "<u8")
    pieces: list[bytes | memoryview] = [MAGIC, np.array(count, "<u8").tobytes(), b""]
    for i, part in enumerate(parts):
        gap = -(at + lead) % ALIGNED
        places[i] = at + gap, len(part)
        pieces += [bytes(gap), part]
        at += gap + len(part)
    pieces[2] = places.tobytes()
    return b"".join(pieces)


def from_file(path: str) -> Any:
    """The value in a file, wherever it begins there. Its arrays are the file's memory: written to, they are copies.

    Errors: ValueError where there is none.
    """
    with open(path, "rb") as f:
        memory = mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_COPY)
    start = memory.find(MAGIC, 0, ALIGNED)
    if start < 0:
        raise InvalidValueError(f"{path} holds no value of this package.")
    return from_bytes(memoryview(memory)[start:])


def from_bytes(data: Any) -> Any:
    """The value of what `to_bytes` gave."""
    memory = np.frombuffer(data, np.uint8)
    count = int(memory[len(MAGIC) : len(MAGIC) + 8].view("<u8")[0])
    begin = len(MAGIC) + 8
    places = memory[begin : begin + 16 * count].view("<u8").reshape(count, 2).astype(int).tolist()
    (start, size), *others = places
    text = memory[start : start + size].data
    return pickle.loads(text, buffers=[_usable(memory[at : at + size]) for at, size in others])


def content(value: Any) -> str:
    """A digest of the value: of two with the same one, either does."""
    digest = hashlib.sha256()
    for part in _parts(value):
        digest.update(part)
    return digest.hexdigest()


def _parts(value: Any) -> list[memoryview]:
    """The pickled value and its larger arrays."""
    arrays: list[memoryview] = []

    def outside(buffer: pickle.PickleBuffer) -> bool:
        raw = buffer.raw()
        if len(raw) >= LEAST:
            arrays.append(raw)
        return len(raw) < LEAST

    dumps: Any = cloudpickle.dumps  # has no annotations
    text = dumps(value, protocol=pickle.HIGHEST_PROTOCOL, buffer_callback=outside)
    return [memoryview(text), *arrays]


def _usable(part: Any) -> Any:
    """The memory itself, or a copy where kernels could not use it: from bytes, or where it begins at an odd place."""
    if part.flags.writeable and part.ctypes.data % ALIGNED == 0:
        return part.data
    whole = np.empty(len(part) + ALIGNED, np.uint8)
    start = -whole.ctypes.data % ALIGNED
    whole[start : start + len(part)] = part
    return whole[start : start + len(part)].data
