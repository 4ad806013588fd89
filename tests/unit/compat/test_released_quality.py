"""Programs with default settings train models that are no worse than those of any release, with the same outputs."""

from __future__ import annotations

import json
import math
import statistics

import pytest

import sparkdl
from sparkdl.tasks.registry import BUILT_IN
from tests.support import quality
from tests.support.releases import GOLDEN

pytestmark = pytest.mark.usefixtures("one_core")

# Over five seeds, so a sixth seed would exceed it in 1 of 200 draws. The test repeats the first seed, and another
# processor changes only its rounding, not its rows or its initial weights.
STANDARD_DEVIATIONS = 5
FILES = [json.loads(path.read_text()) for path in GOLDEN.glob("*/quality.json")]
FILES.sort(key=lambda file: tuple(map(int, file["version"].split("."))))
RECORDS = {file["version"]: file["programs"] for file in FILES}


def compute_limit(errors):
    """Return the error above which a model is clearly worse than those with these errors."""
    return statistics.fmean(errors) + STANDARD_DEVIATIONS * statistics.stdev(errors)


def list_better_releases(name, error):
    records = {version: programs[name] for version, programs in RECORDS.items() if name in programs}
    return [version for version, record in records.items() if error > compute_limit(record["errors"])]


@pytest.mark.parametrize("name", quality.PROGRAMS)
def test_program_is_no_worse_than_in_any_release(name, spark):
    outcome = quality.PROGRAMS[name](seed=0)
    assert math.isfinite(outcome.error)
    assert not list_better_releases(name, outcome.error), f"the error is {outcome.error:.4g}"
    assert quality.describe_outputs(outcome, spark) == FILES[-1]["programs"][name]["outputs"]


def test_every_task_has_a_program_and_every_program_its_records():
    assert {task.name for task in BUILT_IN} <= quality.PROGRAMS.keys()
    assert FILES[-1]["programs"].keys() == quality.PROGRAMS.keys()
    assert RECORDS["0.2.0"].keys() == quality.PROGRAMS.keys() - quality.NEWER_PROGRAMS.keys()


@pytest.mark.parametrize("name", ["ids_as_float_strings", "ids_in_an_mlp", "ordered_ids"])
def test_limits_reject_the_identifiers_of_0_3_0(name):
    for error in RECORDS["0.3.0"][name]["errors"]:
        assert list_better_releases(name, error) == ["0.2.0"]


@pytest.mark.long
@pytest.mark.parametrize(("net", "spec"), [({"name": "tabular", "bags": 1}, {}), ("tabular", {"defaults_version": 2})])
def test_one_network_gives_the_embedding_width_of_0_2_0(net, spec):
    rows, signal, _ = quality.make_typed_rows(0)
    spec = sparkdl.DataSpec(list(rows), "y", task="regression", **spec)
    model = quality.fit(rows.assign(y=signal)[: quality.TRAIN_ROWS], spec, 0, net)
    assert list(model.embed(rows[:2]).shape[1:]) == RECORDS["0.2.0"]["regression"]["outputs"]["embed"] == [512]
    assert RECORDS["0.3.0"]["regression"]["outputs"]["embed"] == [5 * 512]
