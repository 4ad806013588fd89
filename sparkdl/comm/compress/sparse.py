"""Sparsifying compressors: top-k, deep gradient compression, random-k and thresholding."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import numpy as np

from sparkdl._base.fields import FRACTION, NATURAL, POSITIVE, UNIT, Interval
from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress.base import (
    Compressor,
    OptionalFeedbackCompressor,
    Route,
    SummableCompressor,
    SumRanks,
    is_finite,
    nonfinite_marker,
)
from sparkdl.comm.compress.memory import CompressorState, ErrorFeedback, ErrorFeedbackPolicy, MomentumResidual
from sparkdl.comm.compress.packing import concat_bytes, split_leading_values

RATIO = {"within": Interval(0, 1, "(]")}
INDEX = np.uint32
SAMPLE = 4096  # minimum sample size from which DGC estimates its threshold


class _IndexValueCompressor(Compressor):
    """Base class of compressors that send a fraction `ratio` of the elements, as values followed by indices."""

    route: ClassVar[Route] = "gather"
    ratio: float

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return _count_elements_to_send(self.ratio, size) * (itemsize + INDEX().itemsize)

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        values, indices = split_leading_values(message, message.size // (out.itemsize + INDEX().itemsize), out.dtype)
        out[indices.view(INDEX)] += values * out.dtype.type(scale)


@dataclass(frozen=True)
class TopK(OptionalFeedbackCompressor, _IndexValueCompressor):
    """Send the values and indices of the gradient elements with the largest magnitude.

    Args:
        ratio: Fraction of the elements to send. At least one is sent.
        feedback: Use error feedback, which adds the compression error to the next gradient.
    """

    ratio: float = field(default=0.01, metadata=RATIO)
    feedback: bool = field(default=True, kw_only=True)

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        return _pack_index_value_pairs(v, _top_k_indices(np.abs(v), _count_elements_to_send(self.ratio, v.size)))


@dataclass(frozen=True)
class DGC(_IndexValueCompressor):
    """Deep gradient compression: top-k with momentum correction (Lin et al. 2018, arXiv:1712.01887).

    The top-k threshold is estimated from a sample. Use an optimizer without momentum.

    Args:
        ratio: Fraction of the elements to send.
        momentum: Momentum factor, applied before compression.
        warm_up: Number of messages over which the fraction decays geometrically from 0.25 to `ratio`.
    """

    ratio: float = field(default=0.001, metadata=RATIO)
    momentum: float = field(default=0.9, metadata=FRACTION)
    warm_up: int = field(default=0, metadata=NATURAL)

    @property
    def error_feedback_policy(self) -> ErrorFeedbackPolicy:
        return MomentumResidual(self.momentum)

    def init_algorithm_state(self, size: int, dtype: np.dtype[Any], segments: Sequence[Segment]) -> CompressorState:
        return {"messages": np.zeros(1, np.int64)}

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        k = _count_elements_to_send(self.compute_send_fraction(int(state["messages"][0])), v.size)
        state["messages"] += 1
        magnitude = np.abs(v)
        sampled = max(SAMPLE, v.size // 100)
        if v.size <= 4 * sampled:
            return _pack_index_value_pairs(v, _top_k_indices(magnitude, k))
        sample = magnitude[rng.integers(v.size, size=sampled)]
        expected = k * sampled / v.size
        rank = min(sampled, math.ceil(expected + 2 * math.sqrt(expected)) + 1)  # err toward too many
        indices = np.flatnonzero(magnitude >= np.partition(sample, -rank)[-rank])
        if indices.size > k:
            indices = indices[_top_k_indices(magnitude[indices], k)]
        return _pack_index_value_pairs(v, indices)

    def compute_send_fraction(self, messages: int) -> float:
        """Return the fraction of gradient elements to send, which decays to `ratio` during warm-up.

        Args:
            messages: Number of messages sent so far.

        Returns:
            The fraction of elements to send in the next message.
        """
        if messages >= self.warm_up or self.ratio >= 0.25:
            return self.ratio
        return float(0.25 * (self.ratio / 0.25) ** (messages / self.warm_up))


@dataclass(frozen=True)
class RandomK(OptionalFeedbackCompressor, SummableCompressor):
    """Send a random subset of the gradient elements. All ranks draw the same subset, so no indices are sent.

    Args:
        ratio: Fraction of the elements to send. At least one is sent.
        feedback: Use error feedback. Without it, the values are scaled up to be unbiased.
    """

    ratio: float = field(default=0.01, metadata=RATIO)
    feedback: bool = field(default=True, kw_only=True)

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return 8 + itemsize * _count_elements_to_send(self.ratio, size) if size else 0

    def compress_and_allreduce(
        self, v: Array, state: CompressorState, rng: np.random.Generator, reduce: SumRanks
    ) -> tuple[Array, Array]:
        seed = rng.integers(1 << 62, size=1)
        values = v[self._draw_indices(v.size, int(seed[0]))]
        if not self.feedback:
            values *= v.dtype.type(v.size / values.size)
        own = concat_bytes(seed, values)
        reduce(values)
        return own, concat_bytes(seed, values) if is_finite(values) else nonfinite_marker()

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        seed, rest = split_leading_values(message, 1, np.int64)
        out[self._draw_indices(out.size, int(seed[0]))] += rest.view(out.dtype) * out.dtype.type(scale)

    def _draw_indices(self, size: int, seed: int) -> Array:
        rng = np.random.default_rng(seed)
        return np.sort(rng.choice(size, _count_elements_to_send(self.ratio, size), replace=False, shuffle=False))


@dataclass(frozen=True)
class Threshold(Compressor):
    """Send +T or -T for each element whose magnitude reaches the threshold T (Strom 2015).

    Each sent element takes 32 bits for its index and sign. The remainder stays in the error-feedback residual.

    Args:
        threshold: The initial T, on the scale of one worker's contribution to the mean gradient.
        ratio: Target fraction of elements to send. After each message, T is multiplied by sqrt(sent / target), limited
            to [0.5, 2]. 0 keeps T fixed.
    """

    error_feedback_policy = ErrorFeedback()

    route: ClassVar[Route] = "gather"
    threshold: float = field(default=0.01, metadata=POSITIVE)
    ratio: float = field(default=0.01, metadata=UNIT)

    def init_algorithm_state(self, size: int, dtype: np.dtype[Any], segments: Sequence[Segment]) -> CompressorState:
        return {"threshold": np.full(1, self.threshold)}

    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        return itemsize + 4 * _count_elements_to_send(self.ratio or 0.01, size) if size else 0

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        assert v.size < 1 << 31, v.size
        threshold = state["threshold"].astype(v.dtype)
        indices = np.flatnonzero(np.abs(v) >= threshold[0])
        if self.ratio:
            target = self.ratio * v.size
            state["threshold"] *= min(2.0, max(0.5, float(np.sqrt(indices.size / target))))
            np.maximum(state["threshold"], np.finfo(np.float32).tiny, out=state["threshold"])
        return concat_bytes(threshold, indices.astype(INDEX) << INDEX(1) | (v[indices] < 0).astype(INDEX))

    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        threshold, words = split_leading_values(message, 1, out.dtype)
        words = words.view(INDEX)
        step = threshold[0] * out.dtype.type(scale)
        out[words >> INDEX(1)] += np.where(words & INDEX(1), -step, step)


def _count_elements_to_send(ratio: float, size: int) -> int:
    return max(1, int(ratio * size)) if size else 0


def _top_k_indices(magnitude: Array, k: int) -> Array:
    """Return the sorted indices of the k largest elements."""
    if k >= magnitude.size:
        return np.arange(magnitude.size)
    return np.sort(np.argpartition(magnitude, -k)[-k:])


def _pack_index_value_pairs(v: Array, indices: Array) -> Array:
    assert v.size < 1 << 32, v.size
    return concat_bytes(v[indices], indices.astype(INDEX))
