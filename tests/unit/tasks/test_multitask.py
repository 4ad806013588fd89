"""Several labels of different kinds: inference, masking, metrics, outputs and stored models."""

from __future__ import annotations

from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.named_outputs import predict_named_outputs
from sparkdl.config import from_dict
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.promotion.gate import check_safety
from tests.support.commands import require_success
from tests.support.mixed_labels import FEATURES, LABELS, SMALL, TARGETS, draw_rows, fit_quickly

ROWS = draw_rows()
TASKS = {"clicked": "classification", "seconds": "regression", "plan": "classification"}


@pytest.fixture(scope="module")
def model():
    return fit_quickly(ROWS, label=LABELS, epochs=10)


def test_each_label_gets_its_kind_and_is_learned(model):
    assert (model.data.spec.label_tasks, model.targets) == (TASKS, TARGETS)
    p = model.predict(ROWS)
    assert ((p[:, 0] > 0) & (p[:, 0] < 1)).all()
    np.testing.assert_allclose(p[:, 2:].sum(axis=1), 1, rtol=1e-5)
    assert model.verdict.beats_baseline
    for name in LABELS:
        assert model.verdict.metrics[f"loss_ratio/{name}"] < 0.6
        assert model.verdict.baseline[f"loss_ratio/{name}"] == pytest.approx(1, abs=0.15)


def test_metrics_use_the_rows_that_have_the_label(model):
    rows = draw_rows(200, seed=1)
    rows.loc[:9, "plan"] = "unseen"
    found = model.evaluate(rows)
    predicted = pd.DataFrame(model.predict_labels(rows), columns=LABELS)
    errors = (predicted.seconds.astype(float) - rows.seconds).dropna()
    assert found["mae/seconds"] == pytest.approx(errors.abs().mean(), rel=1e-4)
    assert found["loss_ratio/seconds"] == pytest.approx((errors**2).mean() / rows.seconds.var(ddof=0), rel=1e-4)
    assert found["accuracy/plan"] == pytest.approx((predicted.plan == rows.plan)[rows.plan.notna()].mean())
    assert found["accuracy/clicked"] == pytest.approx((predicted.clicked == rows.clicked).mean())
    assert model.evaluate(rows.assign(clicked=rows.clicked.astype(float))) == pytest.approx(found)
    assert "mae/seconds" not in model.evaluate(rows.assign(seconds=None))


def test_a_missing_label_has_no_gradient(model):
    z = np.ones((1, 2, 5))
    dz = model.model.loss(z, np.array([[1.0, np.nan, np.nan]]), None)[2]
    assert dz[..., 0].all()
    assert not dz[..., 1:].any()


def test_weights_apply_to_each_label():
    wrong = ROWS.assign(clicked=~ROWS.clicked, seconds=-ROWS.seconds, w=0.0)
    rows = pd.concat([ROWS.assign(w=2.0), wrong])
    weighted = fit_quickly(rows, spec={"weight": "w"}, label=LABELS, epochs=6)
    assert weighted.evaluate(rows) == pytest.approx(weighted.evaluate(ROWS.assign(w=1.0)), rel=1e-4)
    assert weighted.evaluate(rows)["loss_ratio"] < 0.7


def test_a_row_without_any_label_is_invalid():
    with pytest.raises(DataError, match="'seconds, plan': null"):
        fit_quickly(ROWS, label=LABELS[1:])
    skipped = fit_quickly(ROWS, spec={"handle_invalid": "skip"}, label=LABELS[1:]).data
    assert skipped.train_rows + skipped.valid_rows == ROWS[LABELS[1:]].notna().any(axis=1).sum()


def test_named_outputs_have_columns_per_label(model):
    table = predict_named_outputs(model.scorer, convert_prediction_input(ROWS[:5], model.data)).to_pandas()
    probabilities = [f"probability_{name}" for name in TARGETS if name != "seconds"]
    predictions = [f"prediction_{name}" for name in LABELS]
    assert {*table} == {*predictions, *probabilities}
    assert table[predictions].to_numpy().tolist() == model.predict_labels(ROWS[:5]).tolist()
    np.testing.assert_allclose(table[probabilities], np.delete(model.predict(ROWS[:5]), 1, axis=1))


