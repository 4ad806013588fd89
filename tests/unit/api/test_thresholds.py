"""Decision thresholds, the report's lead, and the baseline of a custom loss."""

import json
import pickle
import uuid

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from sklearn.metrics import f1_score, precision_score, recall_score

import sparkdl
from sparkdl.api.inspection.performance import describe_performance
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.addition import _publish
from sparkdl.lake.run.runner import RetrainRun
from sparkdl.lake.run.threshold import ThresholdHeir
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from sparkdl.tuning import ensemble
from tests.support.browser import opened
from tests.support.lakes import Nights

QUICK = {"workers": 1, "epochs": 8, "training": {"dashboard": False}}


def draw(count, seed):
    """Rows whose few distinct features give tied probabilities."""
    rng = np.random.default_rng(seed)
    x = rng.normal(size=count).round(1)
    is_fraud = rng.random(count) < 1 / (1 + np.exp(1.5 - 2 * x))
    rows = pd.DataFrame({"x": x, "y": is_fraud, "w": rng.integers(0, 4, count) * 1.0})
    rows["name"] = np.where(is_fraud, "fraud", "ok")
    rows["grade"] = np.where(is_fraud, "c", rng.choice(["a", "b"], count))
    rows["bit"] = is_fraud * 1.0
    rows["tags"] = [["a"] * bool(a) + ["b"] * bool(b) for a, b in zip(is_fraud, x < 0, strict=True)]
    return rows


TRAIN = draw(600, 0)
TEST = draw(500, 1)


def fit(label, weight=None, **options):
    return sparkdl.fit(TRAIN, "mlp", sparkdl.DataSpec(("x",), label, weight=weight), **QUICK, **options)


@pytest.fixture(scope="module")
def models():
    plain = {label: fit(label) for label in ("name", "grade", "tags")}
    return plain | {"y": fit("y", "w"), "bit": fit("bit", loss="binary_cross_entropy")}


@pytest.mark.parametrize("goal", [{"precision": 0.7}, {"recall": 0.9}, {"recall": 1.0}, {"costs": (1, 6)}], ids=str)
def test_the_choice_equals_a_search_over_all_weighted_rows(models, goal):
    p = models["y"].predict(TEST)[:, 1]
    candidates = []
    for flags in (p >= value for value in np.unique(p[TEST.w > 0])[::-1]):
        tp, fp, fn = (TEST.w[mask].sum() for mask in (flags & TEST.y, flags & ~TEST.y, ~flags & TEST.y))
        scores = {"precision": tp * (tp >= 0.7 * (tp + fp)), "costs": -fp - 6 * fn}
        candidates.append((scores.get(*goal, tp >= goal.get("recall", 0) * (tp + fn)), flags))
    expected = max(candidates, key=lambda each: each[0])[1]
    chosen = models["y"].with_threshold(TEST, **goal).predict_labels(TEST)
    np.testing.assert_array_equal(chosen[TEST.w > 0], expected[TEST.w > 0])


@pytest.mark.parametrize(("label", "positive"), [("name", "fraud"), ("grade", "c"), ("bit", 1), ("bit", 0)])
def test_every_local_interface_applies_it(models, label, positive, tmp_path):
    plain = models[label]
    model = plain.with_threshold(TEST, recall=0.99, positive=positive)
    labels = model.predict_labels(TEST)
    assert recall_score(TEST[label] == positive, labels == positive) >= 0.99
    assert (labels != plain.predict_labels(TEST)).any()
    np.testing.assert_array_equal(model.predict(TEST), plain.predict(TEST))
    np.testing.assert_array_equal(model.with_threshold(None).predict_labels(TEST), plain.predict_labels(TEST))
    model.save(tmp_path / "model")
    assert json.loads((tmp_path / "model/model.json").read_text())["format_version"] == 3
    for copy in (sparkdl.load(tmp_path / "model"), pickle.loads(pickle.dumps(model))):
        assert copy.data.threshold == model.data.threshold
    assert model.quantized().threshold == model.threshold
    assert [model.predict_labels({"x": x})[0] for x in TEST.x[:30]] == labels[:30].tolist()
    assert MlflowModel(model).predict(TEST, {"named": True})["prediction"].tolist() == labels.tolist()
    results = model.evaluate(TEST)
    assert results["accuracy"] == pytest.approx((labels == TEST[label]).mean())
    if label != "grade":
        assert results["precision"] == pytest.approx(precision_score(TEST[label] == positive, labels == positive))

    runtime = pytest.importorskip("onnxruntime")
    model.save_onnx(tmp_path / "model.onnx")
    session = runtime.InferenceSession(tmp_path / "model.onnx")
    (indices,) = session.run(["prediction"], {"x": TEST[["x"]].to_numpy(np.float32)})
    np.testing.assert_array_equal(np.array(model.classes or (0, 1))[indices], labels)


def test_metric_functions_get_the_decisions(models):
    model = models["y"].with_threshold(0.2)
    expected = f1_score(TEST.y, model.predict(TEST)[:, 1] >= 0.2, sample_weight=TEST.w)
    assert model.evaluate(TEST, metrics=[f1_score])["f1_score"] == pytest.approx(expected)


