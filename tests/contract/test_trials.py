"""A search with one trial gives the model of `fit`, for every recipe and every strategy."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import BestModel
from sparkdl.strategies.registry import STRATEGIES
from sparkdl.tuning import search
from tests.support.task_cases import CASES, ENCODER, make_pairs

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("one_core")]

SEED = 3
BRIEFLY = {"training": {"epochs": 2}}
TABLE = CASES["regression"].make_rows(520, 0)
VALUES = {"features": ["x", "z"], "label": "y", "task": "regression", "valid_fraction": 0.2}
PAIRS = make_pairs(120, 0)
TEXTS = PAIRS.append_column("y", pa.array(["card" in text for text in PAIRS["question"].to_pylist()]))
TEXT = {"features": ["question"], "label": "y", "valid_fraction": 0.2}
RECIPES = {
    "plain": (TABLE, "mlp", VALUES, BRIEFLY),
    "tabular": (TABLE, "tabular", CASES["quantile"].spec, BRIEFLY),
    "bagged": (CASES["classification"].make_rows(520, 0), "tabular", CASES["classification"].spec, {}),
    "text": (TEXTS, "tabular", TEXT | {"columns": {"question": {"kind": "text"}}}, BRIEFLY),
    "frozen": (TEXTS, "tabular", TEXT | {"columns": {"question": ENCODER | {"tune": "frozen"}}}, BRIEFLY),
    "fine-tuning": (TEXTS, "tabular", TEXT | {"columns": {"question": ENCODER}}, BRIEFLY),
    "pairs": (PAIRS, "tabular", CASES["text_pairs"].spec | {"valid_fraction": 0.2}, BRIEFLY),
    "own network": (TABLE, "tabular", CASES["own_network"].spec, BRIEFLY),
    "anomaly": (TABLE, CASES["anomaly"].model, CASES["anomaly"].spec, BRIEFLY),
    "autoencoder": (TABLE, "autoencoder", CASES["autoencoder"].spec, BRIEFLY),
    **{
        name: (CASES[name].make_rows(520, 0), "tabular", CASES[name].spec, BRIEFLY)
        for name in ("forecasting", "recommendation")
    },
}
# The options and the worker count with which a strategy gives the same result in every run.
REPEATABLE = {
    "auto": ({}, 2),
    "tree_aggregate": ({}, 2),
    "allreduce": ({}, 2),
    "model_averaging": ({}, 2),
    "gossip": ({}, 2),
    "hogwild": ({}, 1),
    "parameter_server": ({}, 1),
    "model_parallel": ({}, 2),
    "distbelief": ({"consistency": "bsp"}, 2),
    "multi_site": ({}, 2),
    "lbfgs": ({}, 2),
}


def assert_trial_equals_fit(rows, net, spec, options, workers=1):
    space = {"training.seed": [SEED]}
    found = search(rows, net, spec, space, sampler="grid", slots=1, workers=workers, on_trial=lambda _: None, **options)
    training = options.get("training", {}) | {"seed": SEED}
    callbacks = [] if not options else [BestModel(found.monitor)]  # a default fit already keeps its best epoch
    fitted = sparkdl.fit(rows, net, spec, workers=workers, callbacks=callbacks, **options | {"training": training})
    assert found.model.model == fitted.model
    np.testing.assert_array_equal(found.model.params, fitted.params)
    assert found.model.verdict == fitted.verdict
    return fitted


@pytest.mark.parametrize("recipe", RECIPES)
def test_one_trial_equals_a_fit_of_each_recipe(recipe):
    fitted = assert_trial_equals_fit(*RECIPES[recipe])
    assert fitted.verdict.bags == (5 if recipe == "bagged" else 1)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_one_trial_equals_a_fit_with_each_strategy(strategy):
    options, workers = REPEATABLE[strategy]
    net = [sparkdl.nn.Dense(8), sparkdl.nn.Tanh(), sparkdl.nn.Dense(1)]
    assert_trial_equals_fit(TABLE, net, VALUES, BRIEFLY | {"strategy": {"name": strategy, **options}}, workers)
