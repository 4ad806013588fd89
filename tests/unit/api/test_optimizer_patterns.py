"""The warning about an optimizer's patterns that match no parameter."""

from __future__ import annotations

import pandas as pd
import pytest

import sparkdl
from sparkdl import DataSpec, optim
from sparkdl.tuning import search

ROWS = pd.DataFrame({"x": [float(i) for i in range(20)], "y": [0, 1] * 10})
SPEC = DataSpec(["x"], "y")
PATTERNS = {"rates": {"dense_1": 2.0, "dense_*/W": 3.0}, "exclude": ["*/b", "*/gamma"]}
OPTIONS = {"training": {"epochs": 1}, "workers": 1}


def list_warnings(caplog):
    return [message for message in caplog.messages if "matches no parameter" in message]


@pytest.mark.parametrize("optimizer", [optim.AdamW(**PATTERNS), PATTERNS], ids=["object", "overrides"])
def test_a_fit_names_unmatched_patterns_and_the_nearest_parameters(optimizer, caplog):
    sparkdl.fit(ROWS, "mlp", SPEC, optimizer=optimizer, **OPTIONS)
    rates, exclude = list_warnings(caplog)
    assert "optimizer.rates: 'dense_1'" in rates
    assert "dense_1/W" in rates
    assert "optimizer.exclude: '*/gamma'" in exclude


def test_a_search_warns_once(caplog):
    search(ROWS, "mlp", SPEC, {"optimizer.lr": [0.1, 0.2]}, optimizer=PATTERNS, sampler="grid", valid=ROWS, **OPTIONS)
    assert len(list_warnings(caplog)) == 2


def test_the_patterns_of_a_default_optimizer_are_not_reported(caplog):
    sparkdl.fit(ROWS.assign(x=["a", "b"] * 10), "tabular", SPEC, optimizer={"lr": 0.01}, **OPTIONS)
    assert not list_warnings(caplog)
