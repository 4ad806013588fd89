"""The error rates of the promotion rules, by simulation of rows that share an effect of their partition."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.api.inspection import uncertainty
from sparkdl.config.retraining import PromotionRulesConfig
from sparkdl.lake.partitions.rows import PARTITION
from sparkdl.lake.promotion.gate import check_safety, evaluate_candidate
from tests.support.lakes import line

SAFETY = PromotionRulesConfig(confidence=0.05)


def measure_rejections(partitions, day_effect, excess, by_partition=True, trials=300):
    """Return how often the first model is called worse at 95 %, if its loss per row is higher by `excess`."""
    rng = np.random.default_rng(0)
    rejections = 0
    for _ in range(trials):
        # Each of 20 buckets has the sum of the losses of 10 rows from each partition.
        differences = 10 * (excess + day_effect * rng.normal(size=(partitions, 1)))
        differences = differences + np.sqrt(10) * rng.normal(size=(partitions, 20))
        sums = np.zeros((partitions, 2, 20, 2))
        sums[:, 0, :, 0] = differences
        sums[..., 1] = 10
        parts = list(sums.sum(axis=2)) if by_partition else []
        draws = uncertainty.draw_differences(sums.sum(axis=0), parts, lambda _, own: own[0] / own[1])
        rejections += (draws <= 0).mean() < 0.05
    return rejections / trials


@pytest.fixture
def few_draws(monkeypatch):
    monkeypatch.setattr(uncertainty, "DRAWS", 200)


@pytest.mark.usefixtures("few_draws")
@pytest.mark.parametrize(
    ("partitions", "day_effect"),
    [(2, 0.5), (1, 0.0), *(pytest.param(*case, marks=pytest.mark.long) for case in [(3, 0.5), (8, 0.5), (8, 0.0)])],
)
@pytest.mark.quick_sample
def test_an_equally_good_model_is_rarely_called_worse(partitions, day_effect):
    assert measure_rejections(partitions, day_effect, 0.0) < 0.09


@pytest.mark.usefixtures("few_draws")
def test_resampling_rows_alone_would_often_call_it_worse():
    assert measure_rejections(8, 0.5, 0.0, by_partition=False, trials=100) > 0.3


@pytest.mark.usefixtures("few_draws")
def test_a_worse_model_is_found():
    assert measure_rejections(8, 0.5, 0.75, trials=100) > 0.9


@pytest.fixture(scope="module")
def shifted():
    """Return a function that builds the model y = 2 x + z + offset. Its baseline predicts about 10."""
    spec = sparkdl.DataSpec(("x", "z"), "y", task="regression", standardize_target=False)
    model = sparkdl.fit(line(0), nn.Dense(1), spec, training={"epochs": 1}, workers=1)
    return lambda offset: replace(model, params=np.array([2, 1, offset], np.float32))


def stack(offsets, rows=100):
    tables = (line(day, rows, offset) for day, offset in enumerate(offsets))
    return pa.concat_tables(t.append_column(PARTITION, pa.repeat(str(day), rows)) for day, t in enumerate(tables))


def test_one_partition_gives_no_probability_and_two_that_disagree_give_a_low_one(shifted):
    config = PromotionRulesConfig()
    one = evaluate_candidate(shifted(11), shifted(10), stack([10]), None, config)
    assert one.reasons == ("it is worse on the only holdout partition, which is little evidence about later ones",)
    assert "95% interval within one partition" in str(one)
    two = evaluate_candidate(shifted(11), shifted(10), stack([10, 10.8]), None, config)
    assert 0.3 < two.certainty < 0.5
    assert two.baseline == pytest.approx(5, abs=1)


def test_the_safety_check_excuses_only_a_model_that_is_better_on_the_last_two_partitions(shifted):
    changed = stack([10] * 6 + [13, 13])
    assert check_safety(shifted(13), shifted(10), changed, SAFETY, fresh=["6", "7"]).reasons == ()
    odd = check_safety(shifted(13), shifted(10), stack([10] * 7 + [13]), SAFETY, fresh=["7"])
    assert odd.reasons == ("it is worse than a constant prediction",)
    (reason,) = check_safety(shifted(13), shifted(10), stack([10] * 8), SAFETY, fresh=["7"]).reasons
    assert reason == "it is worse with a probability of 100%"


def test_two_ordinary_partitions_confirm_no_change(shifted):
    """The candidate has learned an odd partition. The next two favor neither version."""
    rows = stack([10] * 5 + [13, 11.5, 11.5])
    verdict = check_safety(shifted(13), shifted(10), rows, SAFETY, fresh=["5", "6", "7"])
    assert verdict.reasons == ("it is worse than a constant prediction",)


def test_with_few_rows_only_a_far_worse_model_is_rejected(shifted):
    few = stack([10, 10], rows=4)
    assert "far worse" in check_safety(shifted(10.5), shifted(10), few, SAFETY).reasons[0]
    verdict = check_safety(shifted(10.6), shifted(10.5), few, SAFETY)
    assert (verdict.reasons, verdict.warnings) == (
        (),
        ("8 held-out rows are too little evidence to compare the versions.",),
    )
    assert check_safety(shifted(50), shifted(10), few, SAFETY).reasons == ("it is worse than a constant prediction",)


def test_a_first_model_is_rejected_only_if_it_clearly_loses_to_the_baseline(shifted):
    for clear in (
        check_safety(shifted(50), None, stack([10], rows=2), SAFETY),
        evaluate_candidate(shifted(13), None, stack([10]), None, PromotionRulesConfig()),
    ):
        assert clear.reasons == ("it is worse than a constant prediction",)
    verdict = check_safety(shifted(12.35), None, stack([10]), SAFETY)
    assert (verdict.reasons, verdict.warnings) == (
        (),
        ("the new version's mse is worse than that of a constant prediction.",),
    )
    assert check_safety(shifted(12.35), None, stack([10]), SAFETY, is_replacement=True).reasons


def test_versions_with_other_columns_are_compared_if_both_can_read_the_rows(shifted):
    spec = sparkdl.DataSpec(("x",), "y", task="regression")
    narrow = sparkdl.fit(line(0), "mlp", spec, training={"epochs": 30}, workers=1)
    rows = stack([10, 10])
    assert check_safety(narrow, shifted(10), rows, SAFETY).reasons
    alone = evaluate_candidate(narrow, shifted(10), rows.drop_columns("z"), None, PromotionRulesConfig())
    assert alone.reasons == ()
    assert "cannot read the held-out rows" in alone.warnings[0]


def test_without_rows_only_a_first_version_passes_and_only_without_a_floor(shifted):
    empty = stack([10])[:0]
    assert "could not be checked" in check_safety(shifted(10), shifted(11), empty, SAFETY).reasons[0]
    assert check_safety(shifted(10), None, empty, SAFETY).reasons == ()
    (reason,) = check_safety(shifted(10), None, empty, replace(SAFETY, floor=1.0)).reasons
    assert "too little evidence" in reason
