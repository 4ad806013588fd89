"""Histograms, drift and data checks, compared with values computed from their definitions."""

from __future__ import annotations

import json
import math
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from sparkdl.config.retraining import DataCheckThresholds, DataQualityChecksConfig
from sparkdl.lake.report.charts import draw_drift_histograms
from sparkdl.lake.validation.checks import DataQualityReport, run_data_quality_checks
from sparkdl.lake.validation.distribution import (
    CategoryCounts,
    NumericHistogram,
    choose_bucket_edges,
    population_stability_index,
)
from sparkdl.lake.validation.statistics import ColumnNamesByType, DataProfile, merge_profiles
from sparkdl.storage.files import LocalFiles

KINDS = ColumnNamesByType(("x",), ("c",), ("list",))


def make_profile(x: Any, c: Any = None, place: Any = "1", hashes: Any = None, tasks: int = 1) -> DataProfile:
    """Profile the rows, split across `tasks` tasks."""
    n = len(x)
    columns = {
        "place": pa.array([place] * n if isinstance(place, str) else place),
        "hash": pa.array(np.arange(n) * 1_000_003 if hashes is None else hashes, pa.int64()),
        "x": pa.array(x, pa.float64()),
        "c": pa.array(["a"] * n if c is None else c, pa.string()),
        "list": pa.array([False] * n),
    }
    notes = []
    for part in range(tasks):
        result = DataProfile(KINDS)
        for batch in (
            pa.table(columns).slice(part * n // tasks, (part + 1) * n // tasks - part * n // tasks).to_batches()
        ):
            result.add(batch)
        notes.append(result.to_json())
    return merge_profiles(KINDS, notes)


def run_checks(
    now: DataProfile, before: DataQualityReport | None = None, fresh: tuple[str, ...] = ("1",), **limits: Any
) -> DataQualityReport:
    old = None if before is None else json.loads(json.dumps(before.statistics))
    return run_data_quality_checks(now, fresh, "c", DataQualityChecksConfig(**limits), old)


def test_population_stability_matches_its_formula() -> None:
    p, q = (10.5 / 31, 20.5 / 31), (20.5 / 31, 10.5 / 31)
    expected = sum((b - a) * math.log(b / a) for a, b in zip(p, q, strict=True))
    assert population_stability_index([10, 20], [20, 10]) == pytest.approx(expected)
    assert population_stability_index([10, 20], [1000, 2000]) < 0.001
    assert population_stability_index([10, 0], [0, 10]) > 1


def test_frequent_values_get_their_own_buckets() -> None:
    assert choose_bucket_edges(np.array([3.0, 1.0, 1.0, 2.0])) == (1.0, 2.0)
    assert choose_bucket_edges(np.array([5.0])) == choose_bucket_edges(np.array([np.nan])) == ()
    x = np.arange(1000.0)
    assert np.bincount(np.searchsorted(choose_bucket_edges(x), x)).tolist() == [100] * 10
    skewed = np.concatenate([np.zeros(900), np.linspace(0.01, 1, 100)])  # such as rain
    assert choose_bucket_edges(skewed)[0] == 0.0
    capped = np.concatenate([np.full(900, 10.0), np.linspace(0, 9.99, 100)])  # such as visibility
    assert np.searchsorted(choose_bucket_edges(capped), [9.99, 10.0]).tolist() == [
        len(choose_bucket_edges(capped)) - 1,
        len(choose_bucket_edges(capped)),
    ]


def test_distributions_add_up() -> None:
    a, b = NumericHistogram((1.0,), (2, 3), 1, 0.0, 5.0), NumericHistogram((1.0,), (1, 0), 0, -1.0, 1.0)
    assert a.plus(b) == NumericHistogram((1.0,), (3, 3), 1, -1.0, 5.0)
    assert a.compare_with(b).names == ("to 1", "above 1", "missing")
    assert NumericHistogram((), (3,), 0).compare_with(NumericHistogram((), (2,), 1)).names == ("present", "missing")
    assert a.plus(NumericHistogram((1.0,), (0, 0), 4)) == NumericHistogram((1.0,), (2, 3), 5, 0.0, 5.0)
    c = CategoryCounts({"a": 3, "b": 1}, 1).plus(CategoryCounts({"b": 4, "c": 1}, 2))
    assert c == CategoryCounts({"b": 5, "a": 3, "c": 1}, 3)
    assert c.count_unseen_categories(CategoryCounts({"a": 1, "d": 2}, 0)) == {"d": 2}
    many = CategoryCounts({str(i): 1 for i in range(20_000)}, 0).plus(CategoryCounts({"0": 1}, 0))
    assert (len(many.counts), many.others, many.total_row_count) == (10_000, 10_000, 20_001)
    assert many.count_unseen_categories(CategoryCounts({"new": 1}, 0)) == {}  # it may have been forgotten


@pytest.mark.parametrize("tasks", [1, 3])
def test_profile_is_independent_of_the_task_count(tasks: int) -> None:
    x, c = [1.0, 2.0, np.inf, 2.0, 40.0, 2.0], ["a", None, "b", "a", "a", "a"]
    seen = make_profile(x, c, ["1", "1", "2", "2", "2", "2"], [5, -7, 9, 11, 13, 11], tasks)
    assert seen.rows == {"1": 2, "2": 4}
    assert seen.duplicate_fraction == pytest.approx(1 / 6)
    result = seen.build_histograms({})
    assert result["x"] == NumericHistogram((1.0, 2.0), (1.0, 3.0, 1.0), 1, 1.0, 40.0)
    assert result["c"] == CategoryCounts({"a": 4, "b": 1}, 1)
    assert result["list"] == NumericHistogram((), (6.0,), 0)
    assert seen.estimate_out_of_range_fraction("x", 1.0, 10.0) == pytest.approx(1 / 6)
    assert seen.estimate_out_of_range_fraction("x", 1.0, 40.0) == 0.0


def test_unchanged_distribution_gives_no_warnings() -> None:
    rng = np.random.default_rng(1)
    first = run_checks(make_profile(rng.normal(size=2000), rng.choice(["a", "b"], 2000).tolist()))
    report = run_checks(
        make_profile(rng.normal(size=1500).clip(-3, 3), rng.choice(["a", "b"], 1500).tolist(), "2"), first, ("2",)
    )
    assert (first.warnings, first.stops, first.drift) == ((), (), {})
    assert (report.warnings, report.stops, report.moved) == ((), (), ())
    assert set(report.drift) == {"x", "c", "list"}
    assert max(report.drift.values()) < 0.05
    assert report.statistics["partitions"] == {"1": 2000, "2": 1500}
    assert sum(report.statistics["columns"]["x"]["counts"]) == pytest.approx(3500, abs=1)


def test_each_check_reports_its_measurement() -> None:
    before = run_checks(make_profile(np.linspace(0, 1, 1000), ["a", "b"] * 500))
    x = [*np.linspace(0, 1, 150), *[None] * 50, *[7.0] * 50]
    bad = make_profile(x, ["a"] * 200 + ["new"] * 50, "2", [*range(200), *[200] * 50])
    report = run_checks(
        bad, before, ("2", "3"), nulls=DataCheckThresholds(warn=0.1, stop=0.15), drift=DataCheckThresholds(warn=0.2)
    )
    assert report.rows == {"2": 250, "3": 0}
    assert report.stops == ("x is missing in 20.0% of the rows, up from 0.0%.",)
    assert list(report.warnings[:5]) == [
        "partition 3 has 0 rows; the median is 250.",
        "19.6% of the rows are duplicates.",
        "x is outside 0 to 1 in 20.00% of the rows: it ranges from 0 to 7.",
        "c has unseen values in 20.0% of the rows: new.",
        f"x has drifted: its population stability index is {report.drift['x']:.2f}.",
    ]
    assert report.moved == ("x", "c")
    assert str(report).startswith("stop: x is missing in 20.0% of the rows, up from 0.0%.\nwarning: partition 3 has")


def test_drift_is_reported_only_above_recent_runs() -> None:
    report, drifted = run_checks(make_profile(np.linspace(0, 10, 1000))), []
    for place, low in enumerate([4, 2, 4, 2, 8, 4], 2):
        report = run_checks(make_profile(np.linspace(low, low + 1, 500), place=str(place)), report, (str(place),))
        drifted.append("x" in report.moved)
        assert report.drift["x"] > 0.25
    assert drifted[0]
    assert drifted[4]
    assert sum(drifted) < 5
    assert len(report.statistics["drift"]["x"]) == 6


def test_explicit_ranges_apply_and_checks_can_be_disabled() -> None:
    bad = make_profile([1.0, 2.0, 1048.0])
    assert run_checks(bad).warnings == ()
    assert run_checks(bad, ranges={"x": (0, 200)}).warnings == (
        "x is outside 0 to 200 in 33.33% of the rows: it ranges from 1 to 1048.",
    )
    assert run_checks(bad, ranges={"x": (0, 200)}, outside=DataCheckThresholds()).warnings == ()


def test_too_few_rows_stop_the_run() -> None:
    assert run_checks(make_profile([])).stops == ("the new partitions hold 0 rows, fewer than checks.min_rows = 1.",)


@pytest.mark.long
def test_report_includes_plots_of_drifted_columns(tmp_path: Any) -> None:
    pytest.importorskip("matplotlib")
    before = run_checks(make_profile(np.linspace(0, 1, 1000)))
    report = run_checks(make_profile(np.linspace(0.5, 1, 1000)), before)
    report.write_report(LocalFiles(), str(tmp_path))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["checks.txt", "drift-x.svg"]
    assert (tmp_path / "checks.txt").read_text() == str(report)
    picture = draw_drift_histograms("x", report.compared["x"])
    assert picture is not None
    assert picture == (tmp_path / "drift-x.svg").read_bytes()
    assert b"<svg" in picture


def test_plots_draw_user_text_literally_and_never_fail_the_run(tmp_path: Any, monkeypatch: Any, caplog: Any) -> None:
    pytest.importorskip("matplotlib")
    before = run_checks(make_profile([0.0] * 100, ["$$"] * 90 + ["$\\東$"] * 10))
    report = run_checks(make_profile([0.0] * 100, ["$\\東$"] * 100), before)
    report.write_report(LocalFiles(), str(tmp_path))
    assert "<svg" in (tmp_path / "drift-c.svg").read_text()
    monkeypatch.setattr("sparkdl.lake.validation.checks.draw_drift_histograms", lambda *_: 1 / 0)
    report.write_report(LocalFiles(), str(tmp_path))
    assert "Could not plot the drift of column 'c'" in caplog.text


@pytest.mark.parametrize(
    ("rows", "shift", "least", "most"),
    [(10, 0, 0, 1), (20, 0, 0, 1), (60, 0, 0, 1), (20, 3, 95, 100), (300, 1, 100, 100)],
)
@pytest.mark.quick_sample
def test_drift_alarms_in_100_samples(rows, shift, least, most):
    def profile(x):
        result = DataProfile(ColumnNamesByType(("x",), (), ()))
        result.add(pa.record_batch({"place": pa.repeat("1", len(x)), "hash": np.arange(len(x)), "x": x}))
        return result

    rng = np.random.default_rng(0)
    config = DataQualityChecksConfig()
    before = run_data_quality_checks(profile(rng.normal(size=1000)), ["1"], None, config, None).statistics
    samples = (profile(rng.normal(shift, size=rows)) for _ in range(100))
    alarms = sum("x" in run_data_quality_checks(sample, ["1"], None, config, before).moved for sample in samples)
    assert least <= alarms <= most