def test_an_ensemble_keeps_only_a_common_threshold(models):
    model = models["y"].with_threshold(0.2)
    assert ensemble([model, model]).threshold == 0.2
    with pytest.raises(ConfigError, match="same threshold"):
        ensemble([model, models["y"]])


def test_tags_share_a_threshold(models):
    model = models["tags"].with_threshold(TEST, recall=0.98)
    pairs = zip(model.predict_labels(TEST), TEST.tags, strict=True)
    recall = sum(len({*found} & {*true}) for found, true in pairs) / TEST.tags.map(len).sum()
    assert recall >= 0.98
    assert model.evaluate(TEST)["recall"] == pytest.approx(recall)


def test_an_anomaly_detector_takes_a_score():
    model = sparkdl.fit(TRAIN[["x", "w"]], "anomaly", **QUICK | {"epochs": 1})
    scores = model.predict(TEST)
    value = float(np.unique(scores)[-20:-18].mean())
    np.testing.assert_array_equal(model.with_threshold(value).predict_labels(TEST), scores > value)
    with pytest.raises(ConfigError, match="must be a score"):
        model.with_threshold(TEST, recall=0.5)


@pytest.mark.parametrize(
    ("label", "source", "options", "message"),
    [
        ("y", 1.5, {}, r"in \[0, 1\]"),
        ("y", float("nan"), {}, r"in \[0, 1\]"),
        ("y", 0.5, {"recall": 0.5}, "a number alone"),
        ("y", TEST, {}, "no goal"),
        ("y", None, {"recall": 0.5}, "labelled rows"),
        ("y", TEST, {"recall": 0.5, "precision": 0.5}, "precision and recall"),
        ("y", TEST, {"precision": 90}, "at most 1"),
        ("y", TEST, {"costs": (1, -1)}, "positive costs"),
        ("y", TEST[~TEST.y], {"recall": 0.5}, "got 0 positive"),
        ("y", TEST.assign(x=0.0), {"precision": 0.9}, "the highest is 0.[23]"),
        ("name", 0.5, {"positive": "Fraud"}, "one of the model's classes"),
        ("grade", 0.5, {}, "needs a positive class"),
    ],
)
def test_errors(models, label, source, options, message):
    with pytest.raises((ConfigError, DataError), match=message):
        models[label].with_threshold(source, **options)


def test_a_candidate_inherits_the_goal_or_else_the_value(models):
    production = models["name"].with_threshold(TRAIN, recall=0.95, positive="fraud")
    heir = ThresholdHeir(production)
    expected = models["name"].with_threshold(TEST, recall=0.95, positive="fraud")
    assert heir.apply(models["name"], TEST).threshold == expected.threshold != production.threshold
    assert not heir.warnings
    assert heir.apply(models["name"], TEST[:40]).data.threshold == production.data.threshold
    assert "may miss its goal" in heir.warnings[0]
    heir.apply(models["grade"], TEST)
    assert "does not apply" in heir.reasons[0]


def test_the_report_leads_with_the_decisions_on_its_rows(models, tmp_path):
    model = models["name"].with_threshold(0.2, positive="fraud")
    rows = TEST.assign(order_id=[f"{i:05}" for i in range(len(TEST))])
    rows.drop(columns="tags").to_csv(tmp_path / "rows.csv", index=False)
    (fit,) = model.report(tmp_path / "rows.csv").fits
    assert model.evaluate(rows).items() <= fit["performance"]["metrics"].items()
    decision = fit["performance"]["decision"]
    assert decision["flagged"] == (model.predict_labels(rows) == "fraud").sum()
    assert decision["flagged"] == np.sum(fit["evaluation"]["confusion"], axis=0)[0]
    top = rows.y[np.argsort(-rows.x)[:100]]
    assert decision["lift"][19] == pytest.approx(top.mean() / rows.y.mean(), rel=0.05)
    for mistake in fit["evaluation"]["mistakes"]:
        assert rows.set_index("order_id").name[dict(mistake["key"])["order_id"]] == mistake["actual"]
    with pytest.raises(DataError, match="got 'order'"):
        model.report(rows, key="order")


@pytest.mark.long
def test_the_report_shows_any_key(models, tmp_path):
    report = models["name"].report(TEST.assign(id=[uuid.UUID(int=i) for i in range(len(TEST))]))
    page = opened(report.html, tmp_path).partition("<main>")[2]
    assert page.index("Results on the evaluated rows") < page.index("Lift") < page.index("00000000-0000")
    assert "all “fraud” rows (recall)" in page


@pytest.mark.parametrize("mean", [12, 2000])
def test_a_custom_loss_is_compared_with_its_best_constant(mean):
    def poisson(z, y):
        return np.exp(z) - y * z

    rows = TRAIN.assign(visits=np.random.default_rng(0).poisson(mean, len(TRAIN)) * 1.0)
    spec = sparkdl.DataSpec(("x",), "visits", task="regression", valid_fraction=0)
    model = sparkdl.fit(rows, "mlp", spec, loss=poisson, **QUICK | {"epochs": 1})
    assert model.verdict.baseline["loss"] == pytest.approx(poisson(np.log(rows.visits.mean()), rows.visits).mean())
    assert not model.verdict.beats_baseline
    with pytest.raises(ConfigError, match="A threshold needs"):
        model.with_threshold(0.5)


