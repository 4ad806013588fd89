"""Population-based training, which adapts hyperparameters during training."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from sparkdl._base.fields import UNIT, Interval
from sparkdl._base.limits import MAX_TRIALS
from sparkdl.samplers import base

EXPLORE = 1  # random stream for perturbations
FACTORS = (0.8, 1.2)  # perturbation factors from the paper


@dataclass(frozen=True)
class PopulationBased(base._CheckedSampler):
    """Population-based training (Jaderberg et al. 2017, arXiv:1711.09846).

    After each round, the worst members copy the weights, optimizer state and hyperparameters of one of the best, then
    perturb the continuous hyperparameters. Integers and choices may define the architecture, so they are copied
    unchanged. Rounds are synchronous, which makes the result independent of the number of concurrent trials.

    Args:
        members: Population size.
        steps: Number of rounds into which the epochs are divided.
        quantile: Fraction of members that count as the best, and as the worst.
        resample: Probability of resampling a value instead of multiplying it by 0.8 or 1.2.
    """

    members: int = field(default=8, metadata={"within": Interval(2, MAX_TRIALS, integer=True)})
    steps: int = field(default=8, metadata=base.TRIAL_COUNT)
    quantile: float = field(default=0.25, metadata={"within": Interval(0, 0.5, "(]")})
    resample: float = field(default=0.25, metadata=UNIT)

    def begin(self, problem: base.SearchProblem) -> base.NextTrial:
        """Start population-based training.

        Args:
            problem: The search space and the random seed.

        Returns:
            A function that takes the finished and running trials and returns the next trial, or None if none can start.
        """
        return partial(self._propose_trial, problem)

    def _propose_trial(
        self, problem: base.SearchProblem, finished: Sequence[base.FinishedTrial], running: Collection[base.Trial]
    ) -> base.Trial | None:
        started = {result.trial.key for result in finished} | {trial.key for trial in running}
        for step in range(1, self.steps + 1):
            share = step / self.steps
            missing = [number for number in range(self.members) if (number, share) not in started]
            if missing and step == 1:
                return base.Trial(missing[0], problem.sample_hyperparameters(missing[0]), share)
            if missing:
                previous_round = [result for result in finished if result.trial.share == (step - 1) / self.steps]
                if len(previous_round) == self.members:
                    return self._create_next_trial_for_member(problem, missing[0], step, previous_round)
                return None
        return None

    def _create_next_trial_for_member(
        self, problem: base.SearchProblem, member: int, round_number: int, previous_round: Sequence[base.FinishedTrial]
    ) -> base.Trial | None:
        """Create a population member's next trial, which resumes its own checkpoint or that of a better member."""
        ranked = base.sort_trials_best_first(previous_round)
        if not ranked:  # every trial has failed
            return None
        count = max(1, int(self.quantile * self.members))
        rank = next((i for i, result in enumerate(ranked) if result.trial.number == member), self.members)
        share = round_number / self.steps
        if rank < self.members - count:
            trial = ranked[rank].trial
            return base.Trial(member, trial.values, share, trial.key)
        rng = problem.create_rng(EXPLORE, member, round_number)
        best = ranked[:count]
        trial = best[rng.integers(len(best))].trial
        return base.Trial(member, self._perturb_hyperparameters(problem, trial.values, rng), share, trial.key)

    def _perturb_hyperparameters(
        self, problem: base.SearchProblem, values: base.Values, rng: np.random.Generator
    ) -> base.Values:
        changed = dict(values)
        for key, distribution in problem.space.distributions.items():
            if distribution.continuous:
                resample_draw, u, factor_draw = rng.random(3)
                factor = FACTORS[int(factor_draw * len(FACTORS))]
                if resample_draw < self.resample:
                    changed[key] = distribution.value_at_quantile(u)
                else:
                    changed[key] = distribution.scale_and_clip(values[key], factor)
        return changed
