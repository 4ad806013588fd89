"""Search algorithms, driven by synthetic results that arrive in random order."""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from sparkdl._base.codec.location import ConfigLocation
from sparkdl.config.choices import SCHEMA
from sparkdl.nn import Dense, Layer, Model, Sequential, SoftmaxCrossEntropy
from sparkdl.nn.codec import encode
from sparkdl.nn.zoo import cnn
from sparkdl.samplers import FinishedTrial, Sampler, SearchProblem, Trial
from sparkdl.samplers.evolution import LAYERS_KEY
from sparkdl.samplers.mutations import mutate_layers
from sparkdl.samplers.space import Space
from sparkdl.tuning import Evolution, GridSearch, Integers, LogUniform, PopulationBased, RandomSearch, SuccessiveHalving

SPACE = Space.from_dict({"optimizer.lr": LogUniform(1e-4, 1), "model.units": Integers(4, 64), "loss": ["a", "b"]})
PROBLEM = SearchProblem(SPACE, seed=3)
LAYERS = tuple(encode(layer) for layer in cnn((8, 8, 1), 10, filters=(8, 16), hidden=32).layers)  # type: ignore[attr-defined]


def work(values: Any) -> float | None:
    """Operations of a network for images of 8 x 8 pixels, or None where there is no such network."""
    return count_operations(json.dumps(values.get(LAYERS_KEY, LAYERS)))


@functools.cache
def count_operations(layers_json: str) -> float | None:
    layers = SCHEMA.convert(tuple[Layer, ...], json.loads(layers_json), ConfigLocation("test", "layers"))
    try:
        return float(Model(Sequential(layers), SoftmaxCrossEntropy(), (8, 8, 1)).net.estimate_cost((8, 8, 1)).work)
    except ValueError:
        return None


NETWORKS = SearchProblem(Space(), 3, layers=LAYERS, work=work)


def distance(trial: Trial) -> float:
    """Synthetic cost that is lowest at a learning rate of 0.01 and falls with longer training."""
    return abs(math.log10(trial.values.get("optimizer.lr", 1.0)) + 2) - trial.share


def play(
    sampler: Sampler,
    problem: SearchProblem,
    cost: Callable[[Trial], float] = distance,
    slots: int = 1,
    done: list[FinishedTrial] | None = None,
    most: int = 10_000,
) -> list[FinishedTrial]:
    """Simulate a search in which the running trials finish in random order."""
    rng, next_trial = np.random.default_rng(slots), sampler.begin(problem)
    finished, running = list(done or []), list[Trial]()
    while len(finished) < most:
        while len(running) < slots and (trial := next_trial(finished, running)) is not None:
            assert trial.key not in {t.key for t in running} | {f.trial.key for f in finished}
            if trial.source is not None:
                assert trial.source in {f.trial.key for f in finished}
            running.append(trial)
        if not running:
            break
        trial = running.pop(rng.integers(len(running)))
        finished.append(FinishedTrial(trial, cost(trial)))
    return finished


SAMPLERS = {
    "random": (RandomSearch(12), PROBLEM),
    "grid": (GridSearch(2), PROBLEM),
    "population": (PopulationBased(6, 4), PROBLEM),
    "evolution": (Evolution(30, population=10), NETWORKS),
}


@pytest.mark.parametrize("name", SAMPLERS)
def test_number_of_slots_changes_no_trial(name: str) -> None:
    sampler, problem = SAMPLERS[name]

    def cost(trial: Trial) -> float:
        return distance(trial) if name != "evolution" else abs((work(trial.values) or 0) - 50_000)

    results = [{f.trial.key: f.trial for f in play(sampler, problem, cost, slots)} for slots in (1, 2, 5)]
    assert results[0] == results[1] == results[2]


@pytest.mark.parametrize("name", [*SAMPLERS, "asha"])
def test_search_resumes_from_records(name: str) -> None:
    sampler, problem = SAMPLERS.get(name, (SuccessiveHalving(20), PROBLEM))
    whole = play(sampler, problem)
    for cut in range(0, len(whole), 5):
        assert play(sampler, problem, done=whole[:cut]) == whole


def test_first_random_trial_is_baseline() -> None:
    trials = [results.trial for results in play(RandomSearch(4), PROBLEM)]
    assert trials[0].values == {}
    assert all(trial.values.keys() == SPACE.distributions.keys() for trial in trials[1:])
    other = play(RandomSearch(4), replace(PROBLEM, seed=4))
    assert all(a.trial.values != b for a, b in zip(other[1:], [t.values for t in trials[1:]], strict=True))


