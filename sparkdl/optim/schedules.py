"""Learning rate schedules, expressed as multipliers of the optimizer's base learning rate."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from sparkdl._base.fields import COUNT, FRACTION, NON_NEGATIVE, OPEN_UNIT, POSITIVE, UNIT, Interval, check_fields
from sparkdl.errors import InvalidValueError


class Schedule(ABC):
    """Base class of learning rate schedules. Subclasses are frozen dataclasses; state is kept outside.

    The training loop calls `init` once, `compute_lr_factor` before each update and `observe` after each epoch.
    """

    def __post_init__(self) -> None:
        check_fields(self)

    def init(self) -> dict[str, Any]:
        """Create the schedule's initial state.

        Returns:
            A JSON-serializable dict, which is empty if the schedule depends only on the step.
        """
        return {}

    @property
    def monitored_metric(self) -> str | None:
        """The name of the metric that the schedule monitors, or None if it monitors none."""
        return None

    def observe(self, state: dict[str, Any], logs: Mapping[str, Any]) -> None:  # noqa: B027 - optional hook
        """Update the learning rate schedule's state in place with an epoch's metrics, such as the validation loss.

        Args:
            state: The state created by `init`.
            logs: The epoch's metrics. An epoch without the monitored metric is ignored.
        """

    @abstractmethod
    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        """Compute the learning rate multiplier for one update.

        Args:
            step: Number of updates done so far. May exceed `total_steps`.
            steps_per_epoch: Number of updates per epoch.
            total_steps: Number of updates in the whole run.
            state: The state created by `init`.

        Returns:
            The multiplier of the base learning rate.
        """


@dataclass(frozen=True)
class ConstantRate(Schedule):
    """Keep the learning rate at its base value."""

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        return 1.0


@dataclass(frozen=True)
class StepDecay(Schedule):
    """Multiply the learning rate by `gamma` at regular intervals.

    Args:
        every: Number of epochs between decays.
        gamma: Decay factor.
    """

    every: int = field(default=30, metadata=COUNT)
    gamma: float = field(default=0.1, metadata=POSITIVE)

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        return float(self.gamma ** (step // (self.every * steps_per_epoch)))


@dataclass(frozen=True)
class MultiStep(Schedule):
    """Multiply the learning rate by `gamma` at the start of each milestone epoch.

    Args:
        milestones: Increasing positive epoch indices. The first epoch has index 0.
        gamma: Decay factor.
    """

    milestones: tuple[int, ...] = (30, 60, 80)
    gamma: float = field(default=0.1, metadata=POSITIVE)

    def __post_init__(self) -> None:
        super().__post_init__()
        epochs = tuple(self.milestones)
        if any(m not in COUNT["within"] for m in epochs) or list(epochs) != sorted(set(epochs)):
            raise InvalidValueError(f"MultiStep(milestones={epochs}): milestones must be increasing integers >= 1.")
        object.__setattr__(self, "milestones", epochs)

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        return float(self.gamma ** sum(step >= m * steps_per_epoch for m in self.milestones))


@dataclass(frozen=True)
class Cosine(Schedule):
    """Cosine annealing without restarts (Loshchilov and Hutter, arXiv:1608.03983).

    The multiplier is min_factor + (1 - min_factor) (1 + cos(pi step / total_steps)) / 2.

    Args:
        min_factor: Final multiplier. It is reached one step after the last update, so no update has rate 0.
    """

    min_factor: float = field(default=0.0, metadata=UNIT)

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        return _interpolate_cosine(1.0, self.min_factor, min(step / total_steps, 1.0))


@dataclass(frozen=True)
class Polynomial(Schedule):
    """Polynomial decay: the multiplier is end_factor + (1 - end_factor) (1 - step / total_steps)^power.

    Args:
        power: The exponent. 1 gives linear decay.
        end_factor: Final multiplier, reached one step after the last update.
    """

    power: float = field(default=1.0, metadata=POSITIVE)
    end_factor: float = field(default=0.0, metadata=UNIT)

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        left = max(1.0 - step / total_steps, 0.0)
        return float(self.end_factor + (1.0 - self.end_factor) * left**self.power)


@dataclass(frozen=True)
class OneCycle(Schedule):
    """The one-cycle policy: a cosine warm-up, then cosine annealing (Smith and Topin, arXiv:1708.07120).

    Momentum is not cycled.

    Args:
        max_factor: Peak multiplier of the base learning rate.
        pct: Fraction of the run spent warming up.
        div: Ratio of the peak rate to the initial rate.
        final_div: Ratio of the initial rate to the rate of the last update.
    """

    max_factor: float = field(default=1.0, metadata=POSITIVE)
    pct: float = field(default=0.3, metadata=UNIT)
    div: float = field(default=25.0, metadata={"within": Interval(1, math.inf, "[)")})
    final_div: float = field(default=1e4, metadata={"within": Interval(1, math.inf, "[)")})

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        start, last, peak = self.max_factor / self.div, total_steps - 1, self.pct * total_steps - 1
        at = min(step, last)
        if at <= peak:
            return _interpolate_cosine(start, self.max_factor, at / peak if peak else 1.0)
        return _interpolate_cosine(self.max_factor, start / self.final_div, (at - peak) / (last - peak))


@dataclass(frozen=True)
class OnPlateau(Schedule):
    """Reduce the learning rate when a metric stops improving.

    Args:
        monitor: Name of the metric. NaN and infinite values never count as improvements.
        mode: "min" if lower values are better, "max" if higher values are.
        gamma: Factor applied at each reduction.
        patience: Number of consecutive evaluations without improvement that triggers a reduction.
        min_factor: Lower bound of the learning rate multiplier.
        min_delta: An improvement must beat the best value by more than this.
    """

    monitor: str = "val_loss"

    mode: Literal["min", "max"] = "min"
    gamma: float = field(default=0.1, metadata=OPEN_UNIT)
    patience: int = field(default=10, metadata=COUNT)
    min_factor: float = field(default=0.0, metadata=FRACTION)
    min_delta: float = field(default=0.0, metadata=NON_NEGATIVE)

    def init(self) -> dict[str, Any]:
        return {"factor": 1.0, "best": None, "bad": 0}

    @property
    def monitored_metric(self) -> str | None:
        return self.monitor

    def observe(self, state: dict[str, Any], logs: Mapping[str, Any]) -> None:
        if self.monitor not in logs:
            return
        value = float(logs[self.monitor])
        if self._is_improvement(value, state["best"]):
            state["best"], state["bad"] = value, 0
            return
        state["bad"] += 1
        if state["bad"] >= self.patience:
            state["factor"], state["bad"] = max(state["factor"] * self.gamma, self.min_factor), 0

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        return float(state["factor"])

    def _is_improvement(self, value: float, best: float | None) -> bool:
        if not math.isfinite(value):
            return False
        if best is None:
            return True
        return value < best - self.min_delta if self.mode == "min" else value > best + self.min_delta


@dataclass(frozen=True)
class WarmUp(Schedule):
    """Increase the learning rate linearly over n updates, then follow another schedule.

    Update k (from 1) uses k / n of the other schedule's first value. Set either `steps` or `epochs`.

    Args:
        steps: Length of the warm-up in updates.
        epochs: Length of the warm-up in epochs.
        then: The schedule for the remaining updates. Its step count starts after the warm-up.

    Example:
        >>> [WarmUp(steps=4).compute_lr_factor(step, 10, 100, {}) for step in range(5)]
        [0.25, 0.5, 0.75, 1.0, 1.0]
    """

    steps: int = field(default=0, metadata={"within": Interval(0, math.inf, "[)", integer=True)})
    epochs: float = field(default=0.0, metadata=NON_NEGATIVE)
    then: Schedule = field(default_factory=ConstantRate)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.steps and self.epochs:
            raise InvalidValueError(f"WarmUp(steps={self.steps}, epochs={self.epochs}): set steps or epochs, not both.")

    def init(self) -> dict[str, Any]:
        return self.then.init()

    @property
    def monitored_metric(self) -> str | None:
        return self.then.monitored_metric

    def observe(self, state: dict[str, Any], logs: Mapping[str, Any]) -> None:
        self.then.observe(state, logs)

    def compute_lr_factor(self, step: int, steps_per_epoch: int, total_steps: int, state: dict[str, Any]) -> float:
        n = self.steps or round(self.epochs * steps_per_epoch)
        after = self.then.compute_lr_factor(max(step - n, 0), steps_per_epoch, max(total_steps - n, 1), state)
        return after * min((step + 1) / n, 1.0) if n else after


def _interpolate_cosine(start: float, end: float, progress: float) -> float:
    """Interpolate from `start` to `end` along half a cosine wave, as `progress` goes from 0 to 1."""
    return end + (start - end) * (1.0 + math.cos(math.pi * progress)) / 2.0
