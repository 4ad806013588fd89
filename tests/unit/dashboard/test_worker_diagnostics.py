from __future__ import annotations

import logging
import threading

import numpy as np
import pytest

from sparkdl.dashboard.diagnostics import diagnose_performance
from sparkdl.dashboard.log_capture import LogEntry, WarningForwardingHandler
from sparkdl.dashboard.workers import WorkerTimeline, split_time_by_activity
from sparkdl.train.profiling.usage import ResourceUsage, ResourceUsageByRank


def make_usage(*rows: tuple[float, float, float], cpu: float = 1.0) -> ResourceUsageByRank:
    """Build worker usage from (data, compute, blocked) seconds per rank. Busy workers use `cpu` cores."""
    table = ResourceUsageByRank(len(rows), began=100.0)
    for rank, (data, compute, exposed) in enumerate(rows):
        table.record_usage(rank, ResourceUsage(data, compute, exposed, cpu * (data + compute)))
        table.places[rank] = f"host-{rank}"
    return table


def test_blocked_time_above_the_minimum_counts_as_waiting() -> None:
    summary = split_time_by_activity(make_usage((1, 2, 7), (1, 8, 1), (0, 5, 5)).spent)
    assert summary["communication"] == [1, 1, 1]
    assert summary["waiting"] == [6, 0, 4]


def test_dedicated_servers_do_not_affect_communication_time() -> None:
    assert split_time_by_activity(make_usage((0, 0, 0), (0, 6, 4), (0, 7, 3)).spent)["communication"] == [0, 3, 3]


def test_timeline_tracks_utilization_per_worker() -> None:
    table, timeline = make_usage((0, 0, 0), (0, 0, 0)), WorkerTimeline()
    for second in range(1, 41):
        late = second > 20
        table.record_usage(0, ResourceUsage(0, second, 0))
        table.record_usage(1, ResourceUsage(0, min(second, 20), second - 20 if late else 0))
        timeline.record_usage_snapshot(table, 100.0 + second)
        timeline.record_usage_snapshot(table, 100.5 + second)  # too early for another mark
    summary = timeline.to_json(140.0, began=100.0)
    assert summary is not None
    assert summary["course"] == ["9" * 40, "9" * 20 + "0" * 20]
    assert summary["course_times"] == [*range(41)]
    assert summary["recent"]["waiting"] == [0, 15]
    assert summary["total"]["compute"] == [40, 20]


def test_timeline_size_is_bounded() -> None:
    table, timeline = make_usage((0, 1, 0)), WorkerTimeline(capacity=10)
    for second in range(1, 200):
        table.record_usage(0, ResourceUsage(0, second, 0))
        timeline.record_usage_snapshot(table, 100.0 + second)
        summary = timeline.to_json(100.0 + second, 100.0)
        assert summary is not None
        assert len(summary["course_times"]) <= 10
        assert {*summary["course"][0]} <= {"9"}


def test_restart_resets_the_timeline() -> None:
    timeline = WorkerTimeline()
    timeline.record_usage_snapshot(make_usage((0, 50, 0)), 150.0)
    table = make_usage((0, 3, 0), (0, 3, 0))
    table.began = 160.0
    timeline.record_usage_snapshot(table, 163.0)
    summary = timeline.to_json(163.0, 100.0)
    assert summary is not None
    assert summary["recent"]["compute"] == [3, 3]
    assert summary["course_times"] == [60, 63]


def run_diagnostics(
    table: ResourceUsageByRank, *, seconds: int = 20, warmup: ResourceUsageByRank | None = None
) -> list[str]:
    """Diagnose a fit whose workers accrue the usage in `table` every ten seconds, after an optional warm-up."""
    timeline, rate = WorkerTimeline(), table.spent / 10
    for second in range(1, seconds + 1):
        table.spent = rate * second + (0 if warmup is None else warmup.spent)
        timeline.record_usage_snapshot(table, 100.0 + second)
    return [
        diagnostic.text for diagnostic in diagnose_performance({"workers": timeline.to_json(100.0 + seconds, 100.0)})
    ]


