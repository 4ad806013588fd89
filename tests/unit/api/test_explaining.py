"""Importance and calibration against what follows from how the rows were made."""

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
from sparkdl._typing import Array
from sparkdl.errors import ConfigError
from sparkdl.train.metrics import MeanAbsoluteError

ROWS = 6000


def with_weights(data: pa.Table, loss: nn.Loss, outputs: int, weights: Any, **spec: Any) -> sparkdl.TrainedModel:
    """A linear model W x + b of the columns but the last, whose parameters are these."""
    *features, label = data.column_names
    net, about = nn.Dense(outputs), sparkdl.DataSpec(tuple(features), label, standardize_target=False, **spec)
    model = sparkdl.fit(data.slice(0, 50), net, about, loss=loss, training=sparkdl.Training(epochs=1), workers=1)
    return replace(model, params=np.asarray(weights, np.float32))


@pytest.fixture(scope="module")
def sums() -> pa.Table:
    """y = 3 a + b, sorted by a; c has no part in it."""
    rng = np.random.default_rng(0)
    a, b, c = np.sort(rng.standard_normal(ROWS)), rng.standard_normal(ROWS), rng.standard_normal(ROWS)
    return pa.table({"b": b, "a": a, "c": c, "y": 3 * a + b})


@pytest.fixture(scope="module")
def chances() -> tuple[pa.Table, Array]:
    """Rows of class "yes" with probability 1 / (1 + exp(-2 x)), and these probabilities."""
    rng = np.random.default_rng(1)
    x = rng.standard_normal(ROWS)
    p = 1 / (1 + np.exp(-2 * x))
    return pa.table({"x": x, "answer": np.where(rng.random(ROWS) < p, "yes", "no")}), p


def test_importance_is_what_a_column_adds_to_the_error(sums: pa.Table) -> None:
    """Without a's own value the error is 3 (a - a'), whose mean square is 2 * 9; the order of the rows is no help."""
    model = with_weights(sums, nn.MSE(), 1, [1, 3, 0, 0])
    found = model.importance(sums, repeats=4, workers=2)
    assert (found.metric, list(found.columns)) == ("mse", ["a", "b", "c"])
    assert found.score == pytest.approx(0, abs=1e-9)
    means = {name: mean for name, mean, _ in found.rows()}
    assert means["a"] == pytest.approx(18, rel=0.08)
    assert means["b"] == pytest.approx(2, rel=0.08)
    assert means["c"] == 0
    assert all(0 < spread < 0.1 * mean for _, mean, spread in found.rows()[:2])
    assert found.columns == model.importance(sums, repeats=4, workers=2).columns
    some = model.importance(sums, metric=MeanAbsoluteError(), repeats=1, rows=500, workers=2)
    assert some.rows()[0][1] == pytest.approx(3 * 2 / np.pi**0.5, rel=0.2)  # of a normal difference of variance 2


def test_importance_of_a_table_goes_by_its_columns() -> None:
    rng = np.random.default_rng(2)
    town, price = rng.choice(["Ulm", "Bonn", "Kiel"], 600), rng.standard_normal(600)
    data = pa.table({"price": price, "town": town, "far": np.where(town == "Kiel", "yes", "no")})
    spec = sparkdl.DataSpec(("price", "town"), "far")
    model = sparkdl.fit(data, nn.Dense(2), spec, training=sparkdl.Training(epochs=5), workers=1)
    found = model.importance(data, repeats=2, workers=1)
    assert found.metric == "log_loss"
    assert list(found.columns) == ["town", "price"]
    assert found.rows()[0][1] > 0.3


def test_calibration_and_thresholds(chances: tuple[pa.Table, Array]) -> None:
    data, p = chances
    model = with_weights(data, nn.SoftmaxCrossEntropy(), 2, [0, 2, 0, 0])
    found, yes = model.calibration(data, workers=2), np.array(data["answer"]) == "yes"
    assert found.label == "yes"
    curve = found.curve()
    assert sum(level.rows for level in curve) == ROWS
    for i, level in enumerate(curve):
        inside = np.floor(p * 10) == i
        assert level.predicted == pytest.approx(p[inside].mean(), abs=1e-3)
        assert level.observed == pytest.approx(yes[inside].mean(), abs=1e-2)
        assert level.observed == pytest.approx(level.predicted, abs=0.08)
    (row,) = found.thresholds([0.7])
    flagged = p >= 0.7
    right = (flagged & yes).sum()
    expected = right / flagged.sum(), right / yes.sum(), 2 * right / (flagged.sum() + yes.sum()), flagged.mean()
    assert row == pytest.approx((0.7, *expected), abs=1e-3)
    assert found.thresholds([0.0])[0][2:] == pytest.approx((1.0, 2 * yes.sum() / (ROWS + yes.sum()), 1.0))
    with pytest.raises(ValueError, match="in \\[0, 1\\]"):
        found.thresholds([70])


def test_no_precision_where_nothing_is_flagged(chances: tuple[pa.Table, Array]) -> None:
    """All probabilities are those of the bias, 0.73."""
    pytest.importorskip("matplotlib")
    found = with_weights(chances[0], nn.SoftmaxCrossEntropy(), 2, [0, 0, 0, 1]).calibration(chances[0], workers=1)
    some, none = found.thresholds([0.7, 0.8])
    assert some.precision is not None
    assert none == (0.8, None, 0.0, 0.0, 0.0)
    assert "     0.80              0.000  0.000    0.00%" in str(found).splitlines()
    precision, recall, _ = found.plot().axes[1].lines
    assert (max(precision.get_xdata()), max(recall.get_xdata())) == (0.73, 1.0)


def test_both_print_write_and_plot(chances: tuple[pa.Table, Array], tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    model = with_weights(chances[0], nn.SoftmaxCrossEntropy(), 2, [0, 2, 0, 0])
    for found, word in ((model.importance(chances[0], rows=100), "± "), (model.calibration(chances[0]), "recall")):
        assert word in str(found)
        assert repr(found) == str(found)  # as a notebook shows it
        assert json.loads(json.dumps(found.to_json()))
        found.plot(str(tmp_path / "plot.png"))
        assert (tmp_path / "plot.png").stat().st_size > 5000


def test_what_has_no_columns_or_no_two_classes_is_refused(sums: pa.Table) -> None:
    model = with_weights(sums, nn.MSE(), 1, [1, 3, 0, 0])
    with pytest.raises(ConfigError, match="two classes"):
        model.calibration(sums)
    with pytest.raises(ConfigError, match="repeats=0"):
        model.importance(sums, repeats=0)
