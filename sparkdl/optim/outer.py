"""Outer optimizers for local SGD, which turn the average of the workers' weights into the next shared weights.

In each round, every worker trains a copy of the shared weights for several steps. The mean of these copies, weighted by
sample count, is passed to `OuterOptimizer.step`. With `Elastic`, workers instead keep their own weights, which are
pulled toward a central copy.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import ClassVar

import numpy as np

from sparkdl._base.fields import FRACTION, POSITIVE, Interval, check_fields
from sparkdl._base.omissions import PlainDefault, apply_defaults
from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.optim.base import State


class OuterOptimizer(ABC):
    """Base class of the update applied to the shared weights after a round of model averaging.

    Subclasses are frozen dataclasses that implement `update_shared_weights` and name their state vectors in `slots`.
    """

    slots: ClassVar[tuple[str, ...]] = ()

    def __post_init__(self) -> None:
        check_fields(self)

    def init(self, params: Array) -> State:
        """Create the initial state, such as momentum, of the optimizer that runs after each model averaging round.

        Args:
            params: The shared weights (n,).

        Returns:
            Zeroed state vectors by name, plus the round counter "t" (int64, shape (1,)).
        """
        return {name: np.zeros_like(params) for name in self.slots} | {"t": np.zeros(1, np.int64)}

    def step(self, params: Array, mean: Array, state: State, lr: float, workers: int) -> None:
        """Update the shared weights and the optimizer state in place after a round of model averaging (local SGD).

        Args:
            params: The weights (n,) that the workers started the round with.
            mean: The average (n,) of the workers' weights after the round. May be overwritten.
            state: The state created by `init`.
            lr: Mean learning rate of the local steps, which may be 0.
            workers: Number of workers.
        """
        assert params.shape == mean.shape, (params.shape, mean.shape)
        state["t"] += 1
        self.update_shared_weights(params, mean, state, lr, workers)

    @abstractmethod
    def update_shared_weights(self, params: Array, mean: Array, state: State, lr: float, workers: int) -> None:
        """Compute the next shared weights from the workers' average, in place. Subclasses implement this rule.

        Args:
            params: The weights (n,) that the workers started the averaging round with.
            mean: The average (n,) of the workers' weights after the round. May be overwritten.
            state: The state created by `init`.
            lr: Mean learning rate of the local steps, which may be 0.
            workers: Number of workers.
        """

    def get_momentum(self, workers: int) -> float:
        """Return the momentum factor, which is 0 by default.

        Args:
            workers: Number of workers.
        """
        return 0.0

    def fill_momentum(self, momentum: float) -> OuterOptimizer:
        """Return an optimizer with a derived momentum, unless the user has set one.

        Args:
            momentum: The factor that suits the fit.
        """
        return self


@dataclass(frozen=True)
class Average(OuterOptimizer):
    """Use the workers' average as the next shared weights, as in local SGD."""

    def update_shared_weights(self, params: Array, mean: Array, state: State, lr: float, workers: int) -> None:
        params[...] = mean


@dataclass(frozen=True)
class SlowMo(OuterOptimizer):
    """SlowMo: momentum on the weight change of each model averaging round (Wang et al. 2020, arXiv:1910.00643).

    With shared weights x and worker average xbar: u <- beta u + (x - xbar) / lr; x <- x - alpha lr u. Dividing by the
    local learning rate keeps u valid when that rate changes. beta = 0 and alpha = 1 give plain averaging.

    Args:
        beta: Outer momentum factor. If omitted, a fit with the default optimizer derives it. Other fits use 0.5.
        alpha: Outer learning rate.
    """

    slots: ClassVar[tuple[str, ...]] = ("velocity",)
    beta: float | None = field(default=None, metadata=FRACTION)
    alpha: float = field(default=1.0, metadata=POSITIVE)
    resolved_beta = PlainDefault(0.5)

    def update_shared_weights(self, params: Array, mean: Array, state: State, lr: float, workers: int) -> None:
        if not lr:  # the workers have not moved, so the round says nothing about the velocity
            return
        np.subtract(params, mean, out=mean)
        mean /= lr
        velocity = state["velocity"]
        velocity *= self.resolved_beta
        velocity += mean
        np.multiply(velocity, self.alpha * lr, out=mean)
        params -= mean

    def get_momentum(self, workers: int) -> float:
        return self.resolved_beta

    def fill_momentum(self, momentum: float) -> OuterOptimizer:
        return apply_defaults(self, beta=momentum)


