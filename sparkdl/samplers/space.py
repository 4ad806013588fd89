"""Search spaces and the distributions of hyperparameter values."""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from sparkdl.errors import InvalidValueError

DIGITS = 4  # significant digits of sampled floats, to keep them readable


class Distribution(ABC):
    """Base class for the distribution of one hyperparameter. Subclass it as a frozen dataclass."""

    continuous: ClassVar[bool] = False  # whether population-based training may perturb a value

    @abstractmethod
    def value_at_quantile(self, u: float) -> Any:
        """Return the hyperparameter value at a quantile of the distribution (the inverse CDF).

        Args:
            u: Quantile in [0, 1).
        """

    @abstractmethod
    def get_grid_values(self, points: int) -> tuple[Any, ...]:
        """Return the distinct values that a grid search tries for this hyperparameter.

        A list of choices gives all its values. A range gives up to `points` values from its lower to its upper bound.

        Args:
            points: Maximum number of values to take from a range.
        """

    def scale_and_clip(self, value: Any, factor: float) -> Any:
        """Multiply a continuous value by `factor` and clip it to the range. Other values are unchanged.

        Args:
            value: A value of this distribution.
            factor: The perturbation factor.
        """
        return value


@dataclass(frozen=True)
class _Range(Distribution):
    """Base class for uniform and log-uniform ranges from `low` to `high`."""

    low: float
    high: float

    log: ClassVar[bool] = False

    def __post_init__(self) -> None:
        low, high, name = self.low, self.high, type(self).__name__
        if not (math.isfinite(low) and math.isfinite(high) and low < high):
            raise InvalidValueError(f"{name}({low}, {high}): the bounds must be finite, with low < high.")
        if self.log and low <= 0:
            raise InvalidValueError(f"{name}({low}, {high}): the bounds of a log range must be above 0.")

    def get_grid_values(self, points: int) -> tuple[Any, ...]:
        steps = (i / max(points - 1, 1) for i in range(points))
        return tuple(dict.fromkeys(self.value_at_quantile(min(u, math.nextafter(1, 0))) for u in steps))

    def _interpolate(self, low: float, high: float, u: float) -> float:
        return low * (high / low) ** u if self.log else low + (high - low) * u


class _FloatRange(_Range):
    continuous = True

    def value_at_quantile(self, u: float) -> float:
        return self._round_and_clip(self._interpolate(self.low, self.high, u))

    def scale_and_clip(self, value: Any, factor: float) -> float:
        return self._round_and_clip(value * factor)

    def _round_and_clip(self, value: float) -> float:
        return float(min(max(float(f"{value:.{DIGITS}g}"), self.low), self.high))


class _IntegerRange(_Range):
    def __post_init__(self) -> None:
        super().__post_init__()
        if not all(isinstance(end, int) for end in (self.low, self.high)):
            raise InvalidValueError(f"{type(self).__name__}({self.low}, {self.high}): the bounds must be integers.")

    def value_at_quantile(self, u: float) -> int:
        return min(math.floor(self._interpolate(self.low, self.high + 1, u)), int(self.high))


class Uniform(_FloatRange):
    """Uniform distribution of floats.

    Args:
        low: Lower bound.
        high: Upper bound.
    """


class LogUniform(_FloatRange):
    """Log-uniform distribution of floats, suited to learning rates.

    Args:
        low: Lower bound. Must be positive.
        high: Upper bound.
    """

    log = True


class Integers(_IntegerRange):
    """Uniform distribution of integers.

    Args:
        low: Smallest value.
        high: Largest value, inclusive.
    """


class LogIntegers(_IntegerRange):
    """Log-uniform distribution of integers.

    Args:
        low: Smallest value. Must be positive.
        high: Largest value, inclusive.
    """

    log = True


@dataclass(frozen=True)
class OneOf(Distribution):
    """Uniform choice among `values`.

    Args:
        values: The candidate values, of any type.

    Raises:
        ValueError: If `values` is empty.
    """

    values: tuple[Any, ...]

    def __post_init__(self) -> None:
        object.__setattr__(self, "values", tuple(self.values))
        if not self.values:
            raise InvalidValueError("OneOf() needs at least one value.")

    def value_at_quantile(self, u: float) -> Any:
        return self.values[int(u * len(self.values))]

    def get_grid_values(self, points: int) -> tuple[Any, ...]:
        return self.values


DISTRIBUTIONS: Mapping[str, type[_Range]] = {
    "uniform": Uniform,
    "log": LogUniform,
    "integers": Integers,
    "log_integers": LogIntegers,
}


@dataclass(frozen=True)
class Space:
    """A hyperparameter search space.

    Args:
        distributions: Distributions by configuration key, such as "optimizer.lr". A section name replaces the whole
            section: {"optimizer": OneOf(("sgd", {"name": "adamw", "lr": 0.001}))}.
    """

    distributions: Mapping[str, Distribution] = field(default_factory=dict)

    @classmethod
    def from_dict(cls, values: Mapping[str, Distribution | Sequence[Any]]) -> Space:
        """Build a space from distributions and lists of choices.

        Args:
            values: A distribution or a list of choices for each hyperparameter key.

        Raises:
            ValueError: If a value is not a distribution, list or tuple.
        """
        for key, distribution in values.items():
            if not isinstance(distribution, Distribution | list | tuple):
                raise InvalidValueError(
                    f"Search space entry {key}: give a list of values, or a distribution such as LogUniform(0.001, "
                    f"0.1); got {type(distribution).__name__}."
                )
        return cls({key: v if isinstance(v, Distribution) else OneOf(tuple(v)) for key, v in values.items()})

    def sample_hyperparameters(self, trial_number: int, shift: Sequence[float]) -> dict[str, Any]:
        """Return a trial's hyperparameter values by key, drawn from a low-discrepancy sequence.

        The points are multiples of the square roots of primes modulo 1 (Richtmyer 1951), which cover the space more
        evenly than random draws.

        Args:
            trial_number: Trial number, which is the position in the sequence.
            shift: One offset in [0, 1) per hyperparameter, which randomizes the sequence.
        """
        quantiles = (
            (start + trial_number * root) % 1.0 for start, root in zip(shift, _iter_prime_square_roots(), strict=False)
        )
        pairs = zip(self.distributions.items(), quantiles, strict=True)
        return {key: distribution.value_at_quantile(u) for (key, distribution), u in pairs}


def _iter_prime_square_roots() -> Iterator[float]:
    """Yield the square roots of the primes."""
    primes: list[int] = []
    for n in itertools.count(2):
        if all(n % prime for prime in primes):
            primes.append(n)
            yield math.sqrt(n)
