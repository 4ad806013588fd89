"""Networks that descend from one another."""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from sparkdl.errors import InvalidValueError
from sparkdl.fields import COUNT, Interval, check_fields
from sparkdl.samplers.base import Finished, NextTrial, SearchProblem, Trial, Values, by_cost, first_new
from sparkdl.samplers.mutations import mutated

__all__ = ["LAYERS_KEY", "Evolution"]

BREED = 2  # purpose of the generator that changes networks
TRIES = 50  # to find a change that gives a network, and one that is not too large
LAYERS_KEY = "model.layers"


@dataclass(frozen=True)
class Evolution:
    """Regularised evolution over the layers of a network (Real et al. 2018, arXiv:1802.01548).

    The first `population` trials are the given network and changes of it. Each later one is a change of the best of
    `sample` networks that are drawn from the population, which a network leaves by its age, however good it is. Where
    the search has a space, a change may also be a new value of one of its keys.

    growth: how many times the given network's operations a network may take.

    Trial n descends from trials n - population to n - population / 2. So at most population / 2 trials run at a time,
    and the same seed gives the same networks whatever the number of slots.
    """

    trials: int = field(default=100, metadata=COUNT)
    population: int = field(default=20, metadata={"within": Interval(2, math.inf, "[)", integer=True)})
    sample: int = field(default=5, metadata=COUNT)
    growth: float = field(default=4.0, metadata={"within": Interval(1, math.inf, "[)")})

    def __post_init__(self) -> None:
        check_fields(self)

    def begin(self, problem: SearchProblem) -> NextTrial:
        """As `Sampler.begin`."""
        if not problem.layers:
            raise InvalidValueError(
                "Evolution changes the layers of a network, and this one is no list of layers. Name one of the "
                "zoo that is, such as mlp or cnn, or list the layers."
            )
        return partial(self._next_trial, problem)

    def _next_trial(
        self, problem: SearchProblem, finished: Sequence[Finished], running: Collection[Trial]
    ) -> Trial | None:
        number = first_new(self.trials, finished, running)
        if number is None:
            return None
        if number < self.population:
            return Trial(number, self._founder(problem, number))
        youngest = number - self.population // 2
        alive = [found for found in finished if number - self.population <= found.trial.number < youngest]
        if len(alive) < self.population - self.population // 2:
            return None  # some of them still run
        rng = problem.rng(BREED, number)
        alive.sort(key=lambda found: found.trial.number)
        drawn = by_cost([alive[i] for i in rng.permutation(len(alive))[: self.sample]])
        parent = drawn[0].trial.values if drawn else self._founder(problem, 0)
        return Trial(number, self._changed(problem, parent, rng))

    def _founder(self, problem: SearchProblem, number: int) -> Values:
        """The given network, or it with one to three changes."""
        values: Values = {LAYERS_KEY: problem.layers}
        rng = problem.rng(BREED, number)
        for _ in range(rng.integers(1, 4) if number else 0):
            values = self._changed(problem, values, rng)
        return values

    def _changed(self, problem: SearchProblem, values: Values, rng: np.random.Generator) -> Values:
        """With one change that gives a network of no more than the permitted operations; else as they are."""
        most = self.growth * (problem.work({LAYERS_KEY: problem.layers}) or math.inf)
        space = problem.space.distributions
        keys = [LAYERS_KEY, *space]
        for _ in range(TRIES):
            key = LAYERS_KEY if rng.random() < 0.5 else keys[rng.integers(len(keys))]
            new = (
                mutated(values[LAYERS_KEY], rng)
                if key == LAYERS_KEY
                else problem.space.distributions[key].at(rng.random())
            )
            changed = {**values, key: new}
            work = problem.work(changed)
            if work is not None and work <= most and json.dumps(changed) != json.dumps(values):
                return changed
        return values
