"""The second day: the same command again, with other settings, other data, other workers, or from an older model."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn, optim
from sparkdl.api import CheckpointPlan
from sparkdl.errors import ConfigError, DataError
from sparkdl.strategies import AllReduce, ModelAveraging
from sparkdl.train import Callback, EarlyStopping, Run, StopAtValue, Training

SPEC = sparkdl.DataSpec(features=("x",), label="y", standardize=True)


def blobs(labels: str = "ab", rows: int = 60, shift: float = 0.0) -> pa.Table:
    """Rows about a point of the plane for each label, far from the origin and of small spread."""
    rng, at = np.random.default_rng(0), np.arange(rows) % len(labels)
    place = np.array([ord(label) - ord("a") for label in labels])[at]
    x = np.stack([np.cos(2.1 * place), np.sin(2.1 * place)], 1) + rng.normal(0, 0.2, (rows, 2))
    return pa.table({"x": list(100 + shift + 0.01 * x), "y": np.array(list(labels))[at]})


def net(shape: nn.Shape, classes: int) -> nn.Layer:
    return nn.Sequential((nn.Dense(8), nn.Tanh(), nn.Dense(classes)))


def fit(data: pa.Table | None = None, epochs: int = 3, **given: Any) -> sparkdl.TrainedModel:
    given = {"optimizer": optim.Adam(0.03), "training": Training(epochs, batch_size=10), "workers": 2} | given
    return sparkdl.fit(blobs() if data is None else data, given.pop("net", net), given.pop("spec", SPEC), **given)


@pytest.fixture
def plan(tmp_path: Path) -> CheckpointPlan:
    return CheckpointPlan(str(tmp_path / "checkpoints"))


def test_the_same_again_trains_nothing_and_says_so(plan: CheckpointPlan, caplog: pytest.LogCaptureFixture) -> None:
    first = fit(checkpoints=plan)
    assert first.updates == 18
    again = fit(checkpoints=plan)
    assert again.updates == 0
    assert "nothing was trained: all 3 epochs were done before" in caplog.text
    assert again.params.tobytes() == first.params.tobytes()


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"optimizer": optim.Adam(0.5)}, "optimizer.lr was 0.03, is 0.5."),
        ({"optimizer": optim.SGD(0.03)}, 'optimizer.name was "adam", is "sgd".'),
        ({"training": Training(3, batch_size=20)}, "training.batch_size was 10, is 20."),
        ({"training": Training(3, batch_size=10, clip=optim.Clip(norm=1.0))}, "training.clip_norm was absent, is 1.0."),
        (
            {"training": Training(3, batch_size=10, seed=1, mixup=0.1)},
            "seed was 0, is 1; training.mixup was absent, is",
        ),
        ({"training": Training(2, batch_size=10)}, "it is in epoch 3, training.epochs is 2."),
        ({"loss": nn.SoftmaxCrossEntropy(label_smoothing=0.1)}, "loss.label_smoothing was 0.0, is 0.1."),
        ({"schedule": optim.Cosine()}, 'schedule.name was "constant", is "cosine".'),
        ({"strategy": ModelAveraging()}, 'strategy.name was "auto", is "model_averaging".'),
        ({"spec": replace(SPEC, standardize=False)}, "data.standardize was true, is false."),
        ({"net": lambda _, k: nn.Sequential((nn.Dense(8), nn.ReLU(), nn.Dense(k)))}, 'model.layers[1].kind was "tanh"'),
        ({"scale_lr": True}, "training.scale_lr was false, is true."),
        ({"data": blobs(rows=62)}, "the data were 60 rows to train on and 0 to validate, are 62 rows"),
        ({"data": blobs(shift=1e-3)}, "the data were 60 rows to train on and 0 to validate, are as many others."),
        ({"data": blobs("abc")}, "are as many others"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else "",
)
def test_a_checkpoint_of_another_run_is_no_result(
    plan: CheckpointPlan, changes: dict[str, Any], told: str, tmp_path: Path
) -> None:
    fit(checkpoints=plan)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(ConfigError) as e:
        fit(checkpoints=plan, **changes)
    assert told in str(e.value)
    for remedy in ("another checkpoint.folder", 'checkpoint.resume = "never"', f'"{plan.folder}"'):
        assert remedy in str(e.value)
    assert sorted(tmp_path.rglob("*")) == before
    assert fit(checkpoints=replace(plan, resume="never"), **changes).updates > 0


def test_what_changes_no_weights_is_no_other_run(plan: CheckpointPlan) -> None:
    whole = fit(epochs=5)
    fit(checkpoints=plan)
    metrics = (sparkdl.train.METRICS["accuracy"](),)
    data = blobs().take(np.random.default_rng(1).permutation(60))
    training = Training(5, batch_size=10, validate_every=2, on_nonfinite="skip")
    went_on = fit(data, checkpoints=plan, training=training, workers=3, strategy=AllReduce(), metrics=metrics)
    assert went_on.updates == 12
    np.testing.assert_allclose(went_on.params, whole.params, rtol=1e-4, atol=1e-5)


class Interrupt(Callback):
    """Breaks the fit off after so many updates."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def step_end(self, run: Run, logs: Any) -> None:
        if run.step == self.steps:
            run.stop("interrupted")


