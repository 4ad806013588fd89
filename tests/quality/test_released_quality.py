"""Programs with default settings train models that are no worse than those of any release, with the same outputs."""

from __future__ import annotations

import math
import statistics

import pytest

import sparkdl
from sparkdl.apps.tabular.bagging import BAGGING
from sparkdl.apps.tabular.defaults import TABULAR
from sparkdl.defaults.local_steps import POLICIES
from sparkdl.defaults.networks import NETWORKS
from tests.support import quality
from tests.support.defaults import patch_default
from tests.support.quality_records import FILES, LATEST, RECORDS, list_better_releases, run_program

pytestmark = pytest.mark.usefixtures("one_core")


@pytest.mark.parametrize("name", quality.PROGRAMS)
def test_program_is_no_worse_than_in_any_release(name, spark):
    error, outcome = run_program(name)
    assert math.isfinite(error)
    assert list_better_releases(name, error) == [], f"the error is {error:.4g}"
    assert quality.describe_outputs(outcome, spark) == LATEST[name]["outputs"]


@pytest.mark.parametrize(
    ("name", "default", "value"),
    [
        ("zeros_money_and_percent", BAGGING, {"bags": 1}),  # 11 % more error
        ("forecasting", "sparkdl.apps.forecasting.seasons.HALF_LIFE", 1.5),  # 10 %
        ("recommendation", "sparkdl.apps.recommendation.defaults.STEP_BUDGET", 64),  # 19 %
    ],
)
def test_a_slightly_worse_default_is_detected(name, default, value, monkeypatch):
    if isinstance(default, str):
        monkeypatch.setattr(default, value)
    else:
        patch_default(monkeypatch, default, **value)
    error, _ = run_program(name)
    assert FILES[-1]["version"] in list_better_releases(name, error)
    assert error < 1.25 * statistics.fmean(LATEST[name]["errors"])


@pytest.mark.parametrize(
    ("name", "default", "value"),
    [
        ("large_table", TABULAR, {"large_batch_lr": 0.004}),
        # The replicas' rates are halved instead of doubled.
        ("model_averaging", POLICIES, {"max_rate_factor": 0.5}),
        ("gossip", POLICIES, {"min_period": 1000, "max_period": 1000}),
        ("short_cnn", NETWORKS, {"lr": 0.002}),
    ],
)
def test_a_wrong_rate_or_period_is_detected(name, default, value, monkeypatch):
    patch_default(monkeypatch, default, **value)
    assert FILES[-1]["version"] in list_better_releases(name, quality.PROGRAMS[name](seed=0).error)


@pytest.mark.parametrize(("net", "spec"), [({"name": "tabular", "bags": 1}, {}), ("tabular", {"defaults_version": 2})])
def test_one_network_gives_the_embedding_width_of_0_2_0(net, spec):
    rows, signal, _ = quality.make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), "y", task="regression", **spec)
    model = quality.fit(rows.assign(y=signal)[: quality.TRAIN_ROWS], spec, 0, net)
    assert list(model.embed(rows[:2]).shape[1:]) == RECORDS["0.2.0"]["regression"]["outputs"]["embed"] == [512]
    assert RECORDS["0.3.0"]["regression"]["outputs"]["embed"] == [5 * 512]
