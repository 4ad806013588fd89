"""Conversion, validation and copying of estimator params, without a JVM."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import numpy as np
import pandas as pd
import pytest
from pyspark.ml.param import Param

from sparkdl import Callback, EarlyStopping, Training
from sparkdl.config.choices import ModelConfig
from sparkdl.errors import ConfigError
from sparkdl.ml import NeuralNetworkClassifier, NeuralNetworkRegressor
from sparkdl.ml.objects import build_param_object, make_param_converter
from sparkdl.nn import MSE, Dense, Huber, ReLU, Sequential, SoftmaxCrossEntropy
from sparkdl.nn.zoo import mlp
from sparkdl.optim import SGD, Adam, Clip, Cosine, Schedule, WarmUp
from sparkdl.strategies import AllReduce, Gossip
from sparkdl.train import TimeBudget
from sparkdl.train.metrics import AUC

ESTIMATORS = [NeuralNetworkClassifier, NeuralNetworkRegressor]


@pytest.mark.parametrize("cls", ESTIMATORS)
def test_params_belong_to_their_stage_and_have_getters_and_setters(cls: Any) -> None:
    stage = cls()
    assert stage.uid.startswith(f"{cls.__name__}_")
    assert stage.params
    for param in stage.params:
        assert isinstance(param, Param)
        assert param.parent == stage.uid
        name = param.name[0].upper() + param.name[1:]
        assert callable(getattr(stage, f"get{name}"))
        assert callable(getattr(stage, f"set{name}"))
    assert stage.getFeaturesCol() == "features"
    assert (stage.getLabelCol(), stage.getPredictionCol(), stage.getSeed()) == ("label", "prediction", 0)
    assert not stage.isDefined("maxIter")
    assert stage.setMaxIter(3) is stage
    assert (stage.getMaxIter(), stage.isSet(stage.maxIter)) == (3, True)
    assert "maxIter: maximum number of epochs" in stage.explainParams()


@pytest.mark.parametrize("cls", ESTIMATORS)
def test_constructor_is_keyword_only(cls: Any) -> None:
    stage = cls(maxIter=5, labelCol="y", weightCol=None)
    assert (stage.getMaxIter(), stage.getLabelCol(), stage.isSet("weightCol")) == (5, "y", False)
    assert stage.setParams(labelCol="z").getMaxIter() == 5
    with pytest.raises(TypeError, match="forces keyword arguments"):
        cls("y")
    with pytest.raises(TypeError, match="max_iter"):
        cls(max_iter=3)


@pytest.mark.parametrize("cls", ESTIMATORS)
def test_copy_keeps_the_uid_and_has_independent_values(cls: Any) -> None:
    stage = cls(maxIter=5)
    other = stage.copy({stage.batchSize: 8, stage.maxIter: 2})
    assert other.uid == stage.uid
    assert (other.getMaxIter(), other.getBatchSize()) == (2, 8)
    assert (stage.getMaxIter(), stage.isDefined("batchSize")) == (5, False)


def test_values_are_converted_to_plain_numbers() -> None:
    stage = NeuralNetworkClassifier(maxIter=np.int64(3), stepSize=np.float64(0.5), thresholds=np.array([0.5, 0.5]))
    for value in (stage.getMaxIter(), stage.getStepSize(), stage.getThresholds()[0]):
        assert type(value) in (int, float)
    assert NeuralNetworkClassifier(featuresCol=pd.Index(["a", "b"])).getFeaturesCol() == ["a", "b"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"numWorkers": 0}, "numWorkers must be an integer >= 1; got 0"),
        ({"numWorkers": -1}, "numWorkers must be an integer >= 1; got -1"),
        ({"maxIter": 0}, "maxIter must be an integer >= 1; got 0"),
        ({"solver": "gd"}, 'For gradient descent, set optimizer="sgd"'),
        ({"layers": [3]}, "layers must list at least two positive sizes"),
        ({"maxIter": "many"}, '"maxIter"'),
        ({"featuresCol": [1]}, '"featuresCol"'),
        ({"optimizer": "adm"}, "estimator: optimizer.name must be one of .* Did you mean .adam"),
        ({"optimizer": {"name": "adam", "lr": -1}}, r"optimizer\.lr must be a number > 0; got -1"),
        ({"optimizer": MSE()}, '"optimizer".*optimizer must be .* a name or a dict; got MSE'),
        ({"network": "reznet"}, "network must be one of .* Did you mean .resnet"),
        ({"network": 3}, "network must be a name, layers"),
        ({"network": "nowhere:net"}, "names the module nowhere, which cannot be imported"),
        ({"training": {"clip_nrm": 1}}, "unknown key training.clip_nrm; did you mean training.clip_norm?"),
        ({"data": {"features": ["x"]}}, "unknown key data.features"),
        ({"callbacks": ["early_stoping"]}, r"callbacks\[0\]\.name must be one of"),
    ],
    ids=str,
)
def test_invalid_values_are_rejected_when_set(given: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        NeuralNetworkClassifier(**given)


@dataclass(frozen=True)
class Halving(Schedule):
    """A custom schedule."""

    def compute_lr_factor(self, *_: Any) -> float:
        return 0.5


@dataclass(frozen=True)
class Doubled(ReLU):
    """A custom layer."""


@dataclass(frozen=True)
class CustomLoss(MSE):
    """A custom loss."""


@pytest.mark.parametrize(
    ("name", "given", "meant"),
    [
        ("optimizer", "sgd", SGD()),
        ("optimizer", {"name": "adam", "lr": 0.5}, Adam(0.5)),
        ("optimizer", Adam(0.5), Adam(0.5)),
        ("schedule", {"name": "cosine", "warmup_steps": 5}, WarmUp(steps=5, then=Cosine())),
        ("training", Training(epochs=10, batch_size=32), {"epochs": 10, "batch_size": 32}),
        ("loss", "huber", Huber()),
        ("loss", SoftmaxCrossEntropy(label_smoothing=0.1), SoftmaxCrossEntropy(label_smoothing=0.1)),
        ("loss", CustomLoss(), CustomLoss()),
        ("strategy", "allreduce", AllReduce()),
        ("strategy", Gossip(), Gossip()),
        ("network", "mlp", "mlp"),
        ("network", {"name": "mlp", "hidden": [8]}, ModelConfig("mlp", args={"hidden": (8,)})),
        ("network", ["relu", {"kind": "dense", "units": 2}], Sequential((ReLU(), Dense(2)))),
        ("network", Sequential((Doubled(), Dense(2))), Sequential((Doubled(), Dense(2)))),
        ("network", "sparkdl.nn.zoo:mlp", ModelConfig(function="sparkdl.nn.zoo:mlp")),
        ("network", mlp, ModelConfig(function="sparkdl.nn.zoo.mlp:mlp")),
        ("data", {"standardize": True, "shape": (2, 3)}, {"standardize": True, "shape": [2, 3]}),
        (
            "training",
            {"epochs": 10, "metrics": [AUC()]},
            {"epochs": 10, "metrics": [{"name": "auc", "bins": AUC().bins}]},
        ),
        ("training", Training(batch_size=8, clip=Clip(norm=1.0)), {"batch_size": 8, "clip_norm": 1.0}),
        (
            "callbacks",
            [EarlyStopping(patience=2), {"name": "time_budget", "seconds": 5}],
            [EarlyStopping(patience=2), TimeBudget(5)],
        ),
    ],
)
def test_param_values_round_trip_through_json(name: str, given: Any, meant: Any) -> None:
    """CrossValidator saves its parameter grid as JSON without going through our writer."""
    value = make_param_converter(name)(given)
    assert json.loads(json.dumps(value)) == value
    assert make_param_converter(name)(value) == value
    assert build_param_object(name, value) == meant


@pytest.mark.parametrize(
    ("name", "value"),
    [("network", lambda shape, outputs: Dense(outputs)), ("schedule", Halving()), ("callbacks", [Callback()])],
    ids=["network", "schedule", "callbacks"],
)
def test_unserializable_values_are_kept_as_objects(name: str, value: Any) -> None:
    assert build_param_object(name, make_param_converter(name)(value)) == value


def test_nested_dict_values_are_validated() -> None:
    with pytest.raises(ConfigError, match=r"training\.metrics\[0\] must be a name or a dict"):
        NeuralNetworkClassifier(training={"metrics": [3]})
