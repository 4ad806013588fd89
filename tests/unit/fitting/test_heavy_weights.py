"""The expected gradient is that of the weighted loss over all rows, however uneven the weights are."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import Callback, DataSpec, nn

pytestmark = pytest.mark.usefixtures("one_core")

RNG = np.random.default_rng(0)
Y = (np.arange(384) % 32 == 0) * 1
ROWS = pd.DataFrame({"a": 2 * Y - 1 + RNG.normal(0, 0.1, len(Y)), "y": Y, "w": np.where(Y, 310.0, 10.0)})
NET = [nn.Flatten(), nn.Dense(2, init=nn.Zeros())]
LR = 1e-7  # so small that all gradients of an epoch are taken at the initial weights
STEPS = 48
LOSSLESS = {"name": "top_k", "ratio": 1.0}
STRATEGIES = [
    {"name": "tree_aggregate"},
    {"name": "allreduce"},
    {"name": "allreduce", "shard_optimizer": True},
    {"name": "allreduce", "compressor": LOSSLESS},
    {"name": "model_averaging", "period": 4},
    {"name": "model_averaging", "period": 4, "through": "driver"},
    {"name": "gossip"},
    {"name": "parameter_server"},
    {"name": "parameter_server", "consistency": "bsp"},
    {"name": "parameter_server", "consistency": "bsp", "compressor": LOSSLESS},
    {"name": "parameter_server", "update_on": "workers"},
    {"name": "hogwild"},
    {"name": "model_parallel"},
]


def fit(weight="w", training=(), **options):
    training = {"epochs": 1, "batch_size": 8, "dtype": "float64", **dict(training)}
    options = {"workers": 1, "optimizer": {"name": "sgd", "lr": LR}, **options}
    return sparkdl.fit(ROWS, NET, DataSpec("a", "y", weight=weight), training=training, **options)


def measure_imbalance(model):
    """Return the change of the bias relative to that of the slope: 0 if the classes count equally, and -1 at worst."""
    _, slope, _, bias = model.params
    return bias / slope


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"training": {"virtual_workers": 2}},
        {"weight": None, "loss": nn.SoftmaxCrossEntropy(class_weights="balanced")},
        {"weight": None, "loss": nn.Focal(0.0, {0: 1, 1: 31})},
    ],
    ids=["samples", "virtual workers", "balanced", "focal"],
)
@pytest.mark.quick_sample
def test_an_epoch_adds_up_to_the_gradient_of_all_rows(options):
    model = fit(**options)
    slope = np.average((Y - 0.5) * ROWS.a, weights=ROWS.w)
    np.testing.assert_allclose(model.params / (LR * STEPS), [-slope, slope, 0, 0], atol=1e-4)
    assert model.history[0]["loss"] == pytest.approx(np.log(2), abs=1e-4)


@pytest.mark.parametrize("strategy", STRATEGIES, ids=lambda keys: "-".join([keys["name"], *list(keys)[1:]]))
@pytest.mark.quick_sample
def test_every_strategy_balances_the_classes(strategy):
    assert abs(measure_imbalance(fit(strategy=strategy, workers=2))) < 0.15


def test_the_loss_of_a_step_stays_its_weighted_mean():
    losses = []

    class Record(Callback):
        def step_end(self, run, logs):
            losses.append(logs["loss"])

    fit(callbacks=[Record()])
    assert losses == pytest.approx([np.log(2)] * STEPS, abs=1e-4)


@pytest.mark.long
def test_pytorch_divides_by_the_class_weights_of_each_minibatch():
    torch = pytest.importorskip("torch")
    assert measure_imbalance(fit(None, loss=torch.nn.CrossEntropyLoss(torch.tensor([1.0, 31.0])))) < -0.5


@pytest.mark.long
def test_all_bagged_networks_balance_the_classes():
    rng = np.random.default_rng(0)
    y = (np.arange(1200) % 60 == 0) * 1
    rows = pd.DataFrame({"a": rng.choice(["x", "z"], len(y)), "y": y, "w": np.where(y, 59.0, 1.0)})
    net = {"name": "tabular", "bags": 3, "members": 1, "hidden": 8}
    training = {"epochs": 2, "batch_size": 16}
    model = sparkdl.fit(rows, net, DataSpec("a", "y", weight="w"), training=training, workers=1)
    assert model.predict(rows)[:, 1].mean() == pytest.approx(0.5, abs=0.1)


@pytest.mark.parametrize("labels", [["b", "b", "a"], [1, 1, 0], [True, True, False]])
def test_a_series_of_class_weights_applies_by_label(labels):
    for counts in (pd.Series(labels).value_counts(), pd.DataFrame(labels).value_counts(), pd.Series([1, 2])):
        loss = nn.SoftmaxCrossEntropy(class_weights=2 / counts)
        assert loss.with_resolved_class_weights(sorted(set(labels))).class_weights == (2, 1)


@pytest.mark.parametrize("labels", [[0, 0, 1], [False, False, True]])
def test_a_series_whose_labels_look_like_positions_applies_by_label(labels):
    loss = nn.SoftmaxCrossEntropy(class_weights=2 / pd.Series(labels).value_counts())
    assert loss.with_resolved_class_weights([labels[-1], labels[0]]).class_weights == (2, 1)
