"""A default fit on few rows is never much worse than a simple model."""

from __future__ import annotations

import logging
import signal
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import Callback, DataSpec, nn
from sparkdl.errors import ConfigError, Interrupted
from sparkdl.fitting.run import held_out, shrinkage
from sparkdl.fitting.shards.sample import Rows
from sparkdl.train.interrupt import INTERRUPTED
from tests.support.spark_processes import ROOT

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = DataSpec(["x"], "y")
SMALL = {"name": "mlp", "hidden": [32]}


def make_noisy_rows(count, seed=0, width=60):
    """Return rows whose label is mostly noise, and whose five informative features hide among the others."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=(count, width)).astype(np.float32)
    value = x[:, :5].sum(axis=1) / 2 + rng.logistic(size=count)
    return pd.DataFrame({"x": list(x), "y": (value > 0) * 1, "value": 100 + 10 * value})


def fit(rows, net=SMALL, spec=SPEC, **options):
    return sparkdl.fit(rows, net, spec, **{"workers": 1} | options)


class KeepWeights(Callback):
    def end(self, run):
        self.params = run.params.copy()


@pytest.fixture(scope="module")
def noisy():
    kept = KeepWeights()
    return fit(make_noisy_rows(200), "mlp", callbacks=[kept]), kept.params


def test_noisy_rows_give_a_loss_near_that_of_a_constant_and_a_warning(noisy):
    model, unshrunk = noisy
    test = make_noisy_rows(2000, 1)
    assert replace(model, params=unshrunk).evaluate(test)["loss"] > 1.08 * np.log(2)
    assert model.evaluate(test)["loss"] < 1.02 * np.log(2)
    assert (model.data.train_rows, model.data.valid_rows) == (200, 0)
    assert any("overfits its 200 training rows" in warning for warning in model.verdict.warnings)


def test_a_classifier_gets_one_factor_on_its_logits_and_keeps_its_classes(noisy):
    model, unshrunk = noisy
    x = model.data.preprocess(np.stack(make_noisy_rows(200).x))
    before, after = (model.model.predict_raw(params, x) for params in (unshrunk, model.params))
    scale = (before * after).sum() / (before * before).sum()
    assert 0 < scale < 0.6
    np.testing.assert_allclose(after, scale * before, atol=1e-4)


def test_useless_logits_of_a_rare_class_shrink_toward_its_frequency():
    rng = np.random.default_rng(0)
    rows = held_out.HeldOut(4 * rng.normal(size=(400, 2)), (rng.random(400) < 0.1) * 1, np.ones(400))
    prior = np.log([[0.9, 0.1]])
    center, scale, _ = shrinkage.choose_shrinkage(nn.SoftmaxCrossEntropy(), rows, prior, is_classifier=True)
    assert center is prior
    assert scale < 0.1


@pytest.mark.parametrize("copies", [3, pytest.param(10, marks=pytest.mark.long)])
def test_copies_of_noisy_rows_are_held_out_together(copies):
    model = fit(pd.concat([make_noisy_rows(110)] * copies), epochs=10)
    assert model.evaluate(make_noisy_rows(1000, 1))["loss"] < 1.08 * np.log(2)


def test_only_rows_that_their_inputs_identify_count_as_copies():
    def find(x, y):
        return held_out.find_originals(Rows(np.repeat(x, 2, axis=0), y, np.ones(len(y))))

    numbers = np.random.default_rng(0).normal(size=(50, 3))
    labels = np.arange(50).repeat(2)
    np.testing.assert_array_equal(find(numbers, labels % 2), labels)
    assert find(numbers, np.arange(100) % 2) is None  # the labels of equal inputs differ
    assert find(np.eye(50), labels % 2) is None  # one category


@pytest.mark.long
def test_the_default_table_model_is_near_a_constant_on_noise():
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.normal(size=(1060, 6))).add_prefix("x").assign(y=rng.integers(0, 2, 1060))
    for seed in range(3):
        model = sparkdl.fit(rows[:60], label="y", training={"seed": seed}, workers=1)
        assert model.evaluate(rows[60:])["loss"] < 1.1 * np.log(2)


@pytest.mark.parametrize("true_scale", [0.3, 0.6, 1.0, 2.0])
def test_the_scale_is_the_slope_of_the_targets_on_the_outputs_up_to_one(true_scale):
    rng = np.random.default_rng(0)
    z = 5 + rng.normal(size=(4000, 1))
    y = 5 + true_scale * (z - 5) + 0.1 * rng.normal(size=z.shape)
    _, scale, _ = shrinkage.choose_shrinkage(nn.MSE(), held_out.HeldOut(z, y, np.ones(len(z))), np.full((1, 1), 5.0))
    assert scale == pytest.approx(min(true_scale, 1), abs=0.02)


def test_a_gain_that_chance_explains_keeps_the_outputs():
    z = np.ones((40, 1))
    y = z.copy()
    y[0] = -9  # one row makes 0.75 the best scale
    assert shrinkage.choose_shrinkage(nn.MSE(), held_out.HeldOut(z, y, np.ones(40)), np.zeros((1, 1))).scale == 1


@pytest.mark.parametrize("spec", [{}, {"valid_fraction": 0.3}, {"weight": "w"}, {"key": ["site"]}], ids=str)
def test_a_regression_on_noisy_rows_is_near_the_mean(spec):
    rows = make_noisy_rows(200).assign(w=np.arange(200) % 3, site=np.arange(200) % 25)
    test = make_noisy_rows(1000, 1).assign(w=1, site=0)
    model = fit(rows, spec=DataSpec(["x"], "value", **spec), loss="mse", epochs=10)
    assert model.evaluate(test)["mse"] < 1.08 * test.value.var()


def test_validation_rows_restore_an_epoch_before_the_overfitting():
    model = fit(make_noisy_rows(400), "mlp", replace(SPEC, valid_fraction=0.5), epochs=40)
    losses = model.history["val_loss"]
    assert model.saved_epoch == 1 + np.argmin(losses) < len(losses)


def test_images_with_random_labels_give_a_loss_near_that_of_a_constant():
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({"x": rng.normal(size=(400, 6, 6, 2)).tolist(), "y": rng.integers(0, 3, 400)})
    net = {"name": "cnn", "filters": [8], "hidden": 32, "batch_norm": True}
    model = fit(rows[:100], net, training={"augment": ["flip"]})
    assert model.evaluate(rows[100:])["loss"] < 1.06 * np.log(3)


@pytest.mark.parametrize("name", ["wide_deep", "deepfm", "dcn_v2"])
@pytest.mark.quick_sample
def test_networks_for_tables_absorb_the_factor(name):
    rng = np.random.default_rng(0)
    rows = pd.DataFrame(rng.integers(0, 30, (400, 3)).astype(str), columns=list("abc")).map("id {}".format)
    rows["y"] = rng.integers(0, 2, len(rows))
    model = fit(rows[:100], {"name": name, "hidden": [16], "dim": 4}, DataSpec(list("abc"), "y"), epochs=8)
    assert any("shrunk" in warning for warning in model.verdict.warnings)
    assert model.evaluate(rows[100:])["loss"] < 1.05 * np.log(2)


def test_many_copies_of_few_distinct_rows_keep_their_probabilities():
    rows = pd.DataFrame(
        {"x": np.repeat([0.0, 0.0, 1.0, 1.0], [90, 10, 10, 90]), "y": np.repeat([0, 1, 0, 1], [90, 10, 10, 90])}
    )
    np.testing.assert_allclose(fit(rows, "mlp").predict(np.array([[0.0], [1.0]]))[:, 1], [0.1, 0.9], atol=0.06)


@pytest.mark.parametrize(
    "options",
    [{"optimizer": "adam"}, {"training": {"recipe": False}}],
    ids=str,
)
def test_other_fits_keep_the_weights_of_their_last_step(options):
    kept = KeepWeights()
    np.testing.assert_array_equal(fit(make_noisy_rows(100), callbacks=[kept], **options).params, kept.params)


def test_repeating_a_finished_fit_gives_the_same_shrunken_model(tmp_path):
    first, again = (fit(make_noisy_rows(96), "mlp", checkpoints=tmp_path, epochs=8) for _ in range(2))
    assert any("shrunk" in warning for warning in first.verdict.warnings)
    np.testing.assert_array_equal(again.params, first.params)


def test_an_interrupt_of_the_folds_keeps_the_trained_network(monkeypatch):
    monkeypatch.setattr(
        held_out, "measure_statistics", lambda _, params, *rows: signal.raise_signal(signal.SIGINT) or params
    )
    kept = KeepWeights()
    with pytest.raises(Interrupted) as raised:
        fit(make_noisy_rows(100), callbacks=[kept], epochs=4)
    assert raised.value.result.stop_reason == INTERRUPTED
    np.testing.assert_array_equal(raised.value.result.params, kept.params)


def test_a_short_fit_with_small_batches_is_level_with_plain_training():
    train, test = (pd.read_parquet(ROOT / f"data/wine/{part}.parquet") for part in ("train", "test"))
    spec = DataSpec([name for name in train if name != "cultivar"], "cultivar", standardize=True)
    plain, default = (
        fit(train, {"name": "mlp", "hidden": [64, 64]}, spec, epochs=5, batch_size=8, training=own).evaluate(test)
        for own in ({"recipe": False}, {})
    )
    assert default["loss"] < 1.5 * plain["loss"]


def test_a_default_fit_resumes_only_with_more_epochs_than_it_has_trained(tmp_path):
    rows = make_noisy_rows(30, width=5)
    assert len(fit(rows, checkpoints=tmp_path).history) == 20
    for epochs in (9, 15):
        with pytest.raises(ConfigError, match=rf"epoch 20, but training\.epochs is {epochs}\. Increase epochs"):
            fit(rows, checkpoints=tmp_path, epochs=epochs)
    assert len(fit(rows, checkpoints=tmp_path, epochs=22).history) == 22
    with pytest.raises(ConfigError, match=r"epoch 22, but training\.epochs is 15"):  # the user has chosen this length
        fit(rows, checkpoints=tmp_path, epochs=15)


@pytest.mark.parametrize(("mean", "std"), [(40, 9), (0, 0.01), (0, 300)])
def test_the_bare_network_warns_once_of_raw_inputs(mean, std, tmp_path, caplog):
    x = np.random.default_rng(0).normal(mean, std, (30, 4))
    trained = fit(pd.DataFrame({"x": list(x), "y": (x[:, 0] > mean) * 1}), epochs=1)
    trained.save(tmp_path / "model")
    for model in (trained, sparkdl.load(tmp_path / "model")):
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            model.predict(x * std + mean)  # drifted features, which look raw after their scaling
            model.model.predict(model.params, model.data.preprocess(x))
            assert caplog.messages == []
            model.model.predict(model.params, x)
            model.model.predict_raw(model.params, x)
        assert ["model.data.preprocess(x)" in message for message in caplog.messages] == [True]


@pytest.mark.parametrize("rate", [0.005, 0.05])
def test_sparse_counts_are_told_from_their_standardized_form(rate, caplog):
    counts = np.random.default_rng(0).poisson(rate, (600, 50)).astype(float)
    mean, std = counts.mean(axis=0), counts.std(axis=0) + 1e-9
    model = nn.Model(nn.Dense(1), nn.MSE(), (50,)).expect_standardized_inputs(mean, std)
    params = model.init(np.random.default_rng(0))
    for rows in (slice(None), *(slice(i, i + 1) for i in range(20))):
        model.predict(params, ((counts - mean) / std)[rows].astype(np.float32))
    assert caplog.messages == []
    model.predict(params, counts)
    assert len(caplog.messages) == 1
