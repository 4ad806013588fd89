"""Descriptions of a simulated cluster and of its workers' compute times."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

import numpy as np

from sparkdl._base.fields import COUNT, NON_NEGATIVE, POSITIVE, UNIT, Interval, check_fields
from sparkdl._base.typing import Array
from sparkdl.comm.cost import LinkCost

ETHERNET = LinkCost(alpha=50e-6, beta=8e-10, gamma=1e-10)
"""The default link: 10 Gbit/s, 50 us of latency, and reduction at 10 GB/s."""
OPERATIONS_PER_S = 1e11  # of one core; real networks are within a factor of two


@dataclass(frozen=True)
class Cluster:
    """A simulated cluster. Each host sends one message and receives one message at a time.

    Args:
        workers: Number of ranks.
        link: Latency and per-byte times of messages between hosts.
        per_host: Number of consecutive ranks on each host.
        within: Latency and per-byte times of messages within a host. Defaults to `link`.
    """

    workers: int = field(metadata=COUNT)
    link: LinkCost = ETHERNET
    per_host: int = field(default=1, metadata=COUNT)
    within: LinkCost | None = None

    def __post_init__(self) -> None:
        check_fields(self)

    @property
    def host_index_by_rank(self) -> tuple[int, ...]:
        """The host index of each rank."""
        return tuple(rank // self.per_host for rank in range(self.workers))

    def get_link_cost(self, a: int, b: int) -> LinkCost:
        """Look up the network speed between two ranks.

        Args:
            a: The sending rank.
            b: The receiving rank.

        Returns:
            The latency and per-byte times, which depend on whether the ranks share a host.
        """
        return self.within if self.within and a // self.per_host == b // self.per_host else self.link


@dataclass(frozen=True)
class ComputeTimeModel:
    """The distribution of a simulated worker's compute time per step.

    Args:
        seconds: Mean compute time.
        distribution: Shape of the distribution.
        cv: Coefficient of variation, for "normal" and "lognormal".
        stragglers: Number of permanently slow workers, starting from rank 0.
        slowdown: Factor by which stragglers are slower.
        pause: Probability that a step is delayed, for example by garbage collection.
        pause_s: Length of that delay in seconds.
    """

    seconds: float = field(default=1.0, metadata=POSITIVE)
    distribution: Literal["constant", "normal", "lognormal", "exponential"] = "constant"
    cv: float = field(default=0.1, metadata=NON_NEGATIVE)
    stragglers: int = field(default=0, metadata={"within": Interval(0, np.inf, "[)", integer=True)})
    slowdown: float = field(default=3.0, metadata=POSITIVE)
    pause: float = field(default=0.0, metadata=UNIT)
    pause_s: float = field(default=1.0, metadata=NON_NEGATIVE)

    def __post_init__(self) -> None:
        check_fields(self)

    def sample_step_times(self, rng: np.random.Generator, workers: int, steps: int) -> Array:
        """Sample independent compute times.

        Args:
            rng: The source of randomness.
            workers: Number of workers.
            steps: Number of steps.

        Returns:
            Times in seconds, shape (steps, workers).
        """
        shape, spread = (steps, workers), np.sqrt(np.log1p(self.cv**2))
        if self.distribution == "normal":
            seconds = self.seconds * np.maximum(0, 1 + self.cv * rng.standard_normal(shape))
        elif self.distribution == "lognormal":
            seconds = self.seconds * np.exp(spread * rng.standard_normal(shape) - spread**2 / 2)
        elif self.distribution == "exponential":
            seconds = rng.exponential(self.seconds, shape)
        else:
            seconds = np.full(shape, self.seconds)
        seconds[:, : self.stragglers] *= self.slowdown
        if self.pause:
            seconds += self.pause_s * (rng.random(shape) < self.pause)
        return seconds
