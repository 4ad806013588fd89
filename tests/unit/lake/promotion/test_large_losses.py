"""The gate rejects a large loss however uncertain it is, unless a gain on new data or the margin excuses it."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from bench.lake.gate import CANDIDATES, measure_rejections
from sparkdl import nn
from sparkdl.api.inspection import uncertainty
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.promotion._damage import Damage
from sparkdl.lake.promotion.gate import check_safety, evaluate_candidate
from sparkdl.lake.promotion.scores import MetricComparison
from sparkdl.train.metrics.metric_set import METRICS

pytestmark = pytest.mark.usefixtures("one_core")

SAFETY = PromotionRulesConfig(confidence=0.05)


@pytest.fixture(autouse=True)
def few_draws(monkeypatch):
    monkeypatch.setattr(uncertainty, "DRAWS", 100)


def fit_pair(task, loss, y):
    """Return a candidate whose output is the column `new`, and a production model whose output is `old`."""
    spec = sparkdl.DataSpec(("new", "old"), "y", task=task, standardize_target=False)
    rows = pa.table({"new": [-1.0, 1.0] * 10, "old": [1.0, -1.0] * 10, "y": y * 10})
    model = sparkdl.fit(rows, nn.Dense(1), spec, loss=loss, training={"epochs": 1}, workers=1)
    return [replace(model, params=np.array(params, np.float32)) for params in ([1, 0, 0], [0, 1, 0])]


@pytest.fixture(scope="module")
def regressors():
    return fit_pair("regression", nn.MSE(), [-100.0, 300.0])


@pytest.fixture(scope="module")
def classifiers():
    return fit_pair("classification", nn.BinaryCrossEntropy(), [0, 1])


def make_rows(new, old=(1,) * 8, rows=50):
    """Return partitions on which the two regressors have these mean squared errors."""
    y = np.random.default_rng(0).normal(size=len(new) * rows)
    columns = {name: y + np.sqrt(errors).repeat(rows) for name, errors in (("new", new), ("old", old))}
    return pa.table({**columns, "y": y, PARTITION: np.arange(len(new)).repeat(rows).astype(str)})


@pytest.mark.parametrize("metric", ["mse", "rmse", "mae", "r2"])
@pytest.mark.quick_sample
def test_one_ruined_partition_is_rejected_under_both_policies(regressors, metric):
    rules = replace(SAFETY, metric=METRICS[metric]())
    rows = make_rows([127] + [1] * 7)
    for verdict in (check_safety(*regressors, rows, rules), evaluate_candidate(*regressors, rows, None, rules)):
        assert verdict.certainty > rules.confidence
        assert f"far worse than production, with {metric}" in verdict.reasons[0]
    assert check_safety(*regressors, make_rows([1.5] + [1] * 7), rules).reasons == ()


def test_the_reason_names_a_ruined_partition_that_the_mean_hides(regressors):
    (reason,) = check_safety(*regressors, make_rows([1] * 15 + [4], [1] * 16), SAFETY, fresh=["15"]).reasons
    assert reason == "it is far worse than production, with mse 4 against 1 on 50 held-out rows of partition 15"


@pytest.mark.parametrize("metric", ["accuracy", "auc", "f1", "log_loss"])
@pytest.mark.quick_sample
def test_a_perfect_classifier_is_replaced_despite_one_mistake_but_not_despite_many(classifiers, metric):
    y = np.arange(400) % 2
    old = (2 * y - 1) * np.linspace(2, 3, 400)
    for mistakes, is_rejected in ((1, False), (50, True)):
        new = np.where(np.arange(400) < mistakes, -old, old)
        rows = pa.table({"new": new, "old": old, "y": y, PARTITION: np.arange(8).repeat(50).astype(str)})
        verdict = check_safety(*classifiers, rows, replace(SAFETY, metric=METRICS[metric]()))
        assert bool(verdict.reasons) == is_rejected


@pytest.mark.parametrize(
    ("metric", "new", "old", "is_large"),
    [
        ("ndcg_at_10", 0.02, 0.06, True),
        ("ndcg_at_10", 0.055, 0.06, False),
        ("accuracy", 0.97, 0.99, True),
        ("r2", 0.97, 0.99, True),
        ("r2", -3.0, -1.0, True),
        ("mse", 1e-4, 0.0, True),
        ("mse", 1e-14, 1e-15, False),  # rounding
        ("log_loss", 1e-4, 1e-6, False),
        ("loss_of_profit", -4.9, -5.0, False),
    ],
)
def test_losses_near_the_ends_of_a_scale(metric, new, old, is_large):
    assert Damage(metric, MetricComparison(1000, new, old), 0.5, 0.003, 0.0).is_large() == is_large


@pytest.mark.parametrize("elsewhere", [[1.15] * 7, [3] * 7, [127] + [1] * 6])
def test_a_tiny_gain_on_the_new_partition_excuses_no_loss(regressors, elsewhere):
    assert check_safety(*regressors, make_rows([*elsewhere, 0.99]), SAFETY, fresh=["7"]).reasons


@pytest.mark.parametrize(
    ("new", "old", "fresh"),
    [
        ([101] * 6 + [1, 1], [1] * 6 + [101, 101], "67"),  # the labels have moved by 10
        ([17] * 6 + [37, 37], [1] * 6 + [101, 101], "67"),  # the candidate has followed by 4
        ([101] * 6 + [1, 1], [65] * 6 + [5, 5], "7"),  # production had followed by 8
        ([101, 1, 1], [1, 101, 101], "012"),
    ],
)
def test_a_candidate_that_follows_a_change_passes(regressors, new, old, fresh):
    assert check_safety(*regressors, make_rows(new, old), SAFETY, fresh=list(fresh)).reasons == ()


@pytest.mark.parametrize(
    ("new", "old", "fresh"),
    [
        ([101] * 7 + [1], [1] * 7 + [101], "7"),
        ([5] * 7 + [65], [1] * 7 + [101], "7"),  # the mean is better than production's
        ([5] * 6 + [65, 5], [1] * 6 + [101, 1], "67"),  # the next partition is ordinary
    ],
)
@pytest.mark.parametrize("rows", [2, 50])
def test_a_candidate_that_follows_one_odd_partition_is_rejected(regressors, new, old, fresh, rows):
    (reason,) = check_safety(*regressors, make_rows(new, old, rows), SAFETY, fresh=list(fresh)).reasons
    assert "the latest two do not agree" in reason


def test_the_margin_allows_a_large_loss(regressors):
    rows = make_rows([17] + [1] * 7)
    assert check_safety(*regressors, rows, replace(SAFETY, margin=2.1)).reasons == ()
    assert check_safety(*regressors, rows, replace(SAFETY, margin=0.5)).reasons


def test_a_high_confidence_is_waived_only_by_a_gain_beyond_noise(regressors):
    strict = replace(SAFETY, confidence=0.9)
    assert check_safety(*regressors, make_rows([1.05] * 7 + [0.9]), SAFETY, fresh=["7"]).reasons == ()
    assert check_safety(*regressors, make_rows([1.05] * 7 + [0.9]), strict, fresh=["7"]).reasons
    assert check_safety(*regressors, make_rows([1.2] * 7 + [0.5]), strict, fresh=["7"]).reasons == ()


def test_a_production_model_without_a_finite_metric_can_be_replaced(regressors):
    candidate, production = regressors
    broken = replace(production, params=np.full(3, np.nan, np.float32))
    assert evaluate_candidate(candidate, broken, make_rows([1] * 8), None, PromotionRulesConfig()).reasons == ()
    assert check_safety(broken, candidate, make_rows([1] * 8), SAFETY).reasons == ("its mse is nan",)


@pytest.mark.parametrize(
    ("candidate", "tail", "low", "high"),
    [
        pytest.param("Equally good", 0.0, 0.0, 0.07, marks=pytest.mark.long),
        ("Equally good", 0.75, 0.0, 0.12),
        ("Follows a sudden change", 0.75, 0.0, 0.04),
        ("2 times, all from one partition", 0.0, 0.85, 1.0),
        pytest.param("4 times, all from one partition", 0.75, 0.88, 1.0, marks=pytest.mark.long),
    ],
)
@pytest.mark.quick_sample
def test_rejection_rates_on_eight_partitions_of_15_rows(candidate, tail, low, high):
    assert low <= measure_rejections(CANDIDATES[candidate], (8, 15), 60, tail=tail) <= high
