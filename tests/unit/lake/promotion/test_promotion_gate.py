"""The promotion gate: metrics match `evaluate`, intervals match theory, and each rule applies."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

import sparkdl
from sparkdl import Training, nn
from sparkdl.api.inspection.paired_sums import BUCKETS
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.promotion.gate import PromotionVerdict, apply_promotion_rules, evaluate_candidate
from sparkdl.lake.promotion.scores import MetricComparison, compute_metric_sums_for_models
from sparkdl.train.metrics import F1
from sparkdl.train.metrics.metric_set import METRICS

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = 4000
CONFIG = PromotionRulesConfig()


def linear(data: pa.Table, weights: Any, **spec: Any) -> sparkdl.TrainedModel:
    """A linear model W x + b of the column x, whose parameters are these."""
    w = np.asarray(weights, np.float32)
    loss = nn.MSE() if "target" in spec else nn.SoftmaxCrossEntropy()
    spec.pop("target", None)
    about = sparkdl.DataSpec(("x",), "y", standardize_target=False, **spec)
    model = sparkdl.fit(data.slice(0, 40), nn.Dense(len(w) // 2), about, loss=loss, training=Training(1), workers=1)
    return replace(model, params=w)


@pytest.fixture(scope="module")
def values() -> pa.Table:
    """y = 2 x + noise of deviation 1."""
    rng = np.random.default_rng(0)
    x = rng.standard_normal(ROWS)
    group = np.array(["a", "b", None], object)[rng.integers(0, 3, ROWS)]
    return pa.table({"x": x, "y": 2 * x + rng.standard_normal(ROWS), "w": rng.random(ROWS), "group": group})


@pytest.fixture(scope="module")
def classes() -> pa.Table:
    """Class 1 with probability 1 / (1 + exp(-2 x)), and where x is above 2 a third one."""
    rng = np.random.default_rng(1)
    x = rng.standard_normal(ROWS)
    y = (rng.random(ROWS) < 1 / (1 + np.exp(-2 * x))).astype(int)
    return pa.table({"x": x, "y": np.where(x > 2, 2, y)})


@pytest.mark.parametrize(("name", "weight"), [("mse", None), ("mae", "w"), ("r2", "w")])
@pytest.mark.quick_sample
def test_regression_metrics_match_evaluate(values: pa.Table, name: str, weight: str | None) -> None:
    metric = METRICS[name]()
    values = values[:300]
    first = replace(linear(values, [2, 0], target=1, weight=weight), metrics=(metric,))
    models = [first, replace(first, params=np.array([1, 0.5], np.float32))]
    (result,), compute_metric = compute_metric_sums_for_models(models, metric, [values], ["group"])
    for i, model in enumerate(models):
        expected = model.evaluate(values, workers=1)[name]
        assert compute_metric(i, result.buckets[i].sum(axis=0)) == pytest.approx(expected, rel=1e-5)
        for value in ("a", "b", None):
            rows = values.filter(pa.array([v == value for v in values["group"].to_pylist()]))
            sums = result.slices["group", str(value or "null")][i]
            assert compute_metric(i, sums) == pytest.approx(model.evaluate(rows, workers=1)[name], rel=1e-5)


@pytest.mark.parametrize("name", ["accuracy", "log_loss", "auc"])
@pytest.mark.quick_sample
def test_classification_metrics_match_evaluate(classes: pa.Table, name: str) -> None:
    rows, metric = classes.filter(pa.array(classes["y"].to_numpy() < 2)), METRICS[name]()
    first = replace(linear(rows, [-1, 1, 0, 0]), metrics=(metric,))
    models = [first, replace(first, params=np.array([0, -0.5, 0, 0.3], np.float32))]
    (result,), compute_metric = compute_metric_sums_for_models(models, metric, [rows])
    for i, model in enumerate(models):
        expected = model.evaluate(rows, workers=1)[name]
        assert compute_metric(i, result.buckets[i].sum(axis=0)) == pytest.approx(expected, rel=1e-5)


def test_a_class_that_one_model_does_not_know_counts_against_it(classes: pa.Table) -> None:
    x, y = (classes[name].to_numpy() for name in ("x", "y"))
    two = linear(classes.filter(pa.array(y < 2)), [-1, 1, 0, 0])
    three = linear(classes.take(np.argsort(-y, kind="stable")[:: ROWS // 40]), [-1, 1, 3, 0, 0, -4.5])
    assert (two.classes, three.classes) == ((0, 1), (0, 1, 2))
    (result,), compute_metric = compute_metric_sums_for_models([three, two], METRICS["accuracy"](), [classes])
    assert compute_metric(1, result.buckets[1].sum(axis=0)) == pytest.approx(np.mean((x > 0) == y))
    assert compute_metric(0, result.buckets[0].sum(axis=0)) == pytest.approx(np.mean(np.where(x > 2.25, 2, x > 0) == y))
    (result,), compute_metric = compute_metric_sums_for_models([two], METRICS["accuracy"](), [classes])
    assert (result.unknown, result.buckets[0, :, 2].sum()) == (np.sum(y == 2), len(y))
    assert compute_metric(0, result.buckets[0].sum(axis=0)) == pytest.approx(np.mean((x > 0) == y))


def test_the_floor_of_the_log_loss_counts_the_labels_that_no_version_knows(classes: pa.Table) -> None:
    x, y = (classes[name].to_numpy() for name in ("x", "y"))
    known = classes.filter(pa.array(y < 2))
    two = linear(known, [-1, 1, 0, 0])
    rules = PromotionRulesConfig(floor=0.6)
    assert not evaluate_candidate(two, None, known, None, rules).reasons
    p = np.where(y < 2, 1 / (1 + np.exp(np.where(y, -2, 2) * x)), np.finfo(float).eps)
    (reason,) = evaluate_candidate(two, None, classes, None, rules).reasons
    assert reason == f"its log_loss {-np.log(p).mean():.4g} misses the floor 0.6"


def test_rows_of_one_key_share_a_bucket(values: pa.Table) -> None:
    customer = pa.array(np.arange(ROWS) % 7)
    model = linear(values.append_column("customer", customer), [2, 0], target=1, key=("customer",))
    (result,), _ = compute_metric_sums_for_models(
        [model], METRICS["mse"](), [values.append_column("customer", customer)]
    )
    assert sorted(result.buckets[0, :, 2][result.buckets[0, :, 2] > 0])[0] >= ROWS // 7
    model = linear(values, [2, 0], target=1)
    counts = compute_metric_sums_for_models([model], METRICS["mse"](), [values])[0][0].buckets[0, :, 2]
    assert abs(counts - ROWS / BUCKETS).max() < 6 * np.sqrt(ROWS / BUCKETS)


def test_bootstrap_interval_matches_the_normal_approximation(values: pa.Table) -> None:
    """A mean of independent differences d has the interval mean d +- 1.96 s / sqrt(n); 100 buckets know s to 7 %."""
    new, old = linear(values, [1.9, 0], target=1), linear(values, [1.6, 0], target=1)
    result = evaluate_candidate(new, old, values, None, CONFIG)
    x, y = (values[name].to_numpy() for name in ("x", "y"))
    d = (y - 1.6 * x) ** 2 - (y - 1.9 * x) ** 2
    half = 1.96 * d.std() / np.sqrt(ROWS)
    assert result.interval is not None
    assert result.gain == pytest.approx(d.mean(), rel=1e-4)
    assert np.mean(result.interval) == pytest.approx(d.mean(), abs=0.2 * half)
    assert np.diff(result.interval)[0] == pytest.approx(2 * half, rel=0.25)
    assert (result.reasons, result.certainty, result.metric) == ((), 1.0, "mse")
    assert evaluate_candidate(old, new, values, None, CONFIG).reasons == ("it is worse with a probability of 100%",)
    assert evaluate_candidate(old, new, values, None, replace(CONFIG, margin=0.5)).reasons == ()
    same = evaluate_candidate(new, new, values, None, replace(CONFIG, confidence=0.95))
    assert (same.gain, same.reasons) == (0.0, ())


def verdict(**given: Any) -> PromotionVerdict:
    return PromotionVerdict("auc", MetricComparison(1000, 0.70, 0.71), **given)


@pytest.mark.parametrize(
    ("result", "config", "reasons"),
    [
        (verdict(), {"confidence": 0.2}, ()),
        (verdict(), {"confidence": 0.3}, ("it is worse with a probability of 75%",)),
        (verdict(), {"confidence": 0.3, "margin": 0.02}, ()),
        (verdict(), {"confidence": 0.8, "margin": 0.02}, ("it is worse by more than 0.02 with a probability of 25%",)),
        (verdict(slices={"a = 1": MetricComparison(200, 0.5, 0.6), "a = 2": MetricComparison(99, 0.1, 0.6)}), {}, ()),
        (
            verdict(slices={"a = 1": MetricComparison(200, 0.5, 0.6), "a = 2": MetricComparison(99, 0.1, 0.6)}),
            {"floor": 0.55},
            ("its auc misses the floor 0.55 for a = 1 (0.5 on 200 rows)",),
        ),
        (verdict(slices={"a = 1": MetricComparison(200, 0.5, 0.4)}), {"floor": 0.55}, ()),  # production is no better
        (verdict(older=MetricComparison(500, 0.6, 0.7)), {}, ()),
        (verdict(older=MetricComparison(500, 0.6, 0.7)), {"forgetting": 0.11}, ()),
        (
            verdict(older=MetricComparison(500, 0.6, 0.7)),
            {"forgetting": 0.05},
            ("its auc on older partitions is worse by 0.1",),
        ),
        (
            replace(verdict(), score=MetricComparison(1000, float("nan"), 0.71)),
            {"confidence": 0.01},
            ("its auc is nan",),
        ),
        (replace(verdict(), score=MetricComparison(1000, 0.3)), {"confidence": 0.99}, ()),
    ],
)
def test_promotion_rules_give_their_reasons(
    result: PromotionVerdict, config: dict[str, Any], reasons: tuple[str, ...]
) -> None:
    gains = np.array([-0.03, -0.015, -0.01, 0.01])
    given = {"confidence": 0.01, **config}
    assert (
        apply_promotion_rules(
            result, None if result.score.champion is None else gains, PromotionRulesConfig(**given)
        ).reasons
        == reasons
    )


def test_floor_is_an_upper_bound_for_error_metrics() -> None:
    result = PromotionVerdict(
        "mse",
        MetricComparison(1000, 2.0),
        slices={"a = 1": MetricComparison(200, 2.5), "a = 2": MetricComparison(200, 1.5)},
    )
    assert apply_promotion_rules(result, None, PromotionRulesConfig(floor=2.0)).reasons == (
        "its mse misses the floor 2 for a = 1 (2.5 on 200 rows)",
    )


def test_invalid_comparisons_are_rejected(values: pa.Table, classes: pa.Table) -> None:
    model = linear(values, [2, 0], target=1)
    with pytest.raises(ConfigError, match=r"evaluation.metric: auc compares probabilities of classes"):
        evaluate_candidate(model, None, values, None, replace(CONFIG, metric=METRICS["auc"]()))
    with pytest.raises(DataError, match="no usable holdout rows"):
        evaluate_candidate(model, None, values.slice(0, 0), None, CONFIG)
    with pytest.raises(ConfigError, match=r"names 'x', which has 1,001 values"):
        evaluate_candidate(model, None, values[:1001], None, replace(CONFIG, slices=("x",)))
    other = replace(model, data=replace(model.data, spec=replace(model.data.spec, label="w")))
    with pytest.raises(ConfigError, match="that predict 'y' and 'w' cannot be compared"):
        evaluate_candidate(model, other, values, None, CONFIG)


def test_uninformative_holdout_prevents_promotion(classes: pa.Table) -> None:
    """Of one class alone every model has the area 0.5, the worst one, too."""
    two = classes.filter(pc.less(classes["y"], 2))
    model, only = linear(two, [1, -1, 0, 0]), two.filter(pc.equal(two["y"], 1))
    with pytest.raises(DataError, match=r"auc .* same label"):
        evaluate_candidate(model, model, only, None, replace(CONFIG, metric=METRICS["auc"]()))
    verdict = PromotionVerdict("auc", MetricComparison(1, 0.7, 0.6))
    assert apply_promotion_rules(verdict, np.array([0.1]), PromotionRulesConfig()).reasons == ()
    assert apply_promotion_rules(verdict, np.array([-0.1]), PromotionRulesConfig()).reasons
    few = apply_promotion_rules(verdict, np.array([0.1]), PromotionRulesConfig(confidence=0.9))
    assert few.reasons == ("the holdout must have at least 10 rows, but has 1",)


@pytest.mark.parametrize(
    ("metric", "new", "old", "passes"),
    [
        ("auc", 0.46, None, False),
        ("auc", 0.79, 0.7901, False),
        ("auc", 0.79, 0.7, True),  # production is no better
        ("auc", 0.81, None, True),
        ("mse", 0.9, None, False),
        ("mse", 0.7, None, True),
    ],
)
def test_floor_applies_without_slices(metric, new, old, passes):
    result = PromotionVerdict(metric, MetricComparison(50, new, old))
    reasons = apply_promotion_rules(result, None, PromotionRulesConfig(floor=0.8)).reasons
    assert reasons == (() if passes else (f"its {metric} {new} misses the floor 0.8",))


@pytest.mark.parametrize(
    ("metric", "new", "old", "passes"),
    [
        ("ndcg_at_10", 0.0, 0.0, False),
        ("ndcg_at_10", 0.01, 0.0, False),  # one lucky user
        ("f1", 0.0, 0.0, False),
        ("ndcg_at_10", 0.1, 0.0, True),
        ("accuracy", 1.0, 1.0, True),
        ("mse", 0.0, 0.0, True),
        ("r2", -0.1, -0.2, True),
    ],
)
def test_scores_near_zero_are_too_little_evidence(metric, new, old, passes):
    result = PromotionVerdict(metric, MetricComparison(120, new, old))
    reasons = apply_promotion_rules(result, np.full(10, new - old), CONFIG).reasons
    assert ["too little evidence" in reason for reason in reasons] == ([] if passes else [True])


@pytest.mark.long
def test_detector_that_finds_more_wins_whatever_its_error():
    x, noise = np.random.default_rng(0).normal(size=(2, 1200))
    rows = pa.table({"x": x, "z": x + 0.1 * noise})
    good, poor = (
        sparkdl.fit(rows[:600], net, {"features": ["x", "z"]}, workers=1, training={"epochs": epochs})
        for net, epochs in (("anomaly", 100), ({"name": "anomaly", "noise": 1e-3}, 15))
    )
    worse = evaluate_candidate(poor, good, rows[600:], None, CONFIG)
    assert worse.score.challenger < worse.score.champion
    assert worse.reasons == ("it detects fewer rows with shuffled columns",)
    assert worse.to_json()["contrast"]["champion"] > 0.85
    assert evaluate_candidate(good, poor, rows[600:], None, CONFIG).reasons == ()
    same = evaluate_candidate(good, good, rows[600:], None, CONFIG)
    assert (same.contrast, same.reasons) == (None, ())


def test_the_verdict_names_the_average(values):
    rows = values.set_column(1, "y", pc.greater(values["y"], 0))
    model = linear(rows, [-1, 1, 0, 0])
    for metric, name in ((F1(), "f1_binary"), (F1("macro"), "f1_macro")):
        verdict = evaluate_candidate(model, model, rows, None, PromotionRulesConfig(metric=metric))
        assert (verdict.metric, verdict.warnings) == (name, ())


def test_a_candidate_with_a_new_tag_is_compared_on_the_shared_tags():
    x = np.linspace(-1, 1, 200)
    old = pa.table({"x": x, "y": [["low"] if each < 0 else ["high"] for each in x]})
    new = pa.table({"x": x, "y": [["high", "aged"] if each < 0 else ["low"] for each in x]})
    champion, challenger = (sparkdl.fit(rows, "mlp", label="y", task="multilabel") for rows in (old, new))
    verdict = evaluate_candidate(challenger, champion, old, None, PromotionRulesConfig())
    assert verdict.score.champion == pytest.approx(champion.evaluate(old)["loss"], rel=1e-3)
    assert verdict.score.challenger > 1 > verdict.score.champion
    assert verdict.reasons
