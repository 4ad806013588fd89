"""Optuna as a sampler. Skipped where it is not installed."""

from __future__ import annotations

import gc
import math
from pathlib import Path

import pytest
from test_samplers import PROBLEM, distance, play

from sparkdl.samplers import Trial
from sparkdl.tuning import OptunaSearch

optuna = pytest.importorskip("optuna")

pytestmark = pytest.mark.long


def test_optuna_learns_from_finished_trials() -> None:
    finished = play(OptunaSearch(40), PROBLEM, slots=2)
    early, late = (sorted(f.cost for f in part)[5] for part in (finished[:10], finished[-10:]))
    assert late < early
    assert {type(value) for value in finished[0].trial.values.values()} == {float, int, str}


def test_resumed_search_reports_earlier_trials_to_optuna(tmp_path: Path) -> None:
    def cost(trial: Trial) -> float:
        return math.inf if trial.number == 2 else distance(trial)

    for storage in (None, f"sqlite:///{tmp_path}/search.db"):
        sampler = OptunaSearch(9, storage=storage)
        before = play(sampler, PROBLEM, cost, most=5)
        finished = play(sampler, PROBLEM, cost, done=before)
        assert finished[:5] == before
        assert [f.trial.number for f in finished] == list(range(9))
    database = optuna.storages.RDBStorage(storage)
    study = optuna.load_study(study_name="sparkdl", storage=database)
    values = {t.user_attrs["sparkdl_trial"]: t.value for t in study.trials if t.state.name == "COMPLETE"}
    database.engine.dispose()
    gc.collect()  # an unclosed database warns
    expected = {f.trial.number: f.cost for f in finished if f.trial.number != 2}
    assert {n: values.get(n) for n in expected if n < 8} == {n: c for n, c in expected.items() if n < 8}


def test_wrong_names_and_options_are_rejected() -> None:
    with pytest.raises(ValueError, match=r"sampler must be one of .*TPESampler.*; got 'TPE'"):
        OptunaSearch(sampler="TPE").begin(PROBLEM)
    with pytest.raises(ValueError, match="options must be arguments of TPESampler"):
        OptunaSearch(options={"x": 1}).begin(PROBLEM)