@dataclass(frozen=True)
class BMUF(OuterOptimizer):
    """Blockwise model-update filtering, a momentum across averaging rounds (Chen and Huo 2016).

    With shared weights x and worker average xbar: v <- momentum v + zeta (x - xbar); x <- x - v. `DiLoCo` is the
    Nesterov variant.

    Args:
        momentum: Block momentum. If omitted, a fit with the default optimizer derives it. Other fits use
            1 - 1 / workers, which over time undoes the division in the average.
        zeta: Block learning rate.
    """

    slots: ClassVar[tuple[str, ...]] = ("velocity",)
    momentum: float | None = field(default=None, metadata=FRACTION)
    zeta: float = field(default=1.0, metadata=POSITIVE)

    def update_shared_weights(self, params: Array, mean: Array, state: State, lr: float, workers: int) -> None:
        np.subtract(params, mean, out=mean)
        mean *= self.zeta
        velocity = state["velocity"]
        velocity *= self.get_momentum(workers)
        velocity += mean
        params -= velocity

    def get_momentum(self, workers: int) -> float:
        return 1 - 1 / workers if self.momentum is None else self.momentum

    def fill_momentum(self, momentum: float) -> OuterOptimizer:
        return apply_defaults(self, momentum=momentum)


@dataclass(frozen=True)
class DiLoCo(OuterOptimizer):
    """Nesterov SGD on each averaging round's weight change (Douillard et al. 2023, arXiv:2311.08105).

    With d = shared weights x - worker average: v <- momentum v + d; x <- x - lr (d + momentum v). It is designed for
    hundreds of local AdamW steps per round. lr = 1 and momentum = 0 give plain averaging.

    Args:
        lr: Outer learning rate. Defaults to 0.7.
        momentum: Outer momentum factor. If omitted, a fit with the default optimizer derives it, and an omitted `lr`
            is then 1. Other fits use 0.9.
    """

    slots: ClassVar[tuple[str, ...]] = ("velocity",)
    lr: float | None = field(default=None, metadata=POSITIVE)
    momentum: float | None = field(default=None, metadata=FRACTION)
    resolved_lr = PlainDefault(0.7)
    resolved_momentum = PlainDefault(0.9)

    def update_shared_weights(self, params: Array, mean: Array, state: State, lr: float, workers: int) -> None:
        delta, velocity = np.subtract(params, mean, out=mean), state["velocity"]
        velocity *= self.resolved_momentum
        velocity += delta
        delta += self.resolved_momentum * velocity
        delta *= self.resolved_lr
        params -= delta

    def get_momentum(self, workers: int) -> float:
        return self.resolved_momentum

    def fill_momentum(self, momentum: float) -> OuterOptimizer:
        return apply_defaults(self, momentum=momentum, lr=1.0) if self.momentum is None else self


OUTER: dict[str, type[OuterOptimizer]] = {"average": Average, "slowmo": SlowMo, "bmuf": BMUF, "diloco": DiLoCo}
"""Outer optimizer classes by configuration name."""


@dataclass(frozen=True)
class Elastic:
    """Elastic averaging (EASGD; Zhang et al. 2015, arXiv:1412.6651).

    Each worker keeps its own weights x_i, coupled to a center c that becomes the trained model. Simultaneously, x_i <-
    x_i - alpha (x_i - c) and c <- c + alpha sum_i (x_i - c). With local Nesterov momentum this is EAMSGD.

    Args:
        alpha: Coupling strength. Defaults to 0.9 / workers.
    """

    alpha: float | None = field(default=None, metadata={"within": Interval(0, 1, "()")})

    def __post_init__(self) -> None:
        check_fields(self)

    def pull_toward_center(self, params: Array, centre: Array, workers: int) -> Array:
        """Move one worker's weights toward the shared central weights of elastic averaging (EASGD), in place.

        Args:
            params: The worker's weights (n,).
            centre: The center's weights (n,).
            workers: Number of workers.

        Returns:
            This worker's contribution (n,). The caller adds the contributions of all workers to the center.

        Raises:
            ValueError: If alpha * (workers + 1) >= 2, which makes the center diverge.
        """
        alpha = 0.9 / workers if self.alpha is None else self.alpha
        if alpha * (workers + 1) >= 2:
            raise InvalidValueError(
                f"Elastic(alpha={alpha}): alpha * (workers + 1) must be below 2; got {workers} workers. "
                f"Lower alpha, or omit it to use the default, 0.9 / workers."
            )
        pull = params - centre
        pull *= alpha
        params -= pull
        return pull
