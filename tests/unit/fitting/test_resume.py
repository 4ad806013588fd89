"""Resuming from checkpoints and fine-tuning saved models."""

from __future__ import annotations

import logging
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, CheckpointPlan, EarlyStopping, Training, nn, optim
from sparkdl.errors import ConfigError, DataError
from sparkdl.strategies import AllReduce, ModelAveraging
from sparkdl.train import StopAtValue, TrainState
from sparkdl.train.metrics.metric_set import METRICS

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = sparkdl.DataSpec(features=("x",), label="y", standardize=True)


def blobs(labels: str = "ab", rows: int = 60, shift: float = 0.0) -> pa.Table:
    """Generate one tight 2-D cluster per label, far from the origin."""
    rng, at = np.random.default_rng(0), np.arange(rows) % len(labels)
    place = np.array([ord(label) - ord("a") for label in labels])[at]
    x = np.stack([np.cos(2.1 * place), np.sin(2.1 * place)], 1) + rng.normal(0, 0.2, (rows, 2))
    return pa.table({"x": list(100 + shift + 0.01 * x), "y": np.array(list(labels))[at]})


def net(shape: nn.Shape, classes: int) -> nn.Layer:
    return nn.Sequential((nn.Dense(8), nn.Tanh(), nn.Dense(classes)))


def fit(data: pa.Table | None = None, epochs: int = 3, **options: Any) -> sparkdl.TrainedModel:
    options = {"optimizer": optim.Adam(0.03), "training": Training(epochs, batch_size=10), "workers": 1} | options
    return sparkdl.fit(blobs() if data is None else data, options.pop("net", net), options.pop("spec", SPEC), **options)


