"""Programs with default settings train models that are no worse than those of any release, with the same outputs."""

from __future__ import annotations

import math
import statistics

import pytest

import sparkdl
from sparkdl.fitting.defaults import networks
from sparkdl.train import local_steps
from tests.support import quality
from tests.support.quality_records import FILES, LATEST, RECORDS, list_better_releases, run_program

pytestmark = pytest.mark.usefixtures("one_core")


@pytest.mark.parametrize("name", quality.PROGRAMS)
def test_program_is_no_worse_than_in_any_release(name, spark):
    error, outcome = run_program(name)
    assert math.isfinite(error)
    assert list_better_releases(name, error) == [], f"the error is {error:.4g}"
    outputs, recorded = quality.describe_outputs(outcome, spark), LATEST[name]["outputs"]
    assert {key: outputs[key] for key in recorded} == recorded


@pytest.mark.parametrize(
    ("name", "default", "value"),
    [
        ("zeros_money_and_percent", "sparkdl.apps.tabular.bagging.BAGS", 1),  # 11 % more error
        ("forecasting", "sparkdl.apps.forecasting.seasons.HALF_LIFE", 1.5),  # 10 %
        ("recommendation", "sparkdl.apps.recommendation.defaults.STEP_BUDGET", 64),  # 19 %
    ],
)
def test_a_slightly_worse_default_is_detected(name, default, value, monkeypatch):
    monkeypatch.setattr(default, value)
    error, _ = run_program(name)
    assert FILES[-1]["version"] in list_better_releases(name, error)
    assert error < 1.25 * statistics.fmean(LATEST[name]["errors"])


@pytest.mark.parametrize(
    ("name", "default", "value"),
    [
        ("large_table", "sparkdl.apps.tabular.defaults.LARGE_BATCH_LR", 0.004),
        # The replicas' rates are halved instead of doubled.
        ("model_averaging", "sparkdl.train.local_steps.POLICY", local_steps.POLICY._replace(max_rate_factor=0.5)),
        (
            "gossip",
            "sparkdl.train.local_steps.POLICY",
            local_steps.POLICY._replace(min_period=1000, max_period=1000),
        ),
        ("short_cnn", "sparkdl.fitting.defaults.networks.NETWORKS", networks.NETWORKS._replace(lr=0.002)),
    ],
)
def test_a_wrong_rate_or_period_is_detected(name, default, value, monkeypatch):
    monkeypatch.setattr(default, value)
    assert FILES[-1]["version"] in list_better_releases(name, quality.PROGRAMS[name](seed=0).error)


def test_one_network_gives_the_embedding_width_of_0_2_0():
    rows, signal, _ = quality.make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), "y", task="regression")
    model = quality.fit(rows.assign(y=signal)[: quality.TRAIN_ROWS], spec, 0, {"name": "tabular", "bags": 1})
    assert list(model.embed(rows[:2]).shape[1:]) == RECORDS["0.2.0"]["regression"]["outputs"]["embed"] == [512]
    assert RECORDS["0.3.0"]["regression"]["outputs"]["embed"] == [5 * 512]
