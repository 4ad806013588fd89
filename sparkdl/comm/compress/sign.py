"""One-bit gradient compression."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Literal

import numpy as np

from sparkdl._base.fields import COUNT
from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress.base import Compressor, Route
from sparkdl.comm.compress.memory import CompressorState, ErrorFeedback
from sparkdl.comm.compress.packing import concat_bytes, reshape_to_blocks, split_leading_values


@dataclass(frozen=True)
class OneBit(Compressor):
    """Send only the sign of each gradient element, plus per-block magnitudes. Error feedback is always on.

    Args:
        scale: "two_means" decodes to the block's mean non-negative or mean negative value (Seide et al. 2014).
            "mean_abs" decodes to plus or minus its mean absolute value (Karimireddy et al. 2019, arXiv:1901.09847).
        block: Number of consecutive elements that share a scale.
    """

    error_feedback_policy = ErrorFeedback()

    route: ClassVar[Route] = "two_phase"
    scale: Literal["two_means", "mean_abs"] = "two_means"
    block: int = field(default=2048, metadata=COUNT)

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return 2 * itemsize * -(-size // self.block) + -(-size // 8)

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        rows = reshape_to_blocks(v, self.block)
        counts = np.full(len(rows), float(rows.shape[1]))
        counts[-1] -= rows.size - v.size
        above = np.maximum(rows, 0).sum(axis=1, dtype=np.float64)
        below = np.minimum(rows, 0).sum(axis=1, dtype=np.float64)
        if self.scale == "two_means":
            negatives = np.count_nonzero(rows < 0, axis=1)
            high = above / np.maximum(counts - negatives, 1)
            low = below / np.maximum(negatives, 1)
        else:
            high = (above - below) / counts
            low = -high
        return concat_bytes(high.astype(v.dtype), low.astype(v.dtype), np.packbits(v >= 0))

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        count = -(-out.size // self.block)
        high, rest = split_leading_values(message, count, out.dtype)
        low, bits = split_leading_values(rest, count, out.dtype)
        rows = reshape_to_blocks(np.unpackbits(bits, count=out.size).view(np.bool_), self.block)
        decoded = np.where(rows, high[:, None], low[:, None]).reshape(-1)[: out.size]
        decoded *= out.dtype.type(scale)
        out += decoded