@pytest.fixture
def plan(tmp_path: Path) -> CheckpointPlan:
    return CheckpointPlan(str(tmp_path / "checkpoints"))


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The checkpoint folder of a finished default fit."""
    folder = tmp_path_factory.mktemp("finished") / "checkpoints"
    fit(checkpoints=CheckpointPlan(str(folder)), workers=2)
    return folder


def test_repeating_a_finished_fit_warns_and_trains_nothing(
    plan: CheckpointPlan, caplog: pytest.LogCaptureFixture
) -> None:
    first = fit(checkpoints=plan)
    assert first.updates == 18
    again = fit(checkpoints=plan)
    assert again.updates == 0
    assert "nothing was trained: all 3 epochs were already complete" in caplog.text
    assert again.params.tobytes() == first.params.tobytes()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"optimizer": optim.Adam(0.5)}, "optimizer.lr was 0.03, is 0.5."),
        ({"optimizer": optim.SGD(0.03)}, 'optimizer.name was "adam", is "sgd".'),
        ({"training": Training(3, batch_size=20)}, "training.batch_size was 10, is 20."),
        ({"training": Training(3, batch_size=10, clip=optim.Clip(norm=1.0))}, "training.clip_norm was absent, is 1.0."),
        (
            {"training": Training(3, batch_size=10, seed=1, mixup=0.1)},
            "seed was 0, is 1; training.mixup was absent, is",
        ),
        ({"training": Training(2, batch_size=10)}, "is in epoch 3, but training.epochs is 2."),
        ({"loss": nn.SoftmaxCrossEntropy(label_smoothing=0.1)}, "loss.label_smoothing was 0.0, is 0.1."),
        ({"schedule": optim.Cosine()}, 'schedule.name was "constant", is "cosine".'),
        ({"strategy": ModelAveraging()}, 'strategy.name was "auto", is "model_averaging".'),
        ({"spec": replace(SPEC, standardize=False)}, "data.standardize was true, is false."),
        ({"net": lambda _, k: nn.Sequential((nn.Dense(8), nn.ReLU(), nn.Dense(k)))}, 'model.layers[1].kind was "tanh"'),
        ({"scale_lr": True}, "training.scale_lr was false, is true."),
        ({"data": blobs(rows=62)}, "from 60 training and 0 validation rows to 62 training"),
        ({"data": blobs(shift=1e-3)}, "from 60 training and 0 validation rows to as many different rows."),
        ({"data": blobs("abc")}, "as many different rows"),
    ],
    ids=lambda value: "-".join(value) if isinstance(value, dict) else "",
)
def test_checkpoint_of_a_different_run_is_rejected(
    plan: CheckpointPlan, changes: dict[str, Any], message: str, finished: Path, tmp_path: Path
) -> None:
    shutil.copytree(finished, plan.folder)
    before = sorted(tmp_path.rglob("*"))
    with pytest.raises(ConfigError) as e:
        fit(checkpoints=plan, **changes)
    assert message in str(e.value)
    for remedy in ("another checkpoint folder", 'resume="never"', f'"{plan.folder}"'):
        assert remedy in str(e.value)
    assert sorted(tmp_path.rglob("*")) == before


def test_resume_never_replaces_the_checkpoint_of_a_different_run(plan: CheckpointPlan, finished: Path) -> None:
    shutil.copytree(finished, plan.folder)
    assert (
        fit(blobs("abc"), epochs=2, checkpoints=replace(plan, resume="never"), optimizer=optim.SGD(0.03)).updates == 12
    )


def test_resume_allows_changes_that_do_not_affect_weights(plan: CheckpointPlan, finished: Path) -> None:
    whole = fit(epochs=5)
    shutil.copytree(finished, plan.folder)
    metrics = (METRICS["accuracy"](),)
    data = blobs().take(np.random.default_rng(1).permutation(60))
    training = Training(5, batch_size=10, validate_every=2, on_nonfinite="skip")
    resumed = fit(data, checkpoints=plan, training=training, workers=3, strategy=AllReduce(), metrics=metrics)
    assert resumed.updates == 12
    np.testing.assert_allclose(resumed.params, whole.params, rtol=1e-4, atol=1e-5)


class Interrupt(Callback):
    """Stops the fit after `steps` updates."""

    def __init__(self, steps: int) -> None:
        self.steps = steps

    def step_end(self, run: TrainState, logs: Any) -> None:
        if run.step == self.steps:
            run.stop("interrupted")


def test_metrics_may_change_mid_epoch(plan: CheckpointPlan) -> None:
    fit(checkpoints=plan, callbacks=[Interrupt(8)])
    model = fit(checkpoints=plan, metrics=[METRICS["confusion_matrix"]()])
    assert (model.updates, len(model.history)) == (10, 3)


def test_early_stopped_fit_resumes_only_with_a_looser_rule(plan: CheckpointPlan) -> None:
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


def test_explicit_resume_folder_allows_differences(
    plan: CheckpointPlan, finished: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    shutil.copytree(finished, plan.folder)
    further = CheckpointPlan(str(tmp_path / "further"), resume=plan.folder)
    with pytest.raises(ConfigError, match=r"has completed 3 epochs, and training\.epochs is 3\. Increase"):
        fit(checkpoints=further)
    options: dict[str, Any] = {"epochs": 6, "checkpoints": further, "optimizer": optim.Adam(0.01)}
    interrupted = fit(blobs(shift=5.0), **options, callbacks=[Interrupt(25)])
    assert interrupted.updates == 7
    assert "though optimizer.lr was 0.03, is 0.01" in caplog.text
    assert "though the data changed from 60" in caplog.text
    assert fit(blobs(shift=5.0), **options).updates == 11  # resumes from the checkpoint, not the initial weights


def test_explicit_resume_allows_a_new_optimizer_and_schedule(
    plan: CheckpointPlan, finished: Path, tmp_path: Path
) -> None:
    shutil.copytree(finished, plan.folder)
    options: dict[str, Any] = {"optimizer": optim.SGD(0.01, momentum=0.9), "schedule": optim.OnPlateau("loss")}
    assert fit(epochs=5, checkpoints=replace(plan, resume=plan.folder), **options).updates == 12
    assert fit(epochs=6, checkpoints=plan, **options).updates == 6


def test_fine_tuning_keeps_scaling_and_classes(tmp_path: Path) -> None:
    old = fit(epochs=8)
    old.save(str(tmp_path / "old"))
    assert old.evaluate(blobs())["accuracy"] > 0.95
    still = {"optimizer": optim.SGD(1e-12), "epochs": 1, "weights": str(tmp_path / "old")}
    new = fit(blobs("bc", shift=0.03), **still)
    assert new.classes == ("a", "b", "c")
    x = np.stack(blobs()["x"].to_numpy())
    before, after = (m.model.predict_raw(m.params, m.data.preprocess(x)) for m in (old, new))
    np.testing.assert_allclose(after[:, :2], before, atol=1e-5)
    assert new.model.layout.view_by_name(new.params)["dense_2/W"][:, 2].any()  # randomly initialized
    new.save(str(tmp_path / "new"))
    assert sparkdl.load(str(tmp_path / "new")).classes == new.classes
    assert fit(blobs("cd"), **still | {"weights": str(tmp_path / "new")}, classes=("d", "c")).classes == (*"abcd",)
    with pytest.raises(DataError, match="'d' is not one of"):
        fit(blobs("cd"), **still, classes=("b", "c"))


@pytest.mark.parametrize("loss", [None, nn.MSE()], ids=["classes", "values"])
@pytest.mark.quick_sample
def test_fine_tuning_keeps_the_tabular_architecture(
    tmp_path: Path, loss: nn.Loss | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Layer sizes and target scaling come from the original training data."""
    monkeypatch.setattr("sparkdl.apps.tabular.defaults.FEW_ROWS", 100)
    rng, still = np.random.default_rng(0), {"optimizer": optim.SGD(1e-12), "training": Training(1), "workers": 1}
    spec = sparkdl.DataSpec(features=("a", "b"), label="y")

    def table(rows: int, spread: float) -> pa.Table:
        a, b = rng.standard_normal(rows), rng.choice(["u", "v"], rows)
        return pa.table({"a": a, "b": b, "y": a > 0 if loss is None else spread * a})

    model = sparkdl.fit(table(200, 1.0), "tabular", spec, loss=loss, training=Training(1), workers=1)
    x = table(10, 1.0)
    for rows, spread in ((40, 100.0), (300, 0.01), (50, 7.0)):
        model.save(str(tmp_path / "model"), overwrite=True)
        before, weights = model.predict(x), str(tmp_path / "model")
        model = sparkdl.fit(table(rows, spread), "tabular", spec, loss=loss, weights=weights, **still)
        np.testing.assert_allclose(model.predict(x), before, atol=1e-5)


