"""Attributions sum to the difference from the baseline and equal Shapley values where those are known."""

from __future__ import annotations

import itertools
import math

import numpy as np
import pytest

from sparkdl import nn
from sparkdl.api.inference.scoring import Scorer
from sparkdl.errors import ConfigError
from tests.support.task_rows import FEATURES, fit_quickly, make_rows

ROWS = make_rows(200)
BASELINE = {"x": 0.3, "size": 2, "shop": "b"}


@pytest.fixture(scope="module")
def model():
    return fit_quickly(ROWS, "grade")


@pytest.mark.parametrize("permutations", [1, 4])
@pytest.mark.quick_sample
def test_attributions_sum_to_the_change_of_the_predicted_class(model, permutations):
    result, y = model.explain(ROWS, baseline=BASELINE, permutations=permutations), model.predict(ROWS)
    np.testing.assert_allclose(result.baseline, model.predict(BASELINE)[0, y.argmax(axis=1)], atol=1e-6)
    np.testing.assert_allclose(result.baseline + result.values.sum(axis=1), y.max(axis=1), atol=1e-6)
    np.testing.assert_allclose(result.values[ROWS.shop == "b", 2], 0, atol=1e-6)
    alone = model.explain(ROWS[7:8], baseline=BASELINE, permutations=permutations)
    np.testing.assert_allclose(alone.values, result.values[7:8], atol=1e-6)


def test_few_features_get_exact_shapley_values(model):
    row, expected = {"x": -1.0, "size": 5, "shop": "a"}, np.zeros(3)
    for (i, name), size in itertools.product(enumerate(FEATURES), range(3)):
        for others in itertools.combinations({*FEATURES} - {name}, size):
            without = BASELINE | {other: row[other] for other in others}
            change = model.predict(without | {name: row[name]}) - model.predict(without)
            expected[i] += change[0, model.classes.index("mid")] / (3 * math.comb(2, size))
    np.testing.assert_allclose(model.explain(row, baseline=BASELINE, target="mid").values[0], expected, atol=1e-6)


def test_linear_model_gets_slope_times_distance_from_the_mean():
    model = fit_quickly(ROWS, "amount", {"features": ["x", "size"], "standardize": True}, net=nn.Dense(1), loss="mse")
    x, slopes = ROWS[["x", "size"]].to_numpy(), (model.predict(np.eye(2)) - model.predict(np.zeros((1, 2)))).T
    np.testing.assert_allclose(model.explain(x).values, slopes * (x - x.mean(axis=0)), atol=1e-3)


@pytest.mark.long
def test_text_columns_are_explained_as_one_feature():
    rows = ROWS.assign(shop=[f"it was {grade} today" for grade in ROWS.grade])
    model = fit_quickly(rows, "up", {"columns": {"shop": "text"}}, training={"epochs": 1})
    result = model.explain(rows[:5])
    np.testing.assert_allclose(result.baseline + result.values.sum(axis=1), model.predict(rows[:5])[:, 1], atol=1e-6)


def test_skipped_rows_are_nan_and_no_rows_are_allowed(model):
    values = model.with_invalid_rows_allowed().explain(ROWS[:2].assign(x=[np.inf, 1.0])).values
    assert np.isnan(values).tolist() == [[True] * 3, [False] * 3]
    assert model.explain(ROWS[:0]).values.shape == (0, 3)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"target": "top"}, "one of 'high'"),
        ({"baseline": {"shops": 1}}, "not a feature"),
        ({"permutations": 0}, ">= 1"),
    ],
)
def test_invalid_arguments_are_rejected(model, options, message):
    with pytest.raises(ConfigError, match=message):
        model.explain(ROWS, **options)


def test_each_distinct_row_is_scored_once(model, monkeypatch):
    batches, predict = [], Scorer.predict_preprocessed
    monkeypatch.setattr(Scorer, "predict_preprocessed", lambda self, x: batches.append(x) or predict(self, x))
    model.explain([{"x": -1.0, "size": 5, "shop": "b"}] * 3, baseline=BASELINE, target="mid")
    assert sum(map(len, batches)) == 2**2  # the subsets of the features that differ from the baseline


@pytest.mark.parametrize("rows", [1, 9, 50])
def test_attributions_do_not_depend_on_the_chunk_size(model, monkeypatch, rows):
    expected = model.explain(ROWS[:5])
    monkeypatch.setattr(Scorer, "max_rows_per_chunk", rows)
    result = model.explain(ROWS[:5])
    np.testing.assert_allclose(result.values, expected.values, atol=1e-6)
    np.testing.assert_allclose(result.baseline, expected.baseline, atol=1e-6)
