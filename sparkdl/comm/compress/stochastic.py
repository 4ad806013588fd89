"""Quantizers with stochastic rounding, which need no error feedback."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import numpy as np

from sparkdl._base.fields import COUNT, NON_NEGATIVE, Interval
from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress import packing
from sparkdl.comm.compress.base import Compressor, Route
from sparkdl.comm.compress.memory import CompressorState, NoErrorFeedback


@dataclass(frozen=True)
class QSGD(Compressor):
    """Quantize gradients by unbiased stochastic rounding (Alistarh et al. 2017, arXiv:1610.02132).

    An element x becomes s * sign(x) * floor(levels * abs(x) / s + u) / levels, where s is the norm of its block and u
    is uniform in [0, 1).

    Args:
        levels: Number of nonzero magnitudes. An element takes 2 bits for 1 level, 4 for up to 7, and 8 for up to 127.
        block: Number of consecutive elements that share a scale.
        norm: The block's scale: its largest magnitude ("max") or Euclidean norm ("l2"), which rounds most values to 0.
    """

    error_feedback_policy = NoErrorFeedback()

    route: ClassVar[Route] = "gather"
    levels: int = field(default=7, metadata={"within": Interval(1, 127, integer=True)})
    block: int = field(default=512, metadata=COUNT)
    norm: Literal["max", "l2"] = "max"

    @property
    def bits(self) -> int:
        """The number of bits per encoded element."""
        return 2 if self.levels == 1 else 4 if self.levels <= 7 else 8

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return _count_message_bytes(size, itemsize, self.block, self.bits)

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        rows = packing.reshape_to_blocks(v, self.block)
        scales = np.abs(rows).max(axis=1)
        if self.norm == "l2":
            # Divide by the maximum first, so that the squares neither overflow nor underflow.
            ratios = np.divide(rows, scales[:, None], out=np.zeros_like(rows), where=scales[:, None] > 0)
            scales *= np.sqrt(np.square(ratios).sum(axis=1))
        return _quantize_and_pack(rows, scales, self.levels, self.bits, v.size, rng)

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        _dequantize_and_add(out, message, scale, self.block, self.levels, self.bits)


class ScatteredQSGD(QSGD):
    """QSGD whose sum is quantized once more, so that the traffic of a rank does not grow with the number of ranks."""

    route: ClassVar[Route] = "two_phase"


@dataclass(frozen=True)
class TernGrad(Compressor):
    """Quantize gradients stochastically to -m, 0 or m (Wen et al. 2017, arXiv:1705.07878).

    m is the largest magnitude in the block, and an element x is nonzero with probability abs(x) / m.

    Args:
        clip: Clip outliers to this multiple of the block's root mean square. 0 disables clipping and is unbiased.
        block: Number of consecutive elements that share a scale.
    """

    error_feedback_policy = NoErrorFeedback()

    route: ClassVar[Route] = "gather"
    clip: float = field(default=2.5, metadata=NON_NEGATIVE)
    block: int = field(default=2048, metadata=COUNT)

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return _count_message_bytes(size, itemsize, self.block, 2)

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        rows = packing.reshape_to_blocks(v, self.block)
        scales = np.abs(rows).max(axis=1)
        if self.clip:
            ratios = np.divide(rows, scales[:, None], out=np.zeros_like(rows), where=scales[:, None] > 0)
            counts = np.full(len(rows), rows.shape[1])
            counts[-1] -= rows.size - v.size
            scales *= np.minimum(1, self.clip * np.sqrt(np.square(ratios).sum(axis=1) / counts)).astype(v.dtype)
        return _quantize_and_pack(rows, scales, 1, 2, v.size, rng)

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        _dequantize_and_add(out, message, scale, self.block, 1, 2)


def _count_message_bytes(size: int, itemsize: int, block: int, bits: int) -> int:
    return itemsize * -(-size // block) + packing.count_packed_bytes(size, bits)


def _quantize_and_pack(
    blocks: Array, scales: Array, levels: int, bits: int, size: int, rng: np.random.Generator
) -> Array:
    """Quantize each block by stochastic rounding, and serialize the block scales followed by the integer codes.

    A code is the signed quantization level plus `levels`, so it is never negative.
    """
    safe = np.where(scales > 0, scales, 1)[:, None]
    level = np.abs(blocks) / safe  # the scale may be subnormal: divide first
    level *= levels
    level += rng.random(blocks.shape, np.float32 if blocks.dtype == np.float32 else np.float64)
    np.floor(level, out=level)
    np.minimum(level, levels, out=level)  # clipped values, or rounding in the addition
    np.copysign(level, blocks, out=level)
    level += levels
    return packing.concat_bytes(scales, packing.pack_codes(level.astype(np.uint8).reshape(-1)[:size], bits))


def _dequantize_and_add(out: Array, message: Array, scale: float, block: int, levels: int, bits: int) -> None:
    scales, packed = packing.split_leading_values(message, math.ceil(out.size / block), out.dtype)
    rows = packing.reshape_to_blocks(packing.unpack_codes(packed, bits, out.size), block).astype(out.dtype)
    rows -= levels
    rows *= (scales / levels)[:, None]
    out += rows.reshape(-1)[: out.size] * out.dtype.type(scale)