def test_a_saved_model_predicts_evaluates_and_trains_on(model, tmp_path):
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    np.testing.assert_array_equal(loaded.predict(ROWS), model.predict(ROWS))
    assert loaded.evaluate(ROWS) == model.evaluate(ROWS)
    assert fit_quickly(ROWS[ROWS.plan != "basic"], None, weights=loaded).targets == TARGETS


def test_embeddings_are_the_inputs_of_the_output_layer(tmp_path):
    net = nn.Sequential((nn.Dense(3), nn.Tanh(), nn.Dense(2)))
    rows = pd.DataFrame({"x": np.linspace(-1, 1, 40), "flag": [True, False] * 20, "amount": np.arange(40) / 7})
    spec = sparkdl.DataSpec(["x"], task={"flag": "classification", "amount": "regression"}, standardize=False)
    model = sparkdl.fit(rows, net, spec, training={"epochs": 1}, workers=1)
    weights = model.model.layout.view_by_name(model.params)
    expected = np.tanh(rows[["x"]].to_numpy() @ weights["dense_0/W"] + weights["dense_0/b"])
    np.testing.assert_allclose(model.embed(rows), expected, atol=1e-6)
    model.save(tmp_path / "model")
    rows.to_parquet(tmp_path / "rows.parquet")
    require_success("predict", tmp_path / "model", tmp_path / "rows.parquet", tmp_path / "out.parquet", "--embeddings")
    np.testing.assert_allclose(np.stack(pd.read_parquet(tmp_path / "out.parquet")["embedding"]), expected, atol=1e-6)


def test_explanations_add_up_and_the_rest_is_refused_by_name(model, tmp_path):
    why = model.explain(ROWS[:3], target="clicked")
    np.testing.assert_allclose(why.values.sum(axis=1) + why.baseline, model.predict(ROWS[:3])[:, 0], atol=1e-5)
    with pytest.raises(ConfigError, match="ONNX export does not support the task 'multitask'"):
        model.save_onnx(tmp_path / "model.onnx")
    with pytest.raises(ConfigError, match="Calibration requires one label"):
        model.calibration(ROWS)


@pytest.mark.parametrize("strategy", ["tree_aggregate", "allreduce", "model_averaging", "gossip"])
def test_own_network_trains_and_resumes_in_every_job_type(strategy, tmp_path):
    spec = sparkdl.DataSpec(FEATURES, LABELS)
    options = {"strategy": strategy, "workers": 2, "checkpoints": tmp_path, "lr": 0.1, "batch_size": 32}
    fit_quickly(ROWS, [nn.Dense(5)], spec, epochs=1, **options)
    assert fit_quickly(ROWS, [nn.Dense(5)], spec, epochs=2, **options).evaluate(ROWS)["loss_ratio"] < 0.7


def test_declared_tasks_and_losses_are_followed():
    rows = ROWS.assign(stars=np.digitize(ROWS.a, [-1, 1]) + 1.0)
    loss = nn.MultiTask([nn.Focal(), nn.MAE()], [2, 1])
    own = fit_quickly(rows, features=FEATURES, task={"stars": "classification", "clicked": "regression"}, loss=loss)
    assert own.targets == ("stars_1", "stars_2", "stars_3", "clicked")
    fitted = own.model.loss.loss
    assert (fitted.losses[0], fitted.losses[1].loss, fitted.weights) == (nn.Focal(), nn.MAE(), (2, 1))


