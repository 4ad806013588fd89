"""The interface of gradient compressors."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.fields import check_fields
from sparkdl._base.typing import Array, Segment
from sparkdl.comm.compress.memory import CompressorState, ErrorFeedback, ErrorFeedbackPolicy, NoErrorFeedback
from sparkdl.errors import InvalidValueError

Route = Literal["dense", "reduce", "gather", "two_phase"]
SumRanks = Callable[[Array], None]
"""A function that sums a vector over all ranks, in place."""


class Compressor(ABC):
    """Base class of gradient compressors, which encode a float32 or float64 vector as a uint8 message.

    Subclasses are frozen dataclasses; state is kept outside. A vector with any NaN or infinity decodes to all NaN, so
    that it cannot go unnoticed, and leaves the error-feedback residual unchanged. An empty vector has an empty message.

    Attributes:
        route: How messages are summed across ranks. "dense" allreduces the raw vector, "reduce" allreduces the
            compressed form (see `SummableCompressor`), and "gather" allgathers the messages. With "two_phase", rank r
            decodes and sums chunk r of all ranks, then compresses and allgathers that sum.
    """

    route: ClassVar[Route]

    def __post_init__(self) -> None:
        check_fields(self)

    @property
    @abstractmethod
    def error_feedback_policy(self) -> ErrorFeedbackPolicy:
        """The error-feedback policy, which decides whether the compression error is carried to the next step."""

    def init_algorithm_state(self, size: int, dtype: np.dtype[Any], segments: Sequence[Segment]) -> CompressorState:
        """Create the state that the compression algorithm keeps between steps, apart from error feedback.

        Args:
            size: Number of elements in the vector.
            dtype: float32 or float64.
            segments: The position and shape of each tensor in the vector.

        Returns:
            State arrays by name. The default is an empty dict, for a stateless algorithm.
        """
        return {}

    @abstractmethod
    def compressed_nbytes(self, size: int, itemsize: int, segments: Sequence[Segment] = ()) -> int:
        """Compute the size of a compressed message.

        Args:
            size: Number of elements in the vector.
            itemsize: Bytes per element.
            segments: The position and shape of each tensor in the vector.

        Returns:
            The size in bytes, or the target size if it depends on the values.
        """

    @abstractmethod
    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        """Compress a non-empty, finite vector. Subclasses implement this; callers use `encode`.

        Args:
            v: The vector (n,), which is not modified.
            state: This rank's compressor state, updated in place.
            rng: The source of randomness.

        Returns:
            The message, as a uint8 array.
        """

    @abstractmethod
    def decompress_and_add(self, out: Array, message: Array, scale: float) -> None:
        """Decode a message from `compress_vector` and add `scale` times the result to the non-empty vector `out`.

        Args:
            out: The vector to add to, in place.
            message: The compressed bytes.
            scale: Multiplier for the decoded values.
        """

    def init(self, size: int, dtype: DTypeLike = np.float32, segments: Sequence[Segment] = ()) -> CompressorState:
        """Create one rank's compressor state.

        Args:
            size: Number of elements in the vector.
            dtype: float32 or float64.
            segments: The position and shape of each tensor in the vector.

        Returns:
            State arrays by name, including any residual. They belong in checkpoints.

        Raises:
            ValueError: If the dtype is not supported.
        """
        dtype = np.dtype(dtype)
        if dtype not in (np.float32, np.float64):
            raise InvalidValueError(
                f"{type(self).__name__} compresses float32 and float64; got {dtype}. "
                "Convert the vector with astype(np.float32)."
            )
        return self.init_algorithm_state(size, dtype, segments) | self.error_feedback_policy.init(size, dtype)

    def encode(self, vec: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        """Compress a vector with error feedback, if the compressor uses it.

        Args:
            vec: The vector (n,), which is not modified.
            state: This rank's compressor state, updated in place.
            rng: The source of randomness.

        Returns:
            The message, as a uint8 array.
        """
        due = self.error_feedback_policy.add_residual(vec, state)
        message = self.encode_without_error_feedback(due, state, rng)
        if not is_nonfinite_marker(message):
            self.error_feedback_policy.update_residual(
                vec, due, lambda out: self.decode_and_add(out, message, -1.0), state
            )
        return message

    def decode_and_add(self, out: Array, message: Array, scale: float = 1.0) -> None:
        """Decode a message and add it to a vector, in place.

        Args:
            out: A vector with the length and dtype of the encoded one.
            message: The compressed message.
            scale: Factor applied to the decoded values.
        """
        if is_nonfinite_marker(message):
            out.fill(np.nan)
        elif out.size:
            with np.errstate(over="ignore", invalid="ignore"):
                self.decompress_and_add(out, message, scale)

    def encode_without_error_feedback(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        """Compress a vector like `encode`, but without reading or updating the error-feedback residual.

        Args:
            v: The vector to compress.
            state: Compressor state from `init`.
            rng: Random generator for stochastic compressors.

        Returns:
            The message as a uint8 array.
        """
        if not v.size:
            return np.empty(0, np.uint8)
        if not is_finite(v):
            return nonfinite_marker(self.compressed_nbytes(v.size, v.itemsize))
        return self.compress_vector(v, state, rng)


class OptionalFeedbackCompressor(Compressor):
    """Base class of compressors whose field `feedback` switches error feedback on or off."""

    feedback: bool

    @property
    def error_feedback_policy(self) -> ErrorFeedbackPolicy:
        return ErrorFeedback() if self.feedback else NoErrorFeedback()


class SummableCompressor(Compressor):
    """Base class of compressors whose messages can be summed by allreduce without decoding them."""

    route: ClassVar[Route] = "reduce"

    @abstractmethod
    def compress_and_allreduce(
        self, v: Array, state: CompressorState, rng: np.random.Generator, reduce: SumRanks
    ) -> tuple[Array, Array]:
        """Compress a vector and sum the compressed form across ranks.

        Args:
            v: This rank's vector (n,).
            state: This rank's compressor state, updated in place.
            rng: A random generator in the same state on all ranks.
            reduce: Sums an array across ranks in place. May be called several times.

        Returns:
            Two uint8 arrays: this rank's compressed vector and the compressed sum. The second decodes to NaN if the sum
                is not finite.
        """

    def compress_vector(self, v: Array, state: CompressorState, rng: np.random.Generator) -> Array:
        return self.compress_and_allreduce(v, state, rng, lambda part: None)[0]


def is_finite(vec: Array) -> bool:
    """Return whether all elements of `vec` are finite."""
    return bool(np.isfinite(vec).all())


def nonfinite_marker(nbytes: int = 8) -> Array:
    """Build the message sent in place of a compressed gradient that contains NaN or infinity.

    All its bytes are 0xFF, a pattern that no valid message starts with.
    """
    return np.full(nbytes, 0xFF, np.uint8)


def is_nonfinite_marker(message: Array) -> bool:
    """Return whether a compressed message signals that the gradient contained NaN or infinity."""
    return bool(message.size) and bool((message[:8] == 0xFF).all())
