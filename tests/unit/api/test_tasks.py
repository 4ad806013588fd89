"""Quantile, count and multi-label tasks, with scikit-learn as the reference for losses and metrics."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pytest
from sklearn import metrics as sk

import sparkdl
from sparkdl import nn
from sparkdl.errors import ConfigError, DataError, SparkdlError
from sparkdl.tuning import fit_ensemble
from tests.support.task_rows import FEATURES, fit_quickly, make_rows

pytestmark = pytest.mark.usefixtures("one_core")

ROWS, TEST = make_rows(), make_rows(3000, seed=1)


@pytest.fixture(scope="module")
def tagger():
    return fit_quickly(
        ROWS, "tags", metrics=["auc", {"name": "f1", "average": "binary"}, {"name": "recall_at_k", "k": 2}]
    )


@pytest.mark.parametrize("loss", [nn.Poisson(scale=[3.0]), *(nn.Tweedie(p, scale=[3.0]) for p in (1, 1.3, 2))])
def test_deviance_losses_match_scikit_learn(loss):
    rng = np.random.default_rng(0)
    z, y, w = rng.normal(size=(50, 1)), rng.poisson(1.0, 50) + 0.5 * (loss.power == 2), rng.random(50)
    total, weight, _ = loss(z, y, w)
    expected = sk.mean_tweedie_deviance(y, loss.to_predictions(z), sample_weight=w, power=loss.power)
    assert loss.unit * total / weight == pytest.approx(expected)


def test_quantile_loss_matches_scikit_learn():
    loss, (z, y, w) = nn.Quantile(0.8, mean=-1.0, std=3.0), np.random.default_rng(0).random((3, 50))
    total, weight, _ = loss(z[:, None], y, w)
    expected = sk.mean_pinball_loss(y, loss.to_predictions(z[:, None]), sample_weight=w, alpha=0.8)
    assert loss.unit * total / weight == pytest.approx(expected)


@pytest.mark.long
def test_quantiles_are_ordered_calibrated_and_saved(tmp_path):
    valid = make_rows(2000, seed=2)
    fit_quickly(ROWS, "amount", loss="quantile", valid=valid, workers=2).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    y, scores, on_valid = model.predict(TEST), model.evaluate(TEST), model.evaluate(valid)
    assert model.targets == (0.1, 0.5, 0.9)
    assert (np.diff(y) >= 0).all()
    for q, column in zip(model.targets, y.T, strict=True):
        assert on_valid[f"coverage/{q}"] == pytest.approx(q, abs=0.004)
        assert scores[f"coverage/{q}"] == pytest.approx((TEST.amount <= column).mean())
        assert scores[f"pinball/{q}"] == pytest.approx(sk.mean_pinball_loss(TEST.amount, column, alpha=q))
    assert scores["coverage"] == pytest.approx(0.8, abs=0.03)
    assert model.importance(TEST[:200], repeats=1).list_feature_importances()[0][0] == "x"


@pytest.mark.parametrize(("loss", "power"), [("poisson", 1), ({"name": "tweedie", "power": 1.7}, 1.7)])
@pytest.mark.quick_sample
def test_count_models_learn_large_means(loss, power):
    model = fit_quickly(ROWS, "visits", {"numbers": {"scale": "standard"}}, loss=loss)
    y, scores = model.predict(TEST)[:, 0], model.evaluate(TEST)
    assert np.median(abs(y / TEST.rate - 1)) < 0.1
    assert scores["deviance"] == pytest.approx(sk.mean_tweedie_deviance(TEST.visits, y.astype(float), power=power))
    assert scores["rmse"] == pytest.approx(sk.root_mean_squared_error(TEST.visits, y), rel=1e-5)


@pytest.mark.parametrize("loss", ["quantile", "tweedie"])
@pytest.mark.quick_sample
def test_onnx_export_matches_predict(loss, tmp_path):
    onnxruntime = pytest.importorskip("onnxruntime")
    model = fit_quickly(ROWS[:100], "amount", {"features": ["x"]}, loss=loss, training={"epochs": 1})
    model.save_onnx(tmp_path / "model.onnx", input_dtype="float64")
    (y,) = onnxruntime.InferenceSession(tmp_path / "model.onnx").run(None, {"x": ROWS[["x"]].to_numpy()})
    np.testing.assert_allclose(y, model.predict(ROWS), rtol=1e-5)


def test_several_numeric_labels_get_metrics_per_target(tmp_path):
    labels = ["visits", "amount"]
    ROWS.drop(columns="tags").to_csv(tmp_path / "rows.csv")
    fit_quickly(tmp_path / "rows.csv", labels, {"task": "regression"}, metrics=["rmse", "r2"]).save(tmp_path / "m")
    model = sparkdl.load(tmp_path / "m")
    y, scores = model.predict(TEST), model.evaluate(TEST)
    for name, reference in (("rmse", sk.root_mean_squared_error), ("r2", sk.r2_score)):
        assert scores[name] == pytest.approx(reference(TEST[labels], y))
        expected = reference(TEST[labels], y, multioutput="raw_values")
        assert [scores[f"{name}/{label}"] for label in labels] == pytest.approx(expected)
    assert min(scores["r2/visits"], scores["r2/amount"]) > 0.5
    assert "visits, amount" in model.report(TEST[:50]).html


def test_binary_label_columns_default_to_multilabel_classification():
    model = fit_quickly(ROWS, ["up", "big"])
    assert model.predict_labels({"x": [2, -2], "size": [1, 5], "shop": ["a", "a"]}).tolist() == [["up"], ["big"]]


def test_tag_metrics_match_scikit_learn(tagger):
    assert tagger.targets == ("a", "big", "up")
    noisy = TEST.assign(tags=[*TEST.tags[:2000], *TEST.tags[:1000]])
    y, scores = tagger.predict(noisy), tagger.evaluate(noisy)
    for tag, p in zip(tagger.targets, y.T, strict=True):
        actual = [tag in tags for tags in noisy.tags]
        assert 0.7 < scores[f"auc/{tag}"] == pytest.approx(sk.roc_auc_score(actual, p), abs=0.005)
        assert scores[f"f1_binary/{tag}"] == pytest.approx(sk.f1_score(actual, p > 0.5))
    pairs = zip(tagger.predict_top_k(noisy, 2)[0], noisy.tags, strict=True)
    recall = np.mean([len({*top} & {*tags}) / len(tags) for top, tags in pairs if tags])
    assert scores["recall_at_2"] == pytest.approx(recall, abs=1e-3)


def test_tags_above_one_half_are_predicted():
    model = fit_quickly(ROWS, "tags", training={"epochs": 1})
    probabilities = model.predict(ROWS)
    assert ((probabilities > 0.5) & (probabilities < 0.6)).any()
    expected = [[tag for tag, p in zip(model.targets, row, strict=True) if p > 0.5] for row in probabilities]
    assert model.predict_labels(ROWS).tolist() == expected


def test_tags_are_read_from_files_and_from_integer_lists(tmp_path):
    ROWS[:64].to_parquet(tmp_path / "rows.parquet")
    ROWS[:64].to_json(tmp_path / "rows.jsonl", orient="records", lines=True)
    for name, loss in (("rows.parquet", None), ("rows.jsonl", "binary_cross_entropy")):
        assert fit_quickly(tmp_path / name, "tags", loss=loss, training={"epochs": 1}).targets == ("a", "big", "up")
    model = fit_quickly(ROWS.assign(tags=[[7, 9] if up else [9] for up in ROWS.up]), "tags", {"tags": [7]})
    assert model.predict_labels({"x": [2, -2], "size": [1, 1], "shop": ["a", "a"]}).tolist() == [[7], []]


def test_fine_tuning_keeps_the_meaning_of_each_tag_output(tagger, tmp_path):
    tagger.save(tmp_path / "model")
    rows = ROWS[:64].assign(tags=[["up", "new"]] * 64)
    tuned = fit_quickly(
        rows, "tags", weights=tmp_path / "model", training={"epochs": 1}, optimizer={"name": "adam", "lr": 1e-9}
    )
    assert tuned.targets == (*tagger.targets, "new")
    np.testing.assert_allclose(tuned.predict(rows)[:, :-1], tagger.predict(rows), atol=1e-3)
    assert sparkdl.fit(rows, weights=tagger, epochs=1, workers=1).targets == tuned.targets


@pytest.mark.parametrize(("label", "loss"), [("tags", None), ("amount", "quantile")])
@pytest.mark.quick_sample
def test_ensembles_support_tags_and_quantiles(label, loss):
    spec = sparkdl.DataSpec(FEATURES, label, valid_fraction=0.2)
    model = fit_ensemble(ROWS[:100], "mlp", spec, members=2, loss=loss, training={"epochs": 1}, workers=1)
    assert model.predict(TEST[:5]).shape == (5, len(model.targets)) == (5, 3)


def test_null_tag_list_is_invalid_but_empty_list_is_not(tagger):
    with pytest.raises(DataError, match="column 'tags': null in 1"):
        tagger.evaluate(pa.Table.from_pandas(ROWS[:3].assign(tags=[None, [], ["up", None]])))


def test_top_k_agrees_with_recall_at_k():
    model = fit_quickly(ROWS, "grade", metrics=[{"name": "recall_at_k", "k": 2}], training={"epochs": 1})
    y, (labels, probabilities) = model.predict(TEST), model.predict_top_k(TEST, 2)
    expected = sk.top_k_accuracy_score(TEST.grade, y, k=2)
    assert model.evaluate(TEST)["recall_at_2"] == pytest.approx(expected)
    assert (labels == TEST[["grade"]].to_numpy()).any(axis=1).mean() == pytest.approx(expected)
    np.testing.assert_array_equal(probabilities, np.sort(y)[:, :0:-1])
    with pytest.raises(ConfigError, match="k >= 1"):
        model.predict_top_k(TEST, 0)


@pytest.mark.parametrize(
    ("label", "options", "message"),
    [
        ("amount", {"loss": {"name": "quantile", "quantiles": [0.9, 0.1]}}, "must be increasing"),
        ("amount", {"loss": "quantile", "metrics": ["rmse"]}, "one prediction per target"),
        (["amount", "visits"], {"loss": "quantile"}, "needs a single target"),
        ("x", {"loss": "poisson", "data": {"features": ["size"]}}, "Poisson needs targets >= 0"),
        (["amount", "visits"], {}, "for regression a loss such as"),
        (["up", "grade"], {"loss": "binary_cross_entropy"}, "must be a number or a boolean"),
        (["up", "big"], {"loss": "softmax_cross_entropy"}, "cannot predict several labels"),
        (["up", "x"], {}, "both a feature and the label"),
        ("tags", {"data": {"tags": [1]}}, "needs lists of integers"),
    ],
)
def test_unsuitable_settings_are_explained(label, options, message):
    with pytest.raises(SparkdlError, match=message):
        fit_quickly(ROWS[:80], label, **options)