@pytest.mark.parametrize("seconds", [1, 4, 10])
def test_slow_warm_up_is_not_a_straggler(seconds: int) -> None:
    assert (
        run_diagnostics(make_usage((0, 9, 1), (0, 9, 1)), seconds=seconds, warmup=make_usage((0, 6, 0), (0, 0, 6)))
        == []
    )


def test_straggler_is_reported_with_its_slowdown() -> None:
    (text,) = run_diagnostics(make_usage((0, 4, 6), (0, 4, 6), (0, 10, 0), (0, 4, 6)))
    assert text == (
        "Worker 2 (host-2) is a straggler: the others wait 60% of the time. It takes 2.5 times as long to compute."
    )


def test_straggler_warning_names_the_cause() -> None:
    (text,) = run_diagnostics(make_usage((0, 4, 6), (6, 4, 0), (0, 4, 6)))
    assert text.endswith("It takes 2.5 times as long to load data.")
    table = make_usage((0, 4, 6), (0, 10, 0), (0, 4, 6))
    table.spent[1, ResourceUsage._fields.index("cpu_s")] = 4
    (text,) = run_diagnostics(table)
    assert text.endswith("to compute, and gets only 40% of a core, so its host may be overloaded.")


@pytest.mark.parametrize(
    "rows",
    [
        [(0, 9, 1)] * 4,
        [(0, 9.5, 0.5), (0, 9, 1), (0, 9, 1)],
        [(0, 0, 0), (0, 9, 1), (0, 9, 1)],
        [(0, 10, 0)],
        [(0, 0, 0)] * 2,
    ],
    ids=["alike", "nearly alike", "a server", "alone", "nothing yet"],
)
def test_balanced_workers_produce_no_warning(rows: list[tuple[float, float, float]]) -> None:
    assert run_diagnostics(make_usage(*rows)) == []


def test_communication_and_input_bottlenecks_are_reported() -> None:
    (text,) = run_diagnostics(make_usage((0, 4, 6), (0, 4, 6)))
    assert text.startswith("Communication takes 60% of the time.")
    (text,) = run_diagnostics(make_usage((5, 4, 1), (5, 4, 1)))
    assert text == "Workers spend 50% of the time loading data."


def test_warnings_are_routed_by_thread() -> None:
    listener, log = WarningForwardingHandler(), logging.getLogger("sparkdl.train.somewhere")
    received: dict[str, list[LogEntry]] = {"here": [], "there": []}
    listener.subscribe(received["here"].append)
    listener._subscribers[received["there"].append] = -1  # another thread's fit
    try:
        log.warning("slow %s", "disk")
        log.info("unimportant")
        helper = threading.Thread(target=log.error, args=("lost",), name="sparkdl-link-0")
        helper.start()
        helper.join()
    finally:
        for summary in received.values():
            listener.unsubscribe(summary.append)
    log.warning("nobody listens")
    assert [message[1:] for message in received["here"]] == [("warning", "slow disk"), ("error", "lost")]
    assert [message[2] for message in received["there"]] == ["lost"]
    assert not logging.getLogger("sparkdl").handlers


def test_warnings_are_still_shown_where_nobody_has_set_up_logging(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    listener = WarningForwardingHandler()
    listener.subscribe(lambda message: None)
    try:
        monkeypatch.setattr(logging.getLogger(), "handlers", [])
        logging.getLogger("sparkdl.x").warning("look at this")
        assert capsys.readouterr().err == "look at this\n"
    finally:
        logging.getLogger("sparkdl").removeHandler(listener)


def test_spark_job_overhead_counts_as_blocked_time() -> None:
    table = ResourceUsageByRank(2)
    for _ in range(3):
        shares_ = {0: ("a", ResourceUsage(1, 2, cpu_s=3, memory_bytes=7)), 1: ("b", ResourceUsage(0, 1))}
        table.add_job_usage(shares_, seconds=5)
    assert table.places == ["a", "b"]
    assert np.array_equal(table.spent[:, :3], [[3, 6, 6], [0, 3, 12]])
    assert table.spent[0, -1] == 7