@pytest.mark.parametrize(
    ("labels", "task", "expected"),
    [
        (["b", "c"], None, "regression"),
        (["clicked", "flag"], None, "multilabel"),
        (["clicked", "c"], "regression", "regression"),
        (["flag", "c"], None, "multitask"),
        (["seconds", "c"], None, "multitask"),
        (["seconds", "c"], "regression", "multitask"),
    ],
)
def test_complete_labels_of_one_kind_keep_their_task(labels, task, expected):
    rows = ROWS[:100].assign(flag=(ROWS.b > 0).astype(int))
    assert fit_quickly(rows, features=["a"], label=labels, task=task).bound_task.name == expected


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"task": {"clicked": "ranking", "plan": "regression"}}, 'must be "classification" or "regression"'),
        ({"label": LABELS[:2], "task": TASKS}, "Correct data.label or data.task"),
        ({"task": TASKS, "loss": "mse"}, "cannot be trained with MSE"),
        ({"task": TASKS, "loss": nn.MultiTask([nn.MSE()] * 3)}, "'clicked' needs a loss like BinaryCrossEntropy"),
        ({"task": TASKS, "loss": nn.MultiTask(weights=[1])}, "one loss and weight for each"),
        ({"task": TASKS, "net": [nn.Dense(3)]}, "5 outputs: 1 for 'clicked', 1 for 'seconds', 3 for 'plan'"),
        ({"label": ["clicked", "plan"], "metrics": ["mae"]}, "suits none of the labels"),
    ],
)
def test_conflicts_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        fit_quickly(ROWS[:100], features=FEATURES, **options)


def test_a_configuration_keeps_its_tasks():
    config = from_dict({"data": {"train": "rows.csv", "features": FEATURES, "task": TASKS}, "model": SMALL})
    spec = from_dict(sparkdl.config.to_dict(config)).data.spec
    assert (spec.label, spec.label_tasks) == (tuple(LABELS), TASKS)


def test_the_commands_write_a_column_per_label(tmp_path):
    ROWS[:200].to_csv(path := tmp_path / "rows.csv", index=False)
    labels = [part for name in LABELS for part in ("--label", name)]
    quick = ["--set", "training.epochs=1", "--set", "training.workers=1", "--set", "model.bags=1"]
    tasks = ["--set", 'data.task={clicked="regression"}']
    require_success("train", "--data", path, *labels, *tasks, *quick, "--output", tmp_path / "model")
    require_success("predict", tmp_path / "model", path, tmp_path / "scored.csv")
    scored = pd.read_csv(tmp_path / "scored.csv")
    assert {*scored.prediction_plan} <= {"basic", "pro", "team"}
    assert scored.prediction_clicked.dtype == scored.probability_plan_pro.dtype == float


def test_a_null_label_after_the_sample_is_masked():
    rows = draw_rows(1500)
    rows.loc[1400:, "b"] = np.nan
    data = fit_quickly(rows, features=["a"], label=["b", "c"]).data
    assert (data.spec.task_name, data.train_rows + data.valid_rows) == ("multitask", 1500)


@pytest.mark.parametrize("step", [0.5, Decimal("1.00")], ids=["half stars", "decimals"])
def test_numeric_classes_are_known_in_any_spelling(step):
    rows = ROWS.assign(stars=[step * int(count) for count in np.digitize(ROWS.a, [-0.5, 0.5]) + 2])
    own = fit_quickly(rows, features=["a"], task={"stars": "classification", "b": "regression"}, epochs=10)
    assert own.evaluate(rows)["accuracy/stars"] > 0.8


@pytest.mark.parametrize("known", [["pro", "team"], ["basic", "pro", "team"]], ids=["two classes", "three"])
def test_a_candidate_with_a_new_class_is_compared_with_production(known):
    old = ROWS.assign(plan=ROWS.plan.where(ROWS.plan.isin(known)))
    new = old.assign(plan=old.plan.mask(old.c > 1.5, "extra"))
    champion = fit_quickly(old, label=LABELS, epochs=10)
    holdout = pa.Table.from_pandas(new)
    expected = champion.evaluate(new)["loss_ratio"]
    for rows, is_worse in ((new, False), (new.assign(seconds=6000 - new.seconds), True)):
        candidate = fit_quickly(rows, label=LABELS, epochs=10)
        verdict = check_safety(candidate, champion, holdout, PromotionRulesConfig(confidence=0.05), adds_class=True)
        assert verdict.score.champion == pytest.approx(expected, rel=1e-4)
        assert (verdict.score.challenger > 1, bool(verdict.reasons)) == (is_worse, is_worse)


