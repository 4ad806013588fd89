"""A run that resumes on other rows forgets what described the old ones."""

from __future__ import annotations

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl import BestModel, CheckpointPlan, DataSpec, EarlyStopping, nn
from sparkdl.data.info import get_statistics
from sparkdl.errors import ConfigError
from sparkdl.train import StopAtValue

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = DataSpec(["a", "b"], "y", valid_fraction=0.25)
LINEAR = [nn.Dense(2)]


def make_rows(cause, noise, count=400):
    rng = np.random.default_rng(count)
    rows = pd.DataFrame(rng.normal(size=(count, 2)), columns=["a", "b"])
    return rows.assign(y=(rows[cause] + noise * rng.normal(size=count) > 0) * 1)


OLD = make_rows("a", 0.0, 1600)
NEW = make_rows("b", 0.5)


def fit(rows, plan, epochs, net=LINEAR, spec=SPEC, training=(), **options):
    options = {"optimizer": {"name": "adam", "lr": 0.2}, "workers": 1, **options}
    return sparkdl.fit(rows, net, spec, training={"epochs": epochs, **dict(training)}, checkpoints=plan, **options)


@pytest.mark.parametrize(
    "options",
    [
        {"callbacks": [EarlyStopping(patience=2)]},
        {"callbacks": [BestModel()]},
        {"callbacks": [StopAtValue("val_accuracy", 0.97)]},
        {"schedule": {"name": "on_plateau", "patience": 1, "gamma": 0.01}},
        {"schedule": "cosine"},
        pytest.param({"strategy": "model_averaging", "workers": 2, "schedule": "cosine"}, marks=pytest.mark.long),
        {"strategy": "lbfgs", "optimizer": None},
        {"net": {"name": "tabular", "bags": 1, "members": 1, "hidden": 16}, "optimizer": None},
    ],
    ids=["early stopping", "best", "target", "plateau", "cosine", "averaging", "lbfgs", "tabular"],
)
@pytest.mark.quick_sample
def test_the_new_rows_are_learned(options, tmp_path):
    fit(OLD, tmp_path, 4, **options)
    model = fit(NEW, CheckpointPlan(tmp_path, resume=tmp_path), 14, **options)
    accuracy = model.evaluate(NEW)["accuracy"]
    assert accuracy > 0.8
    assert model.verdict.metrics["accuracy"] == pytest.approx(accuracy, abs=0.08)


def test_the_schedule_follows_the_epochs_also_after_another_interruption(tmp_path):
    schedule = {"name": "step", "every": 1, "gamma": 0.5}
    fit(OLD, tmp_path / "old", 2, schedule=schedule)
    whole = fit(NEW, CheckpointPlan(tmp_path / "whole", resume=tmp_path / "old"), 5, schedule=schedule)
    assert [record["lr"] for record in whole.history] == pytest.approx(0.2 * 0.5 ** np.arange(5))
    for epochs in (3, 5):
        model = fit(NEW, CheckpointPlan(tmp_path / "parts", resume=tmp_path / "old"), epochs, schedule=schedule)
    np.testing.assert_array_equal(model.params, whole.params)


def test_the_best_checkpoint_is_one_of_the_new_rows(tmp_path):
    keep = {"keep_last": 1, "keep_best": "val_loss"}
    fit(OLD, CheckpointPlan(tmp_path, **keep), 2)
    records = fit(NEW, CheckpointPlan(tmp_path, resume=tmp_path, **keep), 9).history.records[2:]
    kept = {min(records, key=lambda record: record["val_loss"])["step"], records[-1]["step"]}
    assert {int(path.name.removeprefix("step-")) for path in tmp_path.glob("step-*")} == kept


def test_the_best_checkpoint_is_one_of_the_new_loss_also_after_another_interruption(tmp_path):
    keep = {"keep_last": 1, "keep_best": "val_loss"}
    fit(OLD, CheckpointPlan(tmp_path, **keep), 2)
    loss = nn.SoftmaxCrossEntropy(label_smoothing=0.5)
    for epochs in (3, 6):
        records = fit(OLD, CheckpointPlan(tmp_path, resume=tmp_path, **keep), epochs, loss=loss).history.records[2:]
    kept = {min(records, key=lambda record: record["val_loss"])["step"], records[-1]["step"]}
    assert {int(path.name.removeprefix("step-")) for path in tmp_path.glob("step-*")} == kept


def test_a_folder_resumes_on_new_rows_more_than_once(tmp_path):
    options = {"callbacks": [BestModel()]}
    plan = CheckpointPlan(tmp_path, resume=tmp_path)
    fit(NEW, tmp_path, 1, **options)
    fit(OLD, plan, 3, **options)
    with pytest.raises(ConfigError, match="Increase epochs"):
        fit(NEW, plan, 3, **options)
    assert fit(NEW, plan, 12, **options).evaluate(NEW)["accuracy"] > 0.8
    assert fit(NEW, plan, 12, **options).updates == 0


def test_another_loss_forgets_the_best_score(tmp_path):
    fit(OLD, tmp_path, 2, callbacks=[BestModel()])
    loss = nn.SoftmaxCrossEntropy(label_smoothing=0.5)
    assert fit(OLD, CheckpointPlan(tmp_path, resume=tmp_path), 4, callbacks=[BestModel()], loss=loss).saved_epoch > 2


@pytest.mark.long
def test_default_epochs_that_are_used_up_are_refused(tmp_path):
    sparkdl.fit(OLD[:64], "mlp", SPEC, checkpoints=tmp_path, workers=1)
    with pytest.raises(ConfigError, match="Increase epochs"):
        sparkdl.fit(NEW, "mlp", SPEC, checkpoints=CheckpointPlan(tmp_path, resume=tmp_path), workers=1)


@pytest.mark.long
def test_target_statistics_count_the_new_rows(tmp_path):
    shops = np.arange(1500) % 150
    old = pd.DataFrame({"shop": [f"shop {i}" for i in shops], "z": np.arange(1500.0), "y": shops % 2})
    spec = DataSpec(["shop", "z"], "y", target_statistics=True, valid_fraction=0.0)
    options = {"net": {"name": "tabular", "bags": 1, "hidden": 8}, "spec": spec, "optimizer": None}
    new = old.assign(y=1 - old.y)
    first = fit(old, tmp_path, 1, **options)
    resumed = fit(new, CheckpointPlan(tmp_path, resume=tmp_path), 2, **options)
    fresh = fit(new, None, 1, **options)
    stale, recounted, expected = (get_statistics(model.data).to_json() for model in (first, resumed, fresh))
    assert stale != recounted == expected
