"""The optimizer interface: an update on flat vectors, independent of layers and communication."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence

from sparkdl._base.typing import Array, Segment

State = dict[str, Array]


class Optimizer(ABC):
    """Base class of optimizers. Subclasses are frozen dataclasses of hyperparameters; state is kept outside.

    Attributes:
        lr: The base learning rate, which the schedule's factor multiplies.
    """

    lr: float

    @abstractmethod
    def init(self, params: Array) -> State:
        """Create the initial optimizer state.

        Args:
            params: The flat parameter vector, which determines the size and dtype of the state.

        Returns:
            Zeroed state vectors by name, plus the step counter "t" (int64, shape (1,)).
        """

    @abstractmethod
    def step(self, params: Array, grad: Array, state: State, lr: float, segments: Sequence[Segment]) -> None:
        """Update the parameters and the optimizer state in place.

        Args:
            params: Trainable parameters (n,).
            grad: Mean gradient (n,). May be overwritten.
            state: The state created by `init`.
            lr: Learning rate for this step, after the schedule.
            segments: The position of each parameter tensor in `params`.
        """
