"""The alerts about late scoring and retraining, on made-up schedules."""

import pandas as pd
import pytest

from sparkdl.lake.monitoring.staleness import Timeline, check_predictions, check_retraining
from sparkdl.lake.partitions.manifest import Manifest, Partition


def list_times(frequency, pattern):
    return list(pd.date_range("2024-12-01", periods=80, freq=frequency).strftime(pattern))


DAYS = list_times("D", "%Y-%m-%d")
LAKES = {
    "days": ("date", DAYS),
    "weekdays": ("date", list_times("B", "%Y-%m-%d")),
    "months": ("date", list_times("MS", "%Y-%m-%d")),
    "hours": ("timestamp", list_times("h", "%Y-%m-%d %H:%M:%S")),
    "tens": ("int", [str(10 * i) for i in range(80)]),
    "days_as_integers": ("int", list_times("D", "%Y%m%d")),
    "months_as_strings": ("string", list_times("MS", "%Y-%m")),
    "names": ("string", [f"batch{i:02d}" for i in range(80)]),
}


def build_timeline(values, as_of, kind="date"):
    return Timeline(Manifest("files", kind, tuple(Partition(value, "") for value in values), until=as_of))


def check_runs(now, decisions, limit=None, production=None):
    """Check a daily lake on the day `now`, given the decision of each day's run."""
    records = [{"as_of": DAYS[i], "decision": text, "reason": f"why {i}"} for i, text in decisions.items()]
    return check_retraining(build_timeline(DAYS[: now + 1], DAYS[now]), records, production, limit)


@pytest.mark.parametrize("name", LAKES)
def test_a_healthy_loop_is_quiet_even_if_the_monitor_runs_before_the_data_arrives(name):
    kind, values = LAKES[name]
    for now in range(2, 40):  # beyond the turn of the year, and beyond the intervals that count as recent
        timeline = build_timeline(values[:now], values[now], kind)
        assert check_predictions(timeline, values[:now], None) is None
        assert check_retraining(timeline, [], values[now - 1], None) is None


@pytest.mark.parametrize("name", LAKES)
def test_scoring_may_lag_by_three_partitions(name):
    kind, values = LAKES[name]
    timeline = build_timeline(values[:41], values[40], kind)
    assert check_predictions(timeline, values[:38], None) is None
    assert f"{values[36]}, 4 partitions before {values[40]}" in check_predictions(timeline, values[:37], None)
    assert check_predictions(timeline, values[:37], 4) is None
    assert check_predictions(timeline, values[:40], 0)


@pytest.mark.parametrize("name", [name for name in LAKES if name != "names"])
def test_a_lake_that_stops_with_the_scoring_hides_nothing(name):
    kind, values = LAKES[name]
    timeline = build_timeline(values[:30], values[35], kind)
    assert f"The lake itself ends at {values[29]}" in check_predictions(timeline, values[:30], None)
    assert check_predictions(timeline, values[:35], None) is None  # as in a request log


def test_partitions_that_the_lake_has_dropped_still_count():
    assert "20 partitions" in check_predictions(build_timeline(DAYS[19:21], DAYS[20]), DAYS[:1], None)


def test_a_schedule_widens_the_limit_but_one_outage_does_not():
    timeline = build_timeline(DAYS[:28], DAYS[27])
    assert check_predictions(timeline, DAYS[:22:7], None) is None
    assert check_predictions(timeline, DAYS[:15:7], None)
    assert check_predictions(timeline, [*DAYS[:5], *DAYS[20:22]], None)


@pytest.mark.parametrize(("interval", "first_alert"), [(1, 10), (7, 10), (14, 17)])
def test_retraining_may_pause_for_a_week_or_its_usual_interval(interval, first_alert):
    runs = dict.fromkeys(range(0, 29, interval), "promoted")
    assert [now for now in range(28, 50) if check_runs(now, runs)] == [*range(28 + first_alert, 50)]
    assert check_runs(30, runs, limit=1)


def test_weekly_retraining_is_quiet_from_the_start_and_in_a_backfill():
    runs = dict.fromkeys(range(0, 50, 7), "promoted")
    assert not any(check_runs(now, runs, production=DAYS[49]) for now in range(57))
    assert check_runs(30, {}, production=DAYS[49]) is None


@pytest.mark.parametrize("decision", ["kept", "failed", "stopped", "quarantined"])
def test_runs_that_promote_nothing_are_quoted(decision):
    runs = {0: "promoted"} | dict.fromkeys(range(1, 11), decision)
    assert check_runs(9, runs) is None
    assert f'as of {DAYS[10]}, ended as "{decision}": why 10.' in check_runs(10, runs)


def test_two_weekly_rejections_are_tolerated_unless_the_limit_is_set():
    runs = {0: "promoted", 7: "kept", 14: "kept", 21: "kept"}
    assert [now for now in range(23) if check_runs(now, runs)] == [21, 22]
    assert check_runs(10, runs, limit=9)


def test_daily_retraining_of_an_hourly_lake_is_quiet():
    kind, values = LAKES["hours"]
    assert check_retraining(build_timeline(values, values[-1], kind), [], values[0], None) is None


def test_the_gaps_of_a_backfill_do_not_widen_the_limit_but_recurring_ones_do():
    assert check_predictions(build_timeline(DAYS[:71], DAYS[70]), [DAYS[0], DAYS[30], *DAYS[60:66]], None)
    kind, hours = LAKES["hours"]
    for now in range(57, 80):
        daytime = [value for i, value in enumerate(hours[: now + 1]) if 9 <= i % 24 < 17]
        assert check_predictions(build_timeline(hours[: now + 1], hours[now], kind), daytime, None) is None


def test_a_lake_that_resumes_does_not_end_the_alert():
    timeline = build_timeline([*DAYS[:20], DAYS[60]], DAYS[60])
    assert "41 partitions before" in check_retraining(timeline, [], DAYS[19], None)
