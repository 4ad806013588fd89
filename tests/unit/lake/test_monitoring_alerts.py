"""The rules of monitoring, on made-up measurements."""

import json

import numpy as np
import pandas as pd
import pytest

from sparkdl.config import from_dict
from sparkdl.lake.monitoring.alerts import VersionFacts, assess
from sparkdl.lake.monitoring.inputs import ColumnMeasurement
from sparkdl.lake.monitoring.measuring import Measurement
from sparkdl.lake.monitoring.result import MonitorResult
from sparkdl.lake.monitoring.run import MonitorState, _count_label_partitions
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.registry.status import Promotion
from sparkdl.lake.report.page import render_page
from sparkdl.tasks.lifecycle import Outcome

CONFIG = from_dict({"data": {"train": "rows", "features": ["x"], "label": "y"}, "monitor": {"path": "scored"}})


@pytest.mark.parametrize(
    ("loss", "is_stand_in", "kinds"), [(0.5, False, []), (1.0, False, ["metric"]), (0.5, True, ["metric"])]
)
def test_the_metric_on_training_rows_is_not_the_usual_one(loss, is_stand_in, kinds):
    measurements = [
        Measurement(str(day), "1", "", 1000, metric="log_loss", labeled=1000, realized=value, error=0.01)
        for day, value in enumerate([0.05] * 5 + [loss])
    ]
    versions = {"1": VersionFacts("4", (0.5, 1000), {}, [], is_stand_in)}
    assert [alert.kind for alert in assess([], measurements, versions, CONFIG, int)[-1].alerts] == kinds


@pytest.mark.parametrize(("held_out_rows", "kinds"), [(90, []), (20_000, ["metric"])])
def test_the_first_labels_are_compared_with_the_gate_within_its_own_error(held_out_rows, kinds):
    first = Measurement("5", "1", "", 20_000, metric="log_loss", labeled=20_000, realized=0.14, error=0.004)
    versions = {"1": VersionFacts("4", (0.086, held_out_rows), {}, [])}
    assert [alert.kind for alert in assess([], [first], versions, CONFIG, int)[0].alerts] == kinds


def conclude(measurements, facts):
    observations = assess([], measurements, {"1": facts}, CONFIG, int)
    return MonitorResult("9", "scored", "1", tuple(observations), observations[-1].alerts, (), ())


def render(result):
    return render_page("m", [], [Promotion("1", "2024-01-01T00:00:00+00:00", "", "")], monitoring=[result.to_json()])


def measure_losses(losses, rows):
    return [
        Measurement(str(day), "1", "", rows, metric="log_loss", labeled=rows, realized=loss, error=0.5 / rows**0.5)
        for day, loss in enumerate(losses, 1)
    ]


@pytest.mark.parametrize(
    ("losses", "rows", "verdict", "code"),
    [
        ([0.545], 900, "Needs attention", 4),
        ([0.545] * 9, 900, "Needs attention", 4),
        ([0.49, 0.41, 0.43, 0.36, 0.44, 0.545], 900, "Needs attention", 4),
        ([0.545] * 7, 100, "Needs attention", 4),
        ([0.545], 100, "Healthy", 0),
        ([0.545] * 6 + [0.43], 900, "Healthy", 0),
        ([0.425] * 6 + [0.545], 900, "Unhealthy", 5),
    ],
    ids=["first", "lasting", "varying", "small and lasting", "chance", "recovered", "unusual"],
)
def test_the_verdict_agrees_with_the_metric_at_promotion(losses, rows, verdict, code):
    result = conclude(measure_losses(losses, rows), VersionFacts("0", (0.425, 2000), {}, []))
    assert result.exit_code == code
    assert f'<h2 class="mark">{verdict}</h2>' in render(result)
    assert ("against 0.425 at promotion" in repr(result)) == (code == 4)