def test_safetensors_file_supplies_only_weights(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    fit().save(str(tmp_path / "old"))
    options = {"optimizer": optim.SGD(1e-12), "epochs": 1}
    new = fit(blobs("bc"), **options, weights=str(tmp_path / "old/weights.safetensors"))
    assert new.classes == ("b", "c")
    assert caplog.messages == list(new.verdict.warnings)
    assert fit(blobs("abc"), **options, weights=str(tmp_path / "old/weights.safetensors")).classes == ("a", "b", "c")
    assert "dense_2/W (8, 2), here (8, 3), dense_2/b (2,), here (3,). The output layer is trained" in caplog.text


def test_fine_tuning_rejects_different_scaling(tmp_path: Path) -> None:
    fit(epochs=1).save(str(tmp_path / "old"))
    with pytest.raises(ConfigError, match=r"data\.scale is 2\.0, .* 1\.0"):
        fit(spec=replace(SPEC, scale=2.0), weights=str(tmp_path / "old"))
    assert fit(spec=replace(SPEC, standardize=False), weights=str(tmp_path / "old")).data.preprocess.mean is not None


def test_resume_rejects_different_initial_weights(plan: CheckpointPlan, tmp_path: Path) -> None:
    for seed in (1, 2):
        fit(training=Training(1, seed=seed)).save(str(tmp_path / str(seed)))
    fit(checkpoints=plan, weights=str(tmp_path / "1"), epochs=1)
    assert fit(checkpoints=plan, weights=str(tmp_path / "1"), epochs=2).updates == 6
    with pytest.raises(ConfigError, match=r"model\.weights was \"weights \w{8}\", is \"weights \w{8}\""):
        fit(checkpoints=plan, weights=str(tmp_path / "2"))


def test_concurrent_fit_cannot_lock_the_same_folder(plan: CheckpointPlan, caplog: pytest.LogCaptureFixture) -> None:
    class Second(Callback):
        def epoch_end(self, run: TrainState, logs: Any) -> None:
            with pytest.raises(ConfigError, match=r"^checkpoint\.folder .*checkpoints is in use by process \d+ of "):
                fit(checkpoints=plan)

    caplog.set_level(logging.WARNING)
    assert fit(checkpoints=plan, callbacks=[Second()], epochs=1).updates == 6
    assert not caplog.records


class TestTabular:
    """The tabular preset stays compatible with the saved weights when the data changes."""

    def test_fine_tuning_keeps_the_target_scale(self, tmp_path: Path) -> None:
        """The new targets are 100 higher, but a negligible learning rate must leave predictions unchanged."""
        x = np.sin(np.arange(60.0))
        old, new = (pa.table({"x": x, "v": 10 * x + shift}) for shift in (0, 100))
        spec = sparkdl.DataSpec(("x",), "v")
        first = sparkdl.fit(old, "tabular", spec, loss=nn.MSE(), training=Training(epochs=1), workers=1)
        first.save(str(tmp_path / "first"))
        options: dict[str, Any] = {"loss": nn.MSE(), "optimizer": optim.SGD(1e-12), "training": Training(epochs=1)}
        second = sparkdl.fit(new, "tabular", spec, weights=str(tmp_path / "first"), workers=1, **options)
        np.testing.assert_allclose(second.predict(old), first.predict(old), rtol=1e-4, atol=1e-4)

    @pytest.mark.long
    def test_layer_sizes_are_kept_with_fewer_rows(self, tmp_path: Path) -> None:
        """The preset's sizes change at 10,000 rows."""
        spec, training = sparkdl.DataSpec(("x",), "y"), Training(epochs=1, batch_size=2000)
        shapes = []
        for night, rows in enumerate((10_500, 9_500, 9_000)):
            data = pa.table({"x": np.sin(np.arange(rows)), "y": np.arange(rows) % 2})
            before = str(tmp_path / str(night - 1)) if night else None
            model = sparkdl.fit(data, "tabular", spec, weights=before, training=training, workers=1)
            model.save(str(tmp_path / str(night)))
            shapes.append(model.model.layout.shapes())
        assert shapes == 3 * shapes[:1]
        from_scratch = sparkdl.fit(data, "tabular", spec, training=training, workers=1)
        assert from_scratch.model.layout.shapes() != shapes[0]

    @pytest.mark.parametrize("net", ["wide_deep", "deepfm"])
    @pytest.mark.quick_sample
    def test_classes_and_categories_may_grow_at_once(self, net: str, tmp_path: Path) -> None:
        spec, training = sparkdl.DataSpec(("c",), "y"), Training(epochs=1)
        old, new = (
            pa.table({"c": [f"v{i % n}" for i in range(100)], "y": np.arange(100) % k}) for n, k in ((20, 2), (25, 3))
        )
        sparkdl.fit(old, net, spec, training=training, workers=1).save(str(tmp_path / "old"))
        model = sparkdl.fit(new, net, spec, training=training, weights=str(tmp_path / "old"), workers=1)
        assert model.classes == (0, 1, 2)


@pytest.mark.parametrize("strategy", ["tree_aggregate", "allreduce", "parameter_server"])
@pytest.mark.quick_sample
def test_resume_past_the_end_of_a_shorter_epoch(strategy: str, tmp_path: Path) -> None:
    """Stop after 5 of 6 updates, then resume on data with only 2 updates per epoch. That epoch starts again."""

    class Stop(Callback):
        def step_end(self, run: TrainState, logs: Any) -> None:
            if run.step == 5:
                run.stop("enough")

    first = fit(callbacks=[Stop()], checkpoints=CheckpointPlan(str(tmp_path / "a")), strategy=strategy, workers=2)
    plan = CheckpointPlan(str(tmp_path / "b"), resume=str(tmp_path / "a"))
    result = fit(blobs(rows=20), checkpoints=plan, strategy=strategy, workers=2)
    assert result.history["epoch"] == [1, 2, 3]
    assert result.updates == 2 * (3 - len(first.history))  # peers may finish the epoch before they hear of the stop


def test_resume_detects_changed_preset_overrides(plan: CheckpointPlan) -> None:
    """A dict without a name overrides the preset's optimizer, and each of its keys is compared."""
    rows = pa.table({"a": np.arange(60.0), "y": np.arange(60) % 2})

    def trained(epochs: int, **options: Any) -> sparkdl.TrainedModel:
        settings = {"optimizer": {"lr": 0.01}, "training": Training(epochs, batch_size=10), "workers": 1} | options
        return sparkdl.fit(rows, "tabular", sparkdl.DataSpec(("a",), "y"), checkpoints=plan, **settings)

    trained(1)
    assert trained(2).updates
    for key, value in (("lr", 0.5), ("weight_decay", 0.1)):
        with pytest.raises(ConfigError, match=rf"to another run: .*optimizer\.{key} was (0\.01|absent), is"):
            trained(2, optimizer={key: value})


@pytest.mark.parametrize(
    ("schedule", "epochs", "warns"),
    [(optim.Cosine(), 5, True), (optim.Cosine(), 3, False), (optim.StepDecay(every=1), 5, False)],
)
@pytest.mark.quick_sample
def test_more_epochs_warn_only_if_the_schedule_changes(plan, caplog, schedule, epochs, warns) -> None:
    fit(checkpoints=plan, schedule=schedule, callbacks=[Interrupt(4)])
    fit(checkpoints=plan, schedule=schedule, epochs=epochs)
    assert ("changes the learning rate schedule" in caplog.text) is warns
