"""Random search and grid search."""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from sparkdl._base.limits import MAX_TRIALS, check_limit
from sparkdl.samplers.base import (
    TRIAL_COUNT,
    FinishedTrial,
    NextTrial,
    SearchProblem,
    Trial,
    _CheckedSampler,
    find_unused_trial_number,
)


@dataclass(frozen=True)
class RandomSearch(_CheckedSampler):
    """Quasi-random search (Bergstra and Bengio 2012). Trial 0 is the baseline configuration.

    Args:
        trials: Number of trials.
    """

    trials: int = field(default=32, metadata=TRIAL_COUNT)

    def begin(self, problem: SearchProblem) -> NextTrial:
        """Start a random search.

        Args:
            problem: The search space and the random seed.

        Returns:
            A function that takes the finished and running trials and returns the next trial, or None if none can start.
        """

        def next_trial(finished: Sequence[FinishedTrial], running: Collection[Trial]) -> Trial | None:
            number = find_unused_trial_number(self.trials, finished, running)
            return None if number is None else Trial(number, problem.choose_trial_hyperparameters(number))

        return next_trial


@dataclass(frozen=True)
class GridSearch(_CheckedSampler):
    """Exhaustive search over all combinations of values.

    Args:
        points: Number of values taken from each range, including its bounds. Lists are used in full.
    """

    points: int = field(default=3, metadata=TRIAL_COUNT)

    def begin(self, problem: SearchProblem) -> NextTrial:
        """Start a grid search.

        Args:
            problem: The search space and the random seed.

        Returns:
            A function that takes the finished and running trials and returns the next trial, or None if none can start.

        Raises:
            ConfigError: If the grid has too many points.
        """
        space = problem.space.distributions
        axes = [distribution.get_grid_values(self.points) for distribution in space.values()]
        check_limit("The number of grid points in tune.space", math.prod(map(len, axes)), MAX_TRIALS)
        combinations = list(itertools.product(*axes))

        def next_trial(finished: Sequence[FinishedTrial], running: Collection[Trial]) -> Trial | None:
            number = find_unused_trial_number(len(combinations), finished, running)
            return None if number is None else Trial(number, dict(zip(space, combinations[number], strict=True)))

        return next_trial
