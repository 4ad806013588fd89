"""Byte and bit packing for compressed messages."""

from __future__ import annotations

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.typing import Array


def concat_bytes(*parts: Array) -> Array:
    """Concatenate the raw bytes of the arrays into one uint8 array."""
    return np.concatenate([np.ascontiguousarray(part).reshape(-1).view(np.uint8) for part in parts])


def split_leading_values(message: Array, count: int, dtype: DTypeLike) -> tuple[Array, Array]:
    """Split a message into a view of its first `count` values of `dtype` and the remaining bytes."""
    nbytes = count * np.dtype(dtype).itemsize
    return message[:nbytes].view(dtype), message[nbytes:]


def count_packed_bytes(count: int, bits: int) -> int:
    """Return the number of bytes needed to store `count` integers of `bits` bits each (1, 2, 4 or 8)."""
    return -(-count * bits // 8)


def pack_codes(codes: Array, bits: int) -> Array:
    """Bit-pack small unsigned integers (`codes`) into a uint8 array, using 1, 2, 4 or 8 bits for each.

    With m output bytes, byte i holds integers i, i + m, i + 2m and so on, so packing only shifts contiguous slices.
    """
    m = count_packed_bytes(codes.size, bits)
    out = codes[:m].copy()
    for k in range(1, 8 // bits):
        part = codes[k * m : (k + 1) * m]
        out[: part.size] |= part << np.uint8(k * bits)
    return out


def unpack_codes(packed: Array, bits: int, count: int) -> Array:
    """Expand `count` bit-packed integers of `bits` bits each into a uint8 array. The inverse of `pack_codes`."""
    m, mask = packed.size, np.uint8((1 << bits) - 1)
    codes = np.empty(m * (8 // bits), np.uint8)
    for k in range(8 // bits):
        np.bitwise_and(packed >> np.uint8(k * bits), mask, out=codes[k * m : (k + 1) * m])
    return codes[:count]


def reshape_to_blocks(v: Array, block: int, fill: float = 0) -> Array:
    """Reshape a vector to rows of `block` elements, padding with `fill`. A shorter vector becomes one row."""
    block = min(block, v.size)
    missing = -v.size % block
    if missing:
        v = np.concatenate([v, np.full(missing, fill, v.dtype)])
    return v.reshape(-1, block)
