"""The settings that a search tries: keys of a configuration, and the values that each may take."""

from __future__ import annotations

import itertools
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

from sparkdl.errors import InvalidValueError

__all__ = ["DISTRIBUTIONS", "Distribution", "Integers", "LogIntegers", "LogUniform", "OneOf", "Space", "Uniform"]

DIGITS = 4  # of a number that is drawn: it is to be read, and pasted into a configuration


class Distribution(ABC):
    """The values that one key may take. Subclasses are frozen dataclasses and are final."""

    continuous: ClassVar[bool] = False  # whether a value may change a little while a network is trained

    @abstractmethod
    def at(self, u: float) -> Any:
        """The value at u in [0, 1): of uniform u, values of the distribution."""

    @abstractmethod
    def spread(self, points: int) -> tuple[Any, ...]:
        """Different values for a grid: all of a choice, and of numbers at most `points`, the ends among them."""

    def scaled(self, value: Any, factor: float) -> Any:
        """A continuous value times the factor, within the limits."""
        return value


@dataclass(frozen=True)
class _Range(Distribution):
    """Numbers from low to high, evenly spread or, with `log`, evenly over their orders of magnitude."""

    low: float
    high: float

    log: ClassVar[bool] = False

    def __post_init__(self) -> None:
        low, high, name = self.low, self.high, type(self).__name__
        if not (math.isfinite(low) and math.isfinite(high) and low < high):
            raise InvalidValueError(f"{name}({low}, {high}): the ends are finite numbers, the lower one first.")
        if self.log and low <= 0:
            raise InvalidValueError(f"{name}({low}, {high}): orders of magnitude begin above 0.")

    def spread(self, points: int) -> tuple[Any, ...]:
        steps = (i / max(points - 1, 1) for i in range(points))
        return tuple(dict.fromkeys(self.at(min(u, math.nextafter(1, 0))) for u in steps))

    def _between(self, low: float, high: float, u: float) -> float:
        return low * (high / low) ** u if self.log else low + (high - low) * u


class _Numbers(_Range):
    continuous = True

    def at(self, u: float) -> float:
        return self._limited(self._between(self.low, self.high, u))

    def scaled(self, value: Any, factor: float) -> float:
        return self._limited(value * factor)

    def _limited(self, value: float) -> float:
        return float(min(max(float(f"{value:.{DIGITS}g}"), self.low), self.high))


class _Integers(_Range):
    def __post_init__(self) -> None:
        super().__post_init__()
        if not all(isinstance(end, int) for end in (self.low, self.high)):
            raise InvalidValueError(f"{type(self).__name__}({self.low}, {self.high}): the ends are integers.")

    def at(self, u: float) -> int:
        return min(math.floor(self._between(self.low, self.high + 1, u)), int(self.high))


class Uniform(_Numbers):
    """Numbers from low to high, all equally likely."""


class LogUniform(_Numbers):
    """Numbers from low to high, all orders of magnitude equally likely: for learning rates and the like."""

    log = True


class Integers(_Integers):
    """Integers from low to high, both among them, all equally likely."""


class LogIntegers(_Integers):
    """Integers from low to high, both among them, all orders of magnitude equally likely."""

    log = True


@dataclass(frozen=True)
class OneOf(Distribution):
    """One of some values, all equally likely."""

    values: tuple[Any, ...]

    def __post_init__(self) -> None:
        object.__setattr__(self, "values", tuple(self.values))
        if not self.values:
            raise InvalidValueError("OneOf() has no value to choose.")

    def at(self, u: float) -> Any:
        return self.values[int(u * len(self.values))]

    def spread(self, points: int) -> tuple[Any, ...]:
        return self.values


DISTRIBUTIONS: Mapping[str, type[_Range]] = {
    "uniform": Uniform,
    "log": LogUniform,
    "integers": Integers,
    "log_integers": LogIntegers,
}


@dataclass(frozen=True)
class Space:
    """Keys of a configuration, such as "optimizer.lr", with the values that each may take.

    A key that names a section stands for all of it: {"optimizer": OneOf(("sgd", {"name": "adamw", "lr": 0.001}))}.
    """

    distributions: Mapping[str, Distribution] = field(default_factory=dict)

    @classmethod
    def of(cls, values: Mapping[str, Distribution | Sequence[Any]]) -> Space:
        """With a `OneOf` for each list. Errors: ValueError for what is neither a list nor a distribution."""
        for key, found in values.items():
            if not isinstance(found, Distribution | list | tuple):
                raise InvalidValueError(
                    f"{key}: give a list of values, or a distribution such as LogUniform(0.001, 0.1)."
                )
        return cls({key: v if isinstance(v, Distribution) else OneOf(tuple(v)) for key, v in values.items()})

    def values(self, number: int, shift: Sequence[float]) -> dict[str, Any]:
        """The values of a trial by its number. Those of several trials cover the space evenly, however many there are.

        They are multiples of the square roots of primes, modulo 1 (Richtmyer 1951), which leave smaller gaps than
        chance does. shift: where they begin, a number in [0, 1) for each key.
        """
        places = ((start + number * root) % 1.0 for start, root in zip(shift, _roots(), strict=False))
        return {key: found.at(u) for (key, found), u in zip(self.distributions.items(), places, strict=True)}


def _roots() -> Iterator[float]:
    """The square roots of the primes."""
    primes: list[int] = []
    for n in itertools.count(2):
        if all(n % prime for prime in primes):
            primes.append(n)
            yield math.sqrt(n)