def test_other_metrics_in_the_midst_of_an_epoch(plan: CheckpointPlan) -> None:
    fit(checkpoints=plan, callbacks=[Interrupt(8)])
    model = fit(checkpoints=plan, metrics=[sparkdl.train.METRICS["confusion_matrix"]()])
    assert (model.updates, len(model.history)) == (10, 3)


def test_a_fit_that_was_stopped_by_a_rule_is_done_until_the_rule_allows_more(plan: CheckpointPlan) -> None:
    def stopping(*callbacks: Callback) -> sparkdl.TrainedModel:
        return fit(epochs=9, checkpoints=plan, callbacks=callbacks)

    first = stopping(EarlyStopping("loss", patience=1, min_delta=100.0))
    assert len(first.history) == 2
    again = stopping(EarlyStopping("loss", patience=1, min_delta=100.0))
    assert (again.updates, again.stop_reason) == (0, first.stop_reason)
    assert again.params.tobytes() == first.params.tobytes()  # those of the best epoch
    assert len(stopping(EarlyStopping("loss", patience=2, min_delta=100.0)).history) == 3
    assert len(stopping(StopAtValue("loss", 100.0)).history) == 3
    by_another = EarlyStopping("accuracy", patience=1, min_delta=100.0)
    assert len(stopping(by_another).history) == 5  # the first epoch is its best, whatever the loss was
    assert len(stopping().history) == 9


