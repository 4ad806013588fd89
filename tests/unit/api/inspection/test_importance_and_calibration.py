"""Feature importance and calibration, compared with analytic values for synthetic data."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.errors import ConfigError

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = 6000


def create_linear_model(data: pa.Table, loss: nn.Loss, outputs: int, weights: Any, **spec: Any) -> sparkdl.TrainedModel:
    """Create the linear model W x + b with these parameters. The last column is the label."""
    *features, label = data.column_names
    net, data_spec = nn.Dense(outputs), sparkdl.DataSpec(tuple(features), label, standardize_target=False, **spec)
    model = sparkdl.fit(data.slice(0, 50), net, data_spec, loss=loss, training=sparkdl.Training(epochs=1), workers=1)
    return replace(model, params=np.asarray(weights, np.float32))


@pytest.fixture(scope="module")
def linear_rows() -> pa.Table:
    """Rows with y = 3 a + b, sorted by a. The feature c is irrelevant."""
    rng = np.random.default_rng(0)
    a, b, c = np.sort(rng.standard_normal(ROWS)), rng.standard_normal(ROWS), rng.standard_normal(ROWS)
    return pa.table({"b": b, "a": a, "c": c, "y": 3 * a + b})


@pytest.fixture(scope="module")
def logistic_rows() -> tuple[pa.Table, Array]:
    """Rows of class "yes" with probability 1 / (1 + exp(-2 x)), and these probabilities."""
    rng = np.random.default_rng(1)
    x = rng.standard_normal(ROWS)
    p = 1 / (1 + np.exp(-2 * x))
    return pa.table({"x": x, "answer": np.where(rng.random(ROWS) < p, "yes", "no")}), p


def test_importance_equals_the_expected_error_increase(linear_rows: pa.Table) -> None:
    """Shuffling a gives the error 3 (a - a'), whose mean square is 2 * 9, even though the rows are sorted."""
    model = create_linear_model(linear_rows, nn.MSE(), 1, [1, 3, 0, 0])
    output = model.importance(linear_rows, repeats=4, workers=2)
    assert (output.metric, list(output.columns)) == ("mse", ["a", "b", "c"])
    assert output.score == pytest.approx(0, abs=1e-9)
    means = {name: mean for name, mean, _ in output.list_feature_importances()}
    assert means["a"] == pytest.approx(18, rel=0.08)
    assert means["b"] == pytest.approx(2, rel=0.08)
    # A row may round differently in another batch. Predictions below 16 err by at most 2e-6 in float32.
    assert means["c"] == pytest.approx(0, abs=2e-6**2)
    assert all(0 < spread < 0.1 * mean for _, mean, spread in output.list_feature_importances()[:2])
    assert output.columns == model.importance(linear_rows, repeats=4, workers=2).columns
    some = model.importance(linear_rows, metric="mae", repeats=1, rows=500, workers=2)
    assert some.list_feature_importances()[0][1] == pytest.approx(
        3 * 2 / np.pi**0.5, rel=0.2
    )  # a - a' is normal with variance 2


def test_importance_ranks_categorical_and_numeric_columns() -> None:
    rng = np.random.default_rng(2)
    town, price = rng.choice(["Ulm", "Bonn", "Kiel"], 600), rng.standard_normal(600)
    data = pa.table({"price": price, "town": town, "far": np.where(town == "Kiel", "yes", "no")})
    spec = sparkdl.DataSpec(("price", "town"), "far")
    model = sparkdl.fit(data, nn.Dense(2), spec, training=sparkdl.Training(epochs=5), workers=1)
    output = model.importance(data, repeats=2, workers=1)
    assert output.metric == "log_loss"
    assert list(output.columns) == ["town", "price"]
    assert output.list_feature_importances()[0][1] > 0.3


def test_calibration_and_threshold_metrics_match_numpy(logistic_rows: tuple[pa.Table, Array]) -> None:
    data, p = logistic_rows
    model = create_linear_model(data, nn.SoftmaxCrossEntropy(), 2, [0, 2, 0, 0])
    output, yes = model.calibration(data, workers=2), np.array(data["answer"]) == "yes"
    assert output.label == "yes"
    curve = output.curve()
    assert sum(level.rows for level in curve) == ROWS
    for i, level in enumerate(curve):
        inside = np.floor(p * 10) == i
        assert level.predicted == pytest.approx(p[inside].mean(), abs=1e-3)
        assert level.observed == pytest.approx(yes[inside].mean(), abs=1e-2)
        assert level.observed == pytest.approx(level.predicted, abs=0.08)
    (row,) = output.compute_threshold_metrics([0.7])
    flagged = p >= 0.7
    right = (flagged & yes).sum()
    expected = right / flagged.sum(), right / yes.sum(), 2 * right / (flagged.sum() + yes.sum()), flagged.mean()
    assert row == pytest.approx((0.7, *expected), abs=1e-3)
    assert output.compute_threshold_metrics([0.0])[0][2:] == pytest.approx(
        (1.0, 2 * yes.sum() / (ROWS + yes.sum()), 1.0)
    )
    with pytest.raises(ValueError, match="in \\[0, 1\\]"):
        output.compute_threshold_metrics([70])


def test_precision_is_none_without_predicted_positives(logistic_rows: tuple[pa.Table, Array]) -> None:
    """The weights are zero, so every probability is sigmoid(1) = 0.73."""
    pytest.importorskip("matplotlib")
    output = create_linear_model(logistic_rows[0], nn.SoftmaxCrossEntropy(), 2, [0, 0, 0, 1]).calibration(
        logistic_rows[0], workers=1
    )
    some, none = output.compute_threshold_metrics([0.7, 0.8])
    assert some.precision is not None
    assert none == (0.8, None, 0.0, 0.0, 0.0)
    assert "     0.80              0.000  0.000    0.00%" in str(output).splitlines()
    precision, recall, _ = output.plot().axes[1].lines
    assert (max(precision.get_xdata()), max(recall.get_xdata())) == (0.73, 1.0)


def test_results_print_serialize_and_plot(logistic_rows: tuple[pa.Table, Array], tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    model = create_linear_model(logistic_rows[0], nn.SoftmaxCrossEntropy(), 2, [0, 2, 0, 0])
    for output, word in (
        (model.importance(logistic_rows[0], rows=100), "± "),
        (model.calibration(logistic_rows[0]), "recall"),
    ):
        assert word in str(output)
        assert repr(output) == str(output)  # as a notebook shows it
        assert json.loads(json.dumps(output.to_json()))
        output.plot(str(tmp_path / "plot.png"))
        assert (tmp_path / "plot.png").stat().st_size > 5000


def test_regression_calibration_and_zero_repeats_are_rejected(linear_rows: pa.Table) -> None:
    model = create_linear_model(linear_rows, nn.MSE(), 1, [1, 3, 0, 0])
    with pytest.raises(ConfigError, match="two classes"):
        model.calibration(linear_rows)
    with pytest.raises(ConfigError, match="repeats=0"):
        model.importance(linear_rows, repeats=0)


@pytest.mark.parametrize("text", [r"$\nope{$ $$", "東京\t" + "x" * 500], ids=["math", "long"])
@pytest.mark.quick_sample
def test_plots_draw_user_text_literally(text: str, tmp_path: Path) -> None:
    matplotlib = pytest.importorskip("matplotlib")
    data = pa.table({text: [0.0, 1.0] * 10, "y": ["!", text] * 10})
    model = create_linear_model(data, nn.SoftmaxCrossEntropy(), 2, [0, 2, 0, 0])
    for result in (model.importance(data, workers=1), model.calibration(data, workers=1)):
        with matplotlib.rc_context({"svg.fonttype": "none"}):
            result.plot(tmp_path / "plot.svg")
        assert text.split("\t")[0] in (tmp_path / "plot.svg").read_text()


def test_importance_scores_only_the_rows_that_a_shuffle_changes(linear_rows: pa.Table, monkeypatch: Any) -> None:
    model = create_linear_model(linear_rows, nn.MSE(), 1, [1, 3, 0, 0])
    data = linear_rows[:100].set_column(2, "c", pa.array([1.0] * 100))
    counts, predict = [], nn.Model.predict_raw
    monkeypatch.setattr(nn.Model, "predict_raw", lambda *a, **k: counts.append(len(a[2])) or predict(*a, **k))
    assert model.importance(data, repeats=3, workers=1).columns["c"] == [0, 0, 0]
    assert 600 < sum(counts) <= 700
