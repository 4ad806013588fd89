"""The refusal of an optimizer's patterns that match no parameter."""

from __future__ import annotations

import pandas as pd
import pytest

import sparkdl
from sparkdl import DataSpec, optim
from sparkdl.errors import ConfigError
from sparkdl.tuning import search

ROWS = pd.DataFrame({"x": [float(i) for i in range(20)], "y": [0, 1] * 10})
SPEC = DataSpec(["x"], "y")
PATTERNS = {"rates": {"dense_1": 2.0, "dense_*/W": 3.0}, "exclude": ["*/b", "*/gamma"]}
OPTIONS = {"training": {"epochs": 1}, "workers": 1}


@pytest.mark.parametrize("optimizer", [optim.AdamW(**PATTERNS), PATTERNS], ids=["object", "overrides"])
def test_a_fit_names_an_unmatched_pattern_and_the_nearest_parameters(optimizer):
    with pytest.raises(ConfigError, match=r"optimizer.rates: 'dense_1' .*'dense_1/W'"):
        sparkdl.fit(ROWS, "mlp", SPEC, optimizer=optimizer, **OPTIONS)


def test_a_search_refuses_it_too():
    with pytest.raises(ConfigError, match=r"optimizer.exclude: 'bias'"):
        search(ROWS, "mlp", SPEC, {"optimizer.lr": [0.1]}, optimizer={"exclude": ["bias"]}, valid=ROWS, **OPTIONS)


def test_a_network_may_lack_a_whole_kind_of_parameter():
    optimizer = optim.AdamW(rates={"dense_1/W": 2.0, "table_embedding_*/numbers/w": 2.0}, exclude=["*/b", "*/gamma"])
    assert sparkdl.fit(ROWS, "mlp", SPEC, optimizer=optimizer, **OPTIONS).history