def test_grid_has_every_combination_once() -> None:
    values = [tuple(results.trial.values.values()) for results in play(GridSearch(2), PROBLEM)]
    assert sorted(values) == [(lr, units, loss) for lr in (1e-4, 1.0) for units in (4, 64) for loss in ("a", "b")]


def test_halving_promotes_the_best_half_as_soon_as_it_is_known() -> None:
    costs = [3.0, 1.0, 2.0, 0.0]
    results = play(SuccessiveHalving(4, reduction=2, rungs=2), PROBLEM, lambda trial: costs[trial.number])
    assert [f.trial.key for f in results] == [(0, 0.5), (1, 0.5), (1, 1.0), (2, 0.5), (3, 0.5), (3, 1.0)]
    assert results[2].trial.source == (1, 0.5)
    assert results[2].trial.values == results[1].trial.values


@pytest.mark.parametrize("slots", [1, 8])
def test_halving_trains_few_to_the_end_and_the_best_among_them(slots: int) -> None:
    results = play(SuccessiveHalving(64), PROBLEM, slots=slots)
    ends = {f.trial.number for f in results if f.trial.share == 1}
    best = min((f for f in results if f.trial.share == 1 / 16), key=lambda f: f.cost)
    assert best.trial.number in ends
    assert 4 <= len(ends) <= 8
    shares = {f.trial.number: f.trial.share for f in sorted(results, key=lambda f: f.trial.share)}
    assert len(shares) == 64
    assert sum(shares.values()) < 16  # whole trainings, for 64 trials


def test_halving_always_completes_one_trial() -> None:
    results = play(SuccessiveHalving(2), PROBLEM)
    assert [f.trial.share for f in results] == [1 / 16, 1 / 16, 1 / 4, 1]


@pytest.mark.parametrize("sampler", [SuccessiveHalving(9), PopulationBased(4, 3), Evolution(12, population=4)], ids=str)
def test_search_of_which_every_trial_fails_ends(sampler: Sampler) -> None:
    problem = NETWORKS if isinstance(sampler, Evolution) else PROBLEM
    results = play(sampler, problem, lambda trial: math.inf, slots=2)
    assert {f.trial.source for f in results} == {None}


def test_worst_members_copy_best_members() -> None:
    results = play(PopulationBased(8, 3), PROBLEM)
    first = sorted((f for f in results if f.trial.share == 1 / 3), key=lambda f: f.cost)
    second = {f.trial.number: f.trial for f in results if f.trial.share == 2 / 3}
    best, rest, worst = ({f.trial.number for f in part} for part in (first[:2], first[:6], first[6:]))
    values = {f.trial.number: f.trial.values for f in first}
    assert all(second[n].source == (n, 1 / 3) and second[n].values == values[n] for n in rest)
    for n in worst:
        source = second[n].source
        assert source is not None
        assert source[0] in best
        old, new = values[source[0]], second[n].values
        assert new["optimizer.lr"] != old["optimizer.lr"]
        assert 1e-4 <= new["optimizer.lr"] <= 1
        assert (new["model.units"], new["loss"]) == (old["model.units"], old["loss"])


def test_evolution_beats_random_mutation() -> None:
    aim = 4 * (work({}) or 0)  # as large as a network may become

    def cost(trial: Trial) -> float:
        return abs((work(trial.values) or 0) - aim) / aim

    results = play(Evolution(80, population=16), NETWORKS, cost)
    assert results[0].trial.values == {LAYERS_KEY: LAYERS}
    assert all((work(f.trial.values) or math.inf) <= aim for f in results)
    early, late = (np.mean([f.cost for f in part]) for part in (results[:16], results[-16:]))
    assert late < early / 2


def test_evolution_needs_a_list_of_layers() -> None:
    with pytest.raises(ValueError, match="is a list of layers"):
        Evolution().begin(PROBLEM)


def test_mutations_keep_output_layer() -> None:
    layers, seen = LAYERS, set[str]()
    for seed in range(300):
        new = mutate_layers(layers, np.random.default_rng(seed))
        assert new != layers
        assert new[-1] == LAYERS[-1]
        seen.add(json.dumps(new))
        if work({LAYERS_KEY: new}) is not None and len(new) < 30:
            layers = new  # type: ignore[assignment]
    assert len(seen) > 250
    assert mutate_layers([encode(Dense(2))], np.random.default_rng(0)) == (encode(Dense(2)),)