def test_the_metrics_of_the_fit_say_that_they_ignore_it(models, tmp_path):
    models["y"].with_threshold(0.01).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    assert "ignore its threshold" in str(model.verdict)
    assert "after the fit" in repr(model)
    assert "threshold" not in str(model.with_threshold(None).verdict)


def test_adding_a_model_without_one_to_a_registry_keeps_productions(models, tmp_path):
    data = {"features": ["x"], "label": "y", "task": "classification"}
    nights = Nights(tmp_path, {1: pa.Table.from_pandas(TRAIN[["x", "y"]])}, data=data)
    for model in (models["y"].with_threshold(0.125), models["y"]):
        run = RetrainRun(nights.configure(), nights.registry, nights.lake, "1", False, True)
        with nights.registry.lock():
            run.promote_and_record(_publish(run, model, str(model.threshold)))
    assert (nights.registry.get_production_version().name, nights.production.threshold) == ("000002", 0.125)


@pytest.mark.parametrize(
    ("names", "positive"),
    [(("fraud", "ok"), "fraud"), (("spam", "ham"), "spam"), (("no", "yes"), "yes"), (("bad", "good"), "bad")],
    ids=str,
)
def test_without_a_threshold_the_metrics_score_the_positive_class(names, positive):
    train, test = (rows.assign(y=np.where(rows.y, *names)) for rows in (TRAIN, TEST))
    model = sparkdl.fit(train, "mlp", sparkdl.DataSpec(("x",), "y"), valid=test, metrics=["recall"], **QUICK)
    expected = pytest.approx(recall_score(test.y, model.predict_labels(test), pos_label=positive))
    assert model.evaluate(test)["recall"] == expected
    assert model.verdict.metrics["recall"] == expected
    compared = sparkdl.compare({"a": model, "b": model}, test)
    assert compared.metrics["b"]["recall"] == expected
    assert model.calibration(test).label == positive
    assert model.calibration(test).compute_threshold_metrics([0.5])[0].recall == expected


def fit_two_names(names, first_rows, **options):
    rows = TRAIN.assign(y=np.where(TRAIN.x.rank(method="first") <= first_rows, *names))
    return rows, sparkdl.fit(rows, "mlp", sparkdl.DataSpec(("x",), "y"), valid=rows, **QUICK, **options)


@pytest.mark.parametrize("cats", [60, 290, 310])
def test_of_two_neutral_names_the_second_is_positive_whatever_the_counts(cats):
    rows, model = fit_two_names(("cat", "dog"), cats, metrics=["recall"])
    expected = pytest.approx(recall_score(rows.y, model.predict_labels(rows), pos_label="dog"))
    assert (model.verdict.metrics["recall"], model.evaluate(rows)["recall"]) == (expected, expected)
    assert sparkdl.compare({"a": model, "b": model}, rows).metrics["b"]["recall"] == expected
    assert model.calibration(rows).label == model.explain({"x": 0.0}).describe()["target"] == "dog"
    with pytest.raises(ConfigError, match=r"needs a positive class.*positive='dog'"):
        model.with_threshold(0.3)


@pytest.mark.parametrize(
    ("names", "first_rows", "classes", "positive"),
    [
        (("cat", "dog"), 500, None, "dog"),
        (("cat", "dog"), 500, ["dog", "cat"], "cat"),
        (("churned", "stayed"), 500, None, "churned"),
        (("left", "stayed"), 300, None, "left"),
    ],
    ids=str,
)
def test_a_threshold_takes_an_evident_positive_class(names, first_rows, classes, positive):
    rows, model = fit_two_names(names, first_rows, classes=classes)
    assert model.classes[model.with_threshold(0.3).data.positive] == model.calibration(rows).label == positive


def test_the_report_scores_a_positive_class_that_is_the_first(models):
    model = models["name"]
    metrics = describe_performance(model.scorer, model.evaluate, (), TEST)["metrics"]
    assert metrics["recall"] == pytest.approx(recall_score(TEST.name, model.predict_labels(TEST), pos_label="fraud"))


def test_a_student_describes_its_teachers_class(models):
    teacher = models["name"].with_threshold(0.5, positive="ok")
    student = sparkdl.tuning.distill(teacher, TRAIN, "mlp", workers=1, training=sparkdl.Training(epochs=1)).model
    assert (student.calibration(TEST).label, student.threshold) == ("ok", 0.5)


def test_models_with_and_without_a_threshold_are_compared_on_one_class():
    model = fit("y")
    metrics = sparkdl.compare({"a": model, "b": model.with_threshold(0.5, positive=False)}, TEST).metrics
    expected = pytest.approx(f1_score(TEST.y, model.predict_labels(TEST), pos_label=False))
    assert (metrics["a"]["f1"], metrics["b"]["f1"]) == (expected, expected)
