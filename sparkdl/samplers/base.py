"""The Sampler interface, which chooses the next trial from the finished and running ones."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np

from sparkdl._base.fields import Interval, check_fields
from sparkdl._base.limits import MAX_TRIALS
from sparkdl.samplers.space import Space

DRAW = 0  # random stream that offsets the quasi-random sequence
TRIAL_COUNT = {"within": Interval(1, MAX_TRIALS, integer=True)}

Values = Mapping[str, Any]


class Trial(NamedTuple):
    """One set of hyperparameters to train.

    Args:
        number: Trial id.
        values: Hyperparameter values by configuration key. Empty if the trial runs the base configuration.
        share: Fraction of the total epochs to train up to.
        source: The `key` of the trial whose checkpoint this one continues from, if any.
    """

    number: int
    values: Values
    share: float = 1.0
    source: tuple[int, float] | None = None

    @property
    def key(self) -> tuple[int, float]:
        """The pair (trial number, fraction of the total epochs), which identifies a trial's result and checkpoint."""
        return self.number, self.share


class FinishedTrial(NamedTuple):
    """The result of a finished trial.

    Attributes:
        trial: The trial that was run.
        cost: Objective value. Lower is better, and infinity marks a failure.
    """

    trial: Trial
    cost: float


@dataclass(frozen=True)
class SearchProblem:
    """The information about a search that a sampler receives.

    Args:
        space: The search space.
        seed: Random seed.
        as_given: Whether the base configuration is complete, so that it can run as a baseline trial.
        layers: The initial network's layers as configuration dicts, for architecture search.
        work: Function from hyperparameter values to the operation count of one sample's forward pass, or to None
            if the values give no valid network within the search's limits.
    """

    space: Space
    seed: int = 0
    as_given: bool = True
    layers: tuple[Mapping[str, Any], ...] = ()
    work: Callable[[Values], float | None] = field(default=lambda values: 0.0)

    def sample_hyperparameters(self, trial_number: int) -> Values:
        """Sample a trial's hyperparameters. The result depends only on the trial number and the seed.

        Args:
            trial_number: Trial number, counted from 0.

        Returns:
            Hyperparameter values by key.
        """
        shift = self.create_rng(DRAW).random(len(self.space.distributions)).tolist()
        return self.space.sample_hyperparameters(trial_number, shift)

    def choose_trial_hyperparameters(self, trial_number: int) -> Values:
        """Return a trial's sampled hyperparameters.

        If the user's configuration is complete, trial 0 runs it unchanged and gets an empty dict.

        Args:
            trial_number: Trial number, counted from 0.

        Returns:
            Hyperparameter values by key.
        """
        return {} if self.as_given and trial_number == 0 else self.sample_hyperparameters(trial_number)

    def create_rng(self, *purpose: int) -> np.random.Generator:
        """Create a NumPy random generator from the search seed.

        Args:
            *purpose: Integers appended to the seed. Different values give independent random streams.
        """
        return np.random.default_rng((self.seed, *purpose))


NextTrial = Callable[[Sequence[FinishedTrial], Collection[Trial]], Trial | None]


class Sampler(Protocol):
    """Interface of hyperparameter search algorithms. Implementations are frozen dataclasses."""

    def begin(self, problem: SearchProblem) -> NextTrial:
        """Start a search.

        Args:
            problem: The search space and seed.

        Returns:
            A function `(finished, running) -> Trial | None`. None means that no trial can start now, which ends the
                search if none is running. The result must depend only on the arguments, so that a search can resume.

        Raises:
            ValueError: If the algorithm does not support the problem.
        """


class _CheckedSampler:
    """Base class of the built-in samplers, which checks their fields against the declared ranges."""

    def __post_init__(self) -> None:
        check_fields(self)


def find_unused_trial_number(count: int, finished: Sequence[FinishedTrial], running: Collection[Trial]) -> int | None:
    """Return the lowest unused trial number below `count`, or None if all are used."""
    taken = {result.trial.number for result in finished} | {trial.number for trial in running}
    return next((number for number in range(count) if number not in taken), None)


def sort_trials_best_first(finished: Sequence[FinishedTrial]) -> list[FinishedTrial]:
    """Sort the successful trials from best to worst, breaking ties by trial number."""
    return sorted((f for f in finished if f.cost < math.inf), key=lambda f: (f.cost, f.trial.number))