@pytest.mark.parametrize(("rows", "held_out_rows"), [(40, 2000), (200, 200), (2000, 40)])
def test_a_steady_metric_does_not_decline(rows, held_out_rows):
    rng = np.random.default_rng(0)
    alerts = 0
    for _ in range(50):
        facts = VersionFacts("0", (rng.normal(0.425, 0.5 / held_out_rows**0.5), held_out_rows), {}, [])
        result = conclude(measure_losses(rng.normal(0.425, 0.5 / rows**0.5, 20), rows), facts)
        alerts += sum(len(each.alerts) for each in result.observations)
    assert alerts <= 2


@pytest.mark.parametrize(("drift", "name", "shown"), [(0.01, "weather", "3.0"), (0.9, "price", "0.9")])
def test_the_tables_name_the_drifting_input(drift, name, shown):
    def measure(day, price):
        columns = {
            "weather": ColumnMeasurement(900, 3.0, 0.03, 0, 0),
            "price": ColumnMeasurement(900, price, 0.03, 0, 0),
        }
        return Measurement(str(day), "1", "", 900, columns)

    facts = VersionFacts("3", None, {name: {"missing": 0.0, "unknown": 0.0} for name in ("weather", "price")}, [])
    result = conclude([*(measure(day, 0.01) for day in range(5)), measure(5, drift)], facts)
    assert repr(result).splitlines()[6].split()[3:5] == [name, f"{shown}00"]
    assert render(result).partition('<div class="soft input">')[2].startswith(name)


@pytest.mark.parametrize(
    ("drift", "missing", "expected", "is_right"),
    [(17.0, 0.0, 1.0, False), (2.4, 0.3, 0.0, False), (0.01, 0.32, 0.3, True), (2.4, 0.0, 0.002, True)],
    ids=["mean of strings", "markers", "steady", "real drift"],
)
def test_a_stored_drift_that_may_be_false_is_measured_again_once(drift, missing, expected, is_right):
    measured = Measurement("5", "1", "", 900, {"x": ColumnMeasurement(900, drift, 0.03, missing, 0.0)})
    facts = VersionFacts("3", None, {"x": {"missing": expected, "unknown": 0.0}}, [])
    stored = json.loads(json.dumps(MonitorState("", {"5": ["digest", {}]}, [measured], [], {"1": facts}).to_json()))
    assert MonitorState.from_json(stored).is_current("5", "digest", {}, set())
    del stored["missing_as_trained"]
    assert MonitorState.from_json(stored).is_current("5", "digest", {}, set()) == is_right


def test_the_stand_in_of_a_pruned_version_may_lack_a_measured_input():
    measured = Measurement("5", "1", "", 100, {"dropped": ColumnMeasurement(100, 0.01, 0.1, 0.0, 0.0)})
    (observation,) = assess([], [measured], {"1": VersionFacts("9", None, {}, [], True)}, CONFIG, int)
    assert (observation.drift, observation.alerts) == ({"dropped": 0.01}, ())


@pytest.mark.parametrize(("spacing", "days", "expected"), [("D", 2, 2), ("h", 2, 48), ("W", 28, 4), ("MS", 93, 3)])
def test_labels_are_sought_in_the_partitions_that_cover_the_horizon(spacing, days, expected):
    partitions = tuple(Partition(str(t), "", 1, 1) for t in pd.date_range("2024-01-01", periods=13, freq=spacing))
    outcome = Outcome((), "y", 99, (), days=days)
    assert _count_label_partitions(outcome, Manifest("files", "timestamp", partitions)) == expected


@pytest.mark.parametrize(("skipped", "kinds"), [((), []), (("5", "7"), ["missing"])])
def test_a_fault_becomes_usual_only_if_its_partitions_were_learned(skipped, kinds):
    def measure(day):
        missing = 0.6 if day in (5, 7, 10) else 0.0
        column = ColumnMeasurement(rows=1000, drift=0.01, chance=0.01, missing=missing, unknown=0.0)
        return Measurement(str(day), "2" if day == 10 else "1", "", 1000, {"x": column})

    shares = {"x": {"missing": 0.0, "unknown": 0.0}}
    versions = {"1": VersionFacts("3", None, shares, []), "2": VersionFacts("9", None, shares, [])}
    latest = assess([], [*map(measure, range(11))], versions, CONFIG, int, skipped=skipped)[-1]
    assert [alert.kind for alert in latest.alerts] == kinds
