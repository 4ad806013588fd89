"""Compressors that reduce numeric precision: float16, bfloat16 and 8-bit integers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from sparkdl._base.fields import COUNT
from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress.base import Compressor, OptionalFeedbackCompressor, Route
from sparkdl.comm.compress.memory import CompressorState, NoErrorFeedback
from sparkdl.comm.compress.packing import concat_bytes, reshape_to_blocks, split_leading_values
from sparkdl.compiled.precision import round_to_bfloat16

LEVELS = 255
BFLOAT16_MAX = float(np.array(0x7F7F0000, np.uint32).view(np.float32))


@dataclass(frozen=True)
class Uncompressed(Compressor):
    """Send gradients at full precision, without compression."""

    error_feedback_policy = NoErrorFeedback()

    route: ClassVar[Route] = "dense"

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return size * itemsize

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        return concat_bytes(v)

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        out += split_leading_values(message, out.size, out.dtype)[0] * out.dtype.type(scale)


@dataclass(frozen=True)
class Float16(OptionalFeedbackCompressor):
    """Compress gradients to IEEE half precision. Sums are computed in the original dtype.

    The vector is scaled by a power of two so that its largest element is just below 2^15. Nothing overflows, and only
    elements below 2^-39 of the largest underflow.

    Args:
        feedback: Use error feedback, which adds the compression error to the next gradient.
    """

    route: ClassVar[Route] = "two_phase"
    feedback: bool = field(default=False, kw_only=True)

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return 4 + 2 * size if size else 0

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        exponent = math.frexp(float(np.abs(v).max()))[1] - 15
        return concat_bytes(np.array([exponent], np.int32), _scale_by_power_of_two(v, -exponent).astype(np.float16))

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        exponent, values = split_leading_values(message, 1, np.int32)
        decoded = _scale_by_power_of_two(values.view(np.float16).astype(out.dtype), int(exponent[0]))
        out += decoded * out.dtype.type(scale)


@dataclass(frozen=True)
class BFloat16(OptionalFeedbackCompressor):
    """Compress gradients to bfloat16, rounding to nearest even and saturating on overflow.

    Sums are computed in the original dtype.

    Args:
        feedback: Use error feedback, which adds the compression error to the next gradient.
    """

    route: ClassVar[Route] = "two_phase"
    feedback: bool = field(default=False, kw_only=True)

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return 2 * size

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        return pack_bfloat16(v)

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        out += unpack_bfloat16(message).astype(out.dtype, copy=False) * out.dtype.type(scale)


@dataclass(frozen=True)
class Int8(OptionalFeedbackCompressor):
    """Quantize gradients to 256 evenly spaced levels between the minimum and maximum of each block.

    Args:
        block: Number of consecutive elements that share a scale.
        feedback: Use error feedback, which adds the compression error to the next gradient.
    """

    route: ClassVar[Route] = "two_phase"
    block: int = field(default=512, metadata=COUNT)
    feedback: bool = field(default=True, kw_only=True)

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return size + 2 * itemsize * -(-size // self.block)

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        rows = reshape_to_blocks(v, self.block, v[-1])
        lo, hi = rows.min(axis=1), rows.max(axis=1)
        width = hi / LEVELS - lo / LEVELS
        # Halve the values, because hi - lo can overflow. A constant block has width 0 and all codes 0.
        codes = rows / 2
        codes -= (lo / 2)[:, None]
        half = (width / 2)[:, None]
        np.divide(codes, half, out=codes, where=half > 0)
        np.rint(codes, out=codes)
        np.clip(codes, 0, LEVELS, out=codes)
        return concat_bytes(lo, width, codes.astype(np.uint8).reshape(-1)[: v.size])

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        count = -(-out.size // self.block)
        lo, rest = split_leading_values(message, count, out.dtype)
        width, codes = split_leading_values(rest, count, out.dtype)
        rows = reshape_to_blocks(codes, self.block).astype(out.dtype)
        rows *= (width / 2)[:, None]
        rows += (lo / 2)[:, None]
        out += rows.reshape(-1)[: out.size] * out.dtype.type(2 * scale)


def pack_bfloat16(v: Array) -> Array:
    """Return the bytes of the nearest finite bfloat16 values."""
    bits = round_to_bfloat16(np.clip(v, -BFLOAT16_MAX, BFLOAT16_MAX)).view(np.uint32)
    return (bits >> np.uint32(16)).astype(np.uint16).view(np.uint8)


def unpack_bfloat16(message: Array) -> Array:
    """Return the float32 values of the bytes from `pack_bfloat16`."""
    return (message.view(np.uint16).astype(np.uint32) << np.uint32(16)).view(np.float32)


def _scale_by_power_of_two(v: Array, exponent: int) -> Array:
    """Return v * 2^exponent."""
    # Multiplying is ten times faster than ldexp, but 2^exponent may not fit float32.
    scaled: Array = v * v.dtype.type(2.0**exponent) if abs(exponent) < 100 else np.ldexp(v, exponent)
    return scaled
