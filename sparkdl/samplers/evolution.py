"""Neural architecture search by regularized evolution."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from sparkdl._base.fields import COUNT, Interval
from sparkdl._base.limits import MAX_TRIALS
from sparkdl.errors import InvalidValueError
from sparkdl.samplers import base
from sparkdl.samplers.mutations import mutate_layers

MUTATION_STREAM = 2  # random stream for mutations
TRIES = 50  # attempts to find a valid mutation within the size limit
LAYERS_KEY = "model.layers"


@dataclass(frozen=True)
class Evolution(base._CheckedSampler):
    """Architecture search by regularized evolution (Real et al. 2018, arXiv:1802.01548).

    The population starts as the given network and mutations of it. Each later trial mutates the winner of a tournament,
    and the oldest member leaves. A mutation changes a layer or resamples one key of the search space.

    Trial n picks its parent from trials n - population to n - population / 2. This limits concurrency to about half the
    population, and makes the result independent of the number of concurrent trials.

    Args:
        trials: Number of trials.
        population: Population size.
        sample: Tournament size.
        growth: Maximum operations of a candidate, as a multiple of the initial network's.
    """

    trials: int = field(default=100, metadata=base.TRIAL_COUNT)
    population: int = field(default=20, metadata={"within": Interval(2, MAX_TRIALS, integer=True)})
    sample: int = field(default=5, metadata=COUNT)
    growth: float = field(default=4.0, metadata={"within": Interval(1, math.inf, "[)")})

    def begin(self, problem: base.SearchProblem) -> base.NextTrial:
        """Start an evolutionary architecture search.

        Args:
            problem: The search space, the random seed and the layers of the initial network.

        Returns:
            A function that takes the finished and running trials and returns the next trial, or None if none can start.

        Raises:
            ValueError: If the network is not a sequential list of layers.
        """
        if not problem.layers:
            raise InvalidValueError(
                "Evolution needs a network that is a list of layers. Use a Sequential or a zoo model such as mlp."
            )
        return partial(self._propose_trial, problem)

    def _propose_trial(
        self, problem: base.SearchProblem, finished: Sequence[base.FinishedTrial], running: Collection[base.Trial]
    ) -> base.Trial | None:
        number = base.find_unused_trial_number(self.trials, finished, running)
        if number is None:
            return None
        if number < self.population:
            return base.Trial(number, self._create_initial_architecture(problem, number))
        youngest = number - self.population // 2
        alive = [result for result in finished if number - self.population <= result.trial.number < youngest]
        if len(alive) < self.population - self.population // 2:
            return None  # some possible parents are still running
        rng = problem.create_rng(MUTATION_STREAM, number)
        alive.sort(key=lambda result: result.trial.number)
        tournament = base.sort_trials_best_first([alive[i] for i in rng.permutation(len(alive))[: self.sample]])
        parent = tournament[0].trial.values if tournament else self._create_initial_architecture(problem, 0)
        return base.Trial(number, self._mutate(problem, parent, rng))

    def _create_initial_architecture(self, problem: base.SearchProblem, trial_number: int) -> base.Values:
        """Create a member of the initial population.

        Trial 0 is the base network. Later trials apply 1 to 3 mutations to the base network.
        """
        values: base.Values = {LAYERS_KEY: problem.layers}
        rng = problem.create_rng(MUTATION_STREAM, trial_number)
        for _ in range(rng.integers(1, 4) if trial_number else 0):
            values = self._mutate(problem, values, rng)
        return values

    def _mutate(self, problem: base.SearchProblem, values: base.Values, rng: np.random.Generator) -> base.Values:
        """Return a trial's hyperparameters with one layer or one searched value randomly changed.

        If no attempt gives a valid network within the compute budget, return `values` unchanged.
        """
        max_work = self.growth * (problem.work({LAYERS_KEY: problem.layers}) or math.inf)
        space = problem.space.distributions
        keys = [LAYERS_KEY, *space]
        for _ in range(TRIES):
            key = LAYERS_KEY if rng.random() < 0.5 else keys[rng.integers(len(keys))]
            if key == LAYERS_KEY:
                new = mutate_layers(values[LAYERS_KEY], rng)
            else:
                new = problem.space.distributions[key].value_at_quantile(rng.random())
            changed = {**values, key: new}
            work = problem.work(changed)
            if work is not None and work <= max_work and json.dumps(changed) != json.dumps(values):
                return changed
        return values
