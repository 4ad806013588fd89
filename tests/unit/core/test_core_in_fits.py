"""The README's four words are strategy names, and a change in the core changes a fit."""

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import config
from sparkdl.comm import collectives
from sparkdl.core import gossip, ring_allreduce
from sparkdl.errors import ConfigError
from sparkdl.ml import NeuralNetworkClassifier
from sparkdl.strategies import AllReduce, Gossip, ModelAveraging, TreeAggregate

WORDS = {"tree": TreeAggregate(), "ring": AllReduce("ring"), "averaging": ModelAveraging(), "gossip": Gossip()}
X = np.random.default_rng(0).normal(size=(96, 2))
ROWS = pd.DataFrame({"a": X[:, 0], "b": X[:, 1], "y": X.sum(axis=1) > 0})


def fit(strategy):
    spec = sparkdl.DataSpec(["a", "b"], "y")
    training = {"epochs": 2, "batch_size": 12}
    return sparkdl.fit(ROWS, {"name": "mlp", "hidden": [4]}, spec, training=training, strategy=strategy, workers=3)


def test_the_ring_sums_every_gradient(monkeypatch):
    calls = []
    compile_schedule = collectives.compile_schedule
    monkeypatch.setattr(collectives, "compile_schedule", lambda *args: calls.append(args) or compile_schedule(*args))
    model = fit("ring")
    sums = [schedule for schedule, _, _, count, _ in calls if count == model.params.size + 4]
    assert sums == [ring_allreduce.ring_schedule] * 3 * model.updates


def test_other_mixing_weights_change_a_fit(monkeypatch):
    usual = fit("gossip").params
    np.testing.assert_array_equal(fit("gossip").params, usual)
    monkeypatch.setattr(gossip, "compute_mixing_weight", lambda degree, peer_degree: 0.1)
    assert not np.allclose(fit("gossip").params, usual)


@pytest.mark.parametrize("word", WORDS)
def test_a_word_names_a_strategy_in_files_flags_and_estimators(word):
    data = {"train": "rows.csv", "features": ["a"], "label": "y"}
    assert config.from_dict({"data": data, "strategy": word}).strategy == WORDS[word]
    assert config.from_dict({"data": data, "strategy": {"name": word.title()}}).strategy == WORDS[word]
    assert config.load(None, [f"strategy={word}"], defaults={"data": data}).strategy == WORDS[word]
    by_word, by_object = (NeuralNetworkClassifier(strategy=each) for each in (word, WORDS[word]))
    assert by_word.getOrDefault("strategy") == by_object.getOrDefault("strategy")


def load(strategy, *overrides):
    data = {"train": "rows.csv", "features": ["a"], "label": "y"}
    return config.load(None, overrides, defaults={"data": data, "strategy": strategy}).strategy


def test_a_word_takes_options_and_yields_to_a_flag():
    assert load({"name": "ring", "bucket_mb": 2}) == AllReduce("ring", bucket_mb=2)
    assert load({"name": "ring", "bucket_mb": 2}, "strategy=tree") == TreeAggregate()
    assert load({"name": "allreduce", "algorithm": "star"}, "strategy=ring") == AllReduce("ring")
    assert load({"name": "gossip", "topology": "ring"}, "strategy.period=3").period == 3


@pytest.mark.parametrize(
    "arguments", [({"name": "ring", "algorithm": "star"},), ("auto", "strategy=ring", "strategy.algorithm=star")]
)
def test_the_ring_refuses_another_algorithm(arguments):
    with pytest.raises(ConfigError, match=r'strategy\.algorithm must be "ring"; got "star"'):
        load(*arguments)
