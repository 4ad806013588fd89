"""Programs with default settings train models that are no worse than those of any release, with the same outputs."""

from __future__ import annotations

import json
import math
import statistics

import pytest

import sparkdl
from sparkdl.apps.tabular.bagging import BAGGING
from sparkdl.apps.tabular.defaults import TABULAR
from sparkdl.defaults.local_steps import POLICIES
from sparkdl.defaults.networks import NETWORKS
from sparkdl.tasks.registry import BUILT_IN
from tests.support import quality
from tests.support.defaults import patch_default
from tests.support.releases import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

# Halfway to the 10 % more error that must be detected. Another processor or other random numbers change the error as
# another seed does, which is by much less.
TOLERANCE = 0.05
# If the seeds' standard deviation exceeds this share of the error, a program runs with all of them instead of one.
MAX_SPREAD = 0.01
FILES = [json.loads(path.read_text()) for path in GOLDEN.glob("*/quality.json")]
FILES.sort(key=lambda file: tuple(map(int, file["version"].split("."))))
RECORDS = {file["version"]: file["programs"] for file in FILES}
LATEST = FILES[-1]["programs"]


def compute_spread(name):
    errors = LATEST[name]["errors"]
    return statistics.stdev(errors) / statistics.fmean(errors)


def choose_seeds(name):
    return quality.SEEDS if compute_spread(name) > MAX_SPREAD else quality.SEEDS[:1]


def run_program(name):
    """Return the program's mean error, and the outcome of its first seed."""
    outcomes = [quality.PROGRAMS[name](seed=seed) for seed in choose_seeds(name)]
    return statistics.fmean(outcome.error for outcome in outcomes), outcomes[0]


def list_better_releases(name, error):
    records = {version: programs[name]["errors"] for version, programs in RECORDS.items() if name in programs}
    return [version for version, errors in records.items() if error > (1 + TOLERANCE) * statistics.fmean(errors)]


@pytest.mark.parametrize("name", quality.PROGRAMS)
def test_program_is_no_worse_than_in_any_release(name, spark):
    error, outcome = run_program(name)
    assert math.isfinite(error)
    assert list_better_releases(name, error) == [], f"the error is {error:.4g}"
    assert quality.describe_outputs(outcome, spark) == LATEST[name]["outputs"]


@pytest.mark.parametrize("name", quality.PROGRAMS)
def test_tolerance_is_three_standard_errors_from_no_change_and_from_ten_percent(name):
    standard_error = compute_spread(name) / math.sqrt(len(choose_seeds(name)))
    assert 3 * standard_error < min(TOLERANCE, 0.1 - TOLERANCE)


@pytest.mark.long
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


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "default", "value"),
    [
        ("large_table", TABULAR, {"large_batch_lr": 0.004}),
        # The replicas' rates are halved instead of doubled.
        ("model_averaging", POLICIES, {"max_rate_factor": 0.5}),
        ("gossip", POLICIES, {"min_period": 1000, "max_period": 1000}),
        ("cnn", NETWORKS, {"lr": 2e-5}),
    ],
)
def test_a_wrong_rate_or_period_is_detected(name, default, value, monkeypatch):
    patch_default(monkeypatch, default, **value)
    assert FILES[-1]["version"] in list_better_releases(name, quality.PROGRAMS[name](seed=0).error)


@pytest.mark.parametrize("name", quality.UNRELEASED_PROGRAMS)
def test_an_unreleased_program_meets_its_limit(name):
    program, limit = quality.UNRELEASED_PROGRAMS[name]
    assert sparkdl.__version__ not in RECORDS
    assert program(seed=0).error < limit


def test_every_task_has_a_program_and_every_program_its_records():
    assert quality.PROGRAMS.keys() | quality.UNRELEASED_PROGRAMS.keys() >= BUILT_IN
    assert LATEST.keys() == quality.PROGRAMS.keys()
    assert RECORDS["0.2.0"].keys() == quality.PROGRAMS.keys() - quality.NEWER_PROGRAMS.keys()


@pytest.mark.parametrize("name", ["ids_as_float_strings", "ids_in_an_mlp", "ordered_ids"])
def test_limits_reject_the_identifiers_of_0_3_0(name):
    for error in RECORDS["0.3.0"][name]["errors"]:
        assert {"0.2.0", "0.4.0"} <= {*list_better_releases(name, error)}


@pytest.mark.long
@pytest.mark.parametrize(("net", "spec"), [({"name": "tabular", "bags": 1}, {}), ("tabular", {"defaults_version": 2})])
def test_one_network_gives_the_embedding_width_of_0_2_0(net, spec):
    rows, signal, _ = quality.make_typed_rows()
    spec = sparkdl.DataSpec(list(rows), "y", task="regression", **spec)
    model = quality.fit(rows.assign(y=signal)[: quality.TRAIN_ROWS], spec, 0, net)
    assert list(model.embed(rows[:2]).shape[1:]) == RECORDS["0.2.0"]["regression"]["outputs"]["embed"] == [512]
    assert RECORDS["0.3.0"]["regression"]["outputs"]["embed"] == [5 * 512]