def test_going_on_from_another_folder_on_purpose(
    plan: CheckpointPlan, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    fit(checkpoints=plan)
    further = CheckpointPlan(str(tmp_path / "further"), resume=plan.folder)
    with pytest.raises(ConfigError, match=r"has 3 epochs behind it, and training\.epochs, .* is 3\. Raise it"):
        fit(checkpoints=further)
    given: dict[str, Any] = {"epochs": 6, "checkpoints": further, "optimizer": optim.Adam(0.01)}
    broken_off = fit(blobs(shift=5.0), **given, callbacks=[Interrupt(25)])
    assert broken_off.updates == 7
    assert "though optimizer.lr was 0.03, is 0.01" in caplog.text
    assert "though the data were 60 rows" in caplog.text
    assert fit(blobs(shift=5.0), **given).updates == 11  # with what was done, not from the other folder again


def test_going_on_with_another_optimizer_and_schedule(plan: CheckpointPlan, tmp_path: Path) -> None:
    fit(checkpoints=plan)
    given: dict[str, Any] = {"optimizer": optim.SGD(0.01, momentum=0.9), "schedule": optim.OnPlateau("loss")}
    assert fit(epochs=5, checkpoints=replace(plan, resume=plan.folder), **given).updates == 12
    assert fit(epochs=6, checkpoints=plan, **given).updates == 6


def test_weights_bring_their_scaling_and_their_classes(tmp_path: Path) -> None:
    old = fit(epochs=20)
    old.save(str(tmp_path / "old"))
    assert old.evaluate(blobs())["accuracy"] > 0.95
    still = {"optimizer": optim.SGD(1e-12), "epochs": 1, "weights": str(tmp_path / "old")}
    new = fit(blobs("bc", shift=0.03), **still)
    assert new.classes == ("a", "b", "c")
    x = np.stack(blobs()["x"].to_numpy())
    before, after = (m.model.outputs(m.params, m.data.preprocess(x)) for m in (old, new))
    np.testing.assert_allclose(after[:, :2], before, atol=1e-5)
    assert new.model.layout.views(new.params)["dense_2/W"][:, 2].any()  # drawn, as at the start of any fit
    new.save(str(tmp_path / "new"))
    assert sparkdl.load(str(tmp_path / "new")).classes == new.classes
    assert fit(blobs("cd"), **still | {"weights": str(tmp_path / "new")}, classes=("d", "c")).classes == (*"abcd",)
    with pytest.raises(DataError, match="'d' is not one of"):
        fit(blobs("cd"), **still, classes=("b", "c"))


@pytest.mark.parametrize("loss", [None, nn.MSE()], ids=["classes", "values"])
def test_the_network_of_a_table_stays_as_it_is(
    tmp_path: Path, loss: nn.Loss | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its sizes follow from the rows of the first training, and its last layer from the spread of their targets."""
    monkeypatch.setattr("sparkdl.api.training.presets.FEW_ROWS", 100)
    rng, still = np.random.default_rng(0), {"optimizer": optim.SGD(1e-12), "training": Training(1), "workers": 1}
    spec = sparkdl.DataSpec(features=("a", "b"), label="y")

    def table(rows: int, spread: float) -> pa.Table:
        a, b = rng.standard_normal(rows), rng.choice(["u", "v"], rows)
        return pa.table({"a": a, "b": b, "y": a > 0 if loss is None else spread * a})

    model = sparkdl.fit(table(200, 1.0), "tabular", spec, loss=loss, training=Training(2), workers=1)
    x = table(10, 1.0)
    for rows, spread in ((40, 100.0), (300, 0.01), (50, 7.0)):
        model.save(str(tmp_path / "model"), overwrite=True)
        before, weights = model.predict(x), str(tmp_path / "model")
        model = sparkdl.fit(table(rows, spread), "tabular", spec, loss=loss, weights=weights, **still)
        np.testing.assert_allclose(model.predict(x), before, atol=1e-5)


def test_a_file_of_weights_brings_nothing_along(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    fit().save(str(tmp_path / "old"))
    given = {"optimizer": optim.SGD(1e-12), "epochs": 1}
    new = fit(blobs("bc"), **given, weights=str(tmp_path / "old/weights.safetensors"))
    assert new.classes == ("b", "c")
    assert not caplog.text
    assert fit(blobs("abc"), **given, weights=str(tmp_path / "old/weights.safetensors")).classes == ("a", "b", "c")
    assert "dense_2/W (8, 2), here (8, 3), dense_2/b (2,), here (3,). The last layer starts anew." in caplog.text


def test_another_scaling_than_that_of_the_weights_is_refused(tmp_path: Path) -> None:
    fit().save(str(tmp_path / "old"))
    with pytest.raises(ConfigError, match=r"data\.scale is 2\.0, but the weights to start from were trained with 1\.0"):
        fit(spec=replace(SPEC, scale=2.0), weights=str(tmp_path / "old"))
    assert fit(spec=replace(SPEC, standardize=False), weights=str(tmp_path / "old")).data.preprocess.mean is not None


def test_other_weights_to_start_from_are_another_run(plan: CheckpointPlan, tmp_path: Path) -> None:
    for seed in (1, 2):
        fit(training=Training(1, seed=seed)).save(str(tmp_path / str(seed)))
    fit(checkpoints=plan, weights=str(tmp_path / "1"))
    assert fit(checkpoints=plan, weights=str(tmp_path / "1"), epochs=4).updates == 6
    with pytest.raises(ConfigError, match=r"model\.weights was \"weights \w{8}\", is \"weights \w{8}\""):
        fit(checkpoints=plan, weights=str(tmp_path / "2"))


def test_two_fits_with_one_folder(plan: CheckpointPlan, caplog: pytest.LogCaptureFixture) -> None:
    class Second(Callback):
        def epoch_end(self, run: Run, logs: Any) -> None:
            with pytest.raises(ConfigError, match=r"^checkpoint\.folder .*checkpoints is in use by process \d+ of "):
                fit(checkpoints=plan)

    caplog.set_level(logging.WARNING)
    assert fit(checkpoints=plan, callbacks=[Second()], epochs=1).updates == 6
    assert not caplog.records


class TestTabular:
    """What the network's name brings must fit the weights, whatever tonight's rows are like."""

    def test_a_regression_keeps_the_scale_of_its_weights(self, tmp_path: Path) -> None:
        """The new values lie 100 higher; a rate of next to nothing learns nothing of it."""
        x = np.sin(np.arange(500.0))
        old, new = (pa.table({"x": x, "v": 10 * x + shift}) for shift in (0, 100))
        spec = sparkdl.DataSpec(("x",), "v")
        first = sparkdl.fit(old, "tabular", spec, loss=nn.MSE(), training=Training(epochs=3), workers=1)
        first.save(str(tmp_path / "first"))
        given: dict[str, Any] = {"loss": nn.MSE(), "optimizer": optim.SGD(1e-12), "training": Training(epochs=1)}
        second = sparkdl.fit(new, "tabular", spec, weights=str(tmp_path / "first"), workers=1, **given)
        np.testing.assert_allclose(second.predict(old), first.predict(old), rtol=1e-4, atol=1e-4)

    def test_sizes_stay_though_the_rows_are_fewer(self, tmp_path: Path) -> None:
        """10,000 rows are where the usual sizes change."""
        spec, training = sparkdl.DataSpec(("x",), "y"), Training(epochs=1, batch_size=2000)
        for night, rows in enumerate((10_500, 9_500, 9_000)):
            data = pa.table({"x": np.sin(np.arange(rows)), "y": np.arange(rows) % 2})
            before = str(tmp_path / str(night - 1)) if night else None
            model = sparkdl.fit(data, "tabular", spec, weights=before, training=training, workers=1)
            model.save(str(tmp_path / str(night)))

    @pytest.mark.parametrize("net", ["wide_deep", "deepfm"])
    def test_classes_and_categories_may_grow_at_once(self, net: str, tmp_path: Path) -> None:
        spec, training = sparkdl.DataSpec(("c",), "y"), Training(epochs=1)
        old, new = (
            pa.table({"c": [f"v{i % n}" for i in range(200)], "y": np.arange(200) % k}) for n, k in ((20, 2), (25, 3))
        )
        sparkdl.fit(old, net, spec, training=training, workers=1).save(str(tmp_path / "old"))
        model = sparkdl.fit(new, net, spec, training=training, weights=str(tmp_path / "old"), workers=1)
        assert model.classes == (0, 1, 2)


@pytest.mark.parametrize("strategy", ["tree_aggregate", "allreduce", "parameter_server"])
def test_an_epoch_that_has_grown_shorter_ends(strategy: str, tmp_path: Path) -> None:
    """After 5 of 6 updates, going on with rows for 2 updates an epoch."""

    class Stop(Callback):
        def step_end(self, run: Run, logs: Any) -> None:
            if run.step == 5:
                run.stop("enough")

    fit(callbacks=[Stop()], checkpoints=CheckpointPlan(str(tmp_path / "a")), strategy=strategy)
    plan = CheckpointPlan(str(tmp_path / "b"), resume=str(tmp_path / "a"))
    found = fit(blobs(rows=20), checkpoints=plan, strategy=strategy)
    assert found.history["epoch"] == [1, 2, 3]
    assert found.updates == 4


@pytest.mark.parametrize("changes", [{"lr": 0.5}, {"weight_decay": 0.1}], ids=str)
def test_changes_of_what_a_network_brings_are_noticed(changes: dict[str, float], plan: CheckpointPlan) -> None:
    """Without a name, a table changes the optimizer that comes with the network; each key of it counts."""
    rows = pa.table({"a": np.arange(60.0), "y": np.arange(60) % 2})

    def trained(epochs: int, **given: Any) -> sparkdl.TrainedModel:
        settings = {"optimizer": {"lr": 0.01}, "training": Training(epochs, batch_size=10), "workers": 1} | given
        return sparkdl.fit(rows, "tabular", sparkdl.DataSpec(("a",), "y"), checkpoints=plan, **settings)

    trained(1)
    assert trained(2).updates
    (key,) = changes
    with pytest.raises(ConfigError, match=rf"of another run: .*optimizer\.{key} was (0\.01|absent), is"):
        trained(2, optimizer=changes)
