"""Error-feedback policies, which carry the compression error over to the next step.

The residual is added to the next vector, so all vectors must have the same scale. Pass contributions to the mean
gradient, not raw sums, whose divisor changes from step to step.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.typing import Array

CompressorState = dict[str, Array]


class ErrorFeedbackPolicy(ABC):
    """Base class of error-feedback policies, which track the part of a gradient that compression dropped."""

    @abstractmethod
    def init(self, size: int, dtype: np.dtype[Any]) -> CompressorState:
        """Create the initial error-feedback state.

        Args:
            size: Number of elements in the gradient.
            dtype: The gradient's dtype.

        Returns:
            Zeroed state vectors by name.
        """

    @abstractmethod
    def add_residual(self, vec: Array, state: CompressorState) -> Array:
        """Add the compression error left over from earlier steps to a gradient, without modifying either.

        Args:
            vec: The new gradient (n,).
            state: The state created by `init`.

        Returns:
            The vector to compress, which may be `vec` itself.
        """

    @abstractmethod
    def update_residual(
        self, vec: Array, due: Array, subtract: Callable[[Array], None], state: CompressorState
    ) -> None:
        """Store the part of a gradient that compression dropped (the residual), to send it in a later step.

        Args:
            vec: The gradient that was passed to `add_residual`.
            due: The vector that `add_residual` returned.
            subtract: Subtracts the decoded message from its argument, in place.
            state: The state to update in place.
        """


@dataclass(frozen=True)
class NoErrorFeedback(ErrorFeedbackPolicy):
    """No error feedback: discard the compression error. Suits lossless and unbiased compressors."""

    def init(self, size: int, dtype: np.dtype[Any]) -> CompressorState:
        return {}

    def add_residual(self, vec: Array, state: CompressorState) -> Array:
        return vec

    def update_residual(
        self, vec: Array, due: Array, subtract: Callable[[Array], None], state: CompressorState
    ) -> None:
        pass


@dataclass(frozen=True)
class ErrorFeedback(ErrorFeedbackPolicy):
    """Add each step's compression error to the next gradient.

    With gradient g and accumulated error e: v = e + g; send compress(v); e = v - decompress(compress(v)) (Seide et al.
    2014; Karimireddy et al. 2019, arXiv:1901.09847).
    """

    def init(self, size: int, dtype: np.dtype[Any]) -> CompressorState:
        return {"residual": np.zeros(size, dtype)}

    def add_residual(self, vec: Array, state: CompressorState) -> Array:
        due: Array = state["residual"].copy()
        with np.errstate(over="ignore", invalid="ignore"):
            due += vec
        return due

    def update_residual(
        self, vec: Array, due: Array, subtract: Callable[[Array], None], state: CompressorState
    ) -> None:
        state["residual"][...] = due
        subtract(state["residual"])


@dataclass(frozen=True)
class MomentumResidual(ErrorFeedbackPolicy):
    """Error feedback with momentum correction and masking (Lin et al. 2018, arXiv:1712.01887).

    With gradient g, momentum buffer u and accumulated unsent gradient v, the update is u <- momentum u + g; v <- v + u.
    The largest elements of v are sent, and u is reset there to avoid stale momentum. Use an optimizer without momentum.

    Args:
        momentum: Momentum factor.
    """

    momentum: float

    def init(self, size: int, dtype: np.dtype[Any]) -> CompressorState:
        return {"residual": np.zeros(size, dtype), "momentum": np.zeros(size, dtype)}

    def add_residual(self, vec: Array, state: CompressorState) -> Array:
        due: Array = state["momentum"] * vec.dtype.type(self.momentum)
        with np.errstate(over="ignore", invalid="ignore"):
            due += vec
            due += state["residual"]
        return due

    def update_residual(
        self, vec: Array, due: Array, subtract: Callable[[Array], None], state: CompressorState
    ) -> None:
        residual, u = state["residual"], state["momentum"]
        u *= self.momentum
        u += vec
        residual[...] = due
        subtract(residual)
        u[residual != due] = 0