def test_a_name_such_as_fraud_is_a_labels_positive_class():
    rows = ROWS.assign(state=np.where(ROWS.seconds > ROWS.seconds.quantile(0.8), "fraud", "normal"))
    model = fit_quickly(rows.sort_values("state"), label=["seconds", "state"], epochs=10)
    assert model.targets == ("seconds", "state_fraud")
    is_found = model.predict(rows)[rows.state == "fraud", 1] > 0.5
    assert model.evaluate(rows, metrics=["recall"])["recall/state"] == pytest.approx(is_found.mean())


@pytest.mark.parametrize("share", [0.1, 0.5, 0.9])
@pytest.mark.parametrize("classes", [("closed", "open"), ("stayed", "churned"), ("none", "mild")], ids=str)
def test_the_order_of_two_classes_ignores_their_counts(classes, share):
    rows = ROWS[:100].assign(state=np.where(np.arange(100) < 100 * share, *classes))
    assert fit_quickly(rows, features=["a"], label=["b", "state"]).data.spec.label_classes["state"] == classes


STEPS = np.arange(120) % 3
PRICES = np.arange(120) * 17.25
LABEL_FORMS = {
    "category": pd.Categorical(np.arange(120) % 24 * 10),
    "few integers": STEPS * 10,
    "minus one": STEPS - 1,
    "digits": STEPS.astype(str),
    "spellings": np.resize(["Yes", "Yes", "yes.", " no", "no", "maybe"], 120),
    "codes": np.resize(["NA", "EU", "Co", "CO"], 120),
    "many integers": np.arange(120) * 7,
    "prices": [f"${value:,.2f}" for value in PRICES],
    "weights": [f"{value} kg" for value in PRICES],
    "decimal commas": [str(value).replace(".", ",") for value in PRICES],
}


@pytest.mark.parametrize("form", LABEL_FORMS)
def test_a_label_is_read_alike_alone_and_beside_another(form, tmp_path):
    rows = ROWS[:120].assign(y=LABEL_FORMS[form])
    if form != "category":
        rows.to_csv(tmp_path / "rows.csv", index=False)
    for data in (rows, *tmp_path.glob("*.csv")):
        alone = fit_quickly(data, features=["a"], label="y")
        fit_quickly(data, features=["a"], label=["y", "clicked"]).save(tmp_path / "model", overwrite=True)
        beside = sparkdl.load(tmp_path / "model")
        assert beside.data.spec.label_classes.get("y", ()) == alone.classes
        found = beside.evaluate(data)
        if alone.classes:
            index = alone.data.labels.encode(np.asarray(rows.y, alone.data.labels.type))
            assert found["log_loss/y"] == pytest.approx(-np.log(beside.predict(data)[range(120), index]).mean(), 1e-4)
        else:
            y = rows.y if form == "many integers" else PRICES
            assert found["mae/y"] == pytest.approx(abs(beside.predict(data)[:, 0] - y).mean(), 1e-4)


@pytest.mark.parametrize(("mark", "spec"), [(-1, {"unlabelled": -1}), ("?", None), ("N/A", None)])
def test_a_marker_of_a_missing_class_is_masked(mark, spec):
    y = np.array([type(mark)(0), type(mark)(1), mark])[STEPS]
    rows = ROWS[:120].assign(y=y)
    model = fit_quickly(rows, SMALL, spec, features=["a"], label=["clicked", "y"])
    assert len(model.data.spec.label_classes["y"]) == 2
    assert model.evaluate(rows)["log_loss/y"] == pytest.approx(model.evaluate(rows[STEPS < 2])["log_loss/y"])


def test_fine_tuning_keeps_the_tasks_and_the_order_of_the_classes():
    spec = {"label_classes": {"plan": ["team", "pro", "basic"]}}
    first = fit_quickly(ROWS, SMALL, spec, features=FEATURES, label=LABELS)
    rows = ROWS.assign(seconds=3000 + (ROWS.b > 0), plan="pro")
    assert fit_quickly(rows, SMALL, sparkdl.DataSpec(FEATURES, LABELS), weights=first).targets == first.targets
