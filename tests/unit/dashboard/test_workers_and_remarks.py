from __future__ import annotations

import logging
import threading

import numpy as np
import pytest

from sparkdl.dashboard.logged import Listener, Logged
from sparkdl.dashboard.remarks import remarks
from sparkdl.dashboard.workers import WorkerCourse, shares
from sparkdl.train.profiling.usage import Usage, WorkerTable


def spent(*rows: tuple[float, float, float], cpu: float = 1.0) -> WorkerTable:
    """A table of workers by (data, compute, exposed) seconds; each uses `cpu` cores while it is busy."""
    table = WorkerTable(len(rows), began=100.0)
    for rank, (data, compute, exposed) in enumerate(rows):
        table.note(rank, Usage(data, compute, exposed, cpu * (data + compute)))
        table.places[rank] = f"host-{rank}"
    return table


def test_what_nobody_spends_on_others_alone_is_waiting() -> None:
    found = shares(spent((1, 2, 7), (1, 8, 1), (0, 5, 5)).spent)
    assert found["communication"] == [1, 1, 1]
    assert found["waiting"] == [6, 0, 4]


def test_servers_that_do_not_train_hide_no_communication() -> None:
    assert shares(spent((0, 0, 0), (0, 6, 4), (0, 7, 3)).spent)["communication"] == [0, 3, 3]


def test_the_course_shows_who_is_busy_when() -> None:
    table, course = spent((0, 0, 0), (0, 0, 0)), WorkerCourse()
    for second in range(1, 41):
        late = second > 20
        table.note(0, Usage(0, second, 0))
        table.note(1, Usage(0, min(second, 20), second - 20 if late else 0))
        course.look(table, 100.0 + second)
        course.look(table, 100.5 + second)  # too early for another mark
    found = course.to_json(140.0, began=100.0)
    assert found is not None
    assert found["course"] == ["9" * 40, "9" * 20 + "0" * 20]
    assert found["course_times"] == [*range(41)]
    assert found["recent"]["waiting"] == [0, 15]
    assert found["total"]["compute"] == [40, 20]


def test_the_course_of_a_month_stays_small() -> None:
    table, course = spent((0, 1, 0)), WorkerCourse(most=10)
    for second in range(1, 5000):
        table.note(0, Usage(0, second, 0))
        course.look(table, 100.0 + second)
        found = course.to_json(100.0 + second, 100.0)
        assert found is not None
        assert len(found["course_times"]) <= 10
        assert {*found["course"][0]} <= {"9"}


def test_workers_that_are_started_again_begin_a_new_course() -> None:
    course = WorkerCourse()
    course.look(spent((0, 50, 0)), 150.0)
    table = spent((0, 3, 0), (0, 3, 0))
    table.began = 160.0
    course.look(table, 163.0)
    found = course.to_json(163.0, 100.0)
    assert found is not None
    assert found["recent"]["compute"] == [3, 3]
    assert found["course_times"] == [60, 63]


def remarked(table: WorkerTable) -> list[str]:
    course = WorkerCourse()
    course.look(table, 110.0)
    return [remark.text for remark in remarks({"workers": course.to_json(110.0, 100.0)})]


def test_the_slow_worker_is_named_with_how_slow_it_is() -> None:
    (text,) = remarked(spent((0, 4, 6), (0, 4, 6), (0, 10, 0), (0, 4, 6)))
    assert text == (
        "Worker 2 (host-2) holds up the others, which wait 60% of the time. It takes 2.5 times as long to compute."
    )


def test_it_is_said_what_the_slow_worker_is_slow_at() -> None:
    (text,) = remarked(spent((0, 4, 6), (6, 4, 0), (0, 4, 6)))
    assert text.endswith("It takes 2.5 times as long to read its data.")
    table = spent((0, 4, 6), (0, 10, 0), (0, 4, 6))
    table.spent[1, Usage._fields.index("cpu_s")] = 4
    (text,) = remarked(table)
    assert text.endswith("to compute, and gets 40% of a core: something else uses that machine.")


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
def test_nothing_is_said_where_nothing_stands_out(rows: list[tuple[float, float, float]]) -> None:
    assert remarked(spent(*rows)) == []


def test_communication_and_reading_are_remarked() -> None:
    (text,) = remarked(spent((0, 4, 6), (0, 4, 6)))
    assert text.startswith("Communication takes 60% of the time.")
    (text,) = remarked(spent((5, 4, 1), (5, 4, 1)))
    assert text == "Workers spend 50% of the time on reading and preparing rows."


def test_warnings_reach_the_fit_of_their_thread_and_those_of_helpers_all() -> None:
    listener, log = Listener(), logging.getLogger("sparkdl.train.somewhere")
    told: dict[str, list[Logged]] = {"here": [], "there": []}
    listener.add(told["here"].append)
    listener._told[told["there"].append] = -1  # another thread's fit
    try:
        log.warning("slow %s", "disk")
        log.info("unimportant")
        helper = threading.Thread(target=log.error, args=("lost",), name="sparkdl-link-0")
        helper.start()
        helper.join()
    finally:
        for found in told.values():
            listener.remove(found.append)
    log.warning("nobody listens")
    assert [message[1:] for message in told["here"]] == [("warning", "slow disk"), ("error", "lost")]
    assert [message[2] for message in told["there"]] == ["lost"]
    assert not logging.getLogger("sparkdl").handlers


def test_warnings_are_still_shown_where_nobody_has_set_up_logging(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    listener = Listener()
    listener.add(lambda message: None)
    try:
        monkeypatch.setattr(logging.getLogger(), "handlers", [])
        logging.getLogger("sparkdl.x").warning("look at this")
        assert capsys.readouterr().err == "look at this\n"
    finally:
        logging.getLogger("sparkdl").removeHandler(listener)


def test_the_table_takes_the_rest_of_a_job_for_time_spent_on_others() -> None:
    table = WorkerTable(2)
    for _ in range(3):
        shares_ = {0: ("a", Usage(1, 2, cpu_s=3, memory_bytes=7)), 1: ("b", Usage(0, 1))}
        table.add_job(shares_, seconds=5)
    assert table.places == ["a", "b"]
    assert np.array_equal(table.spent[:, :3], [[3, 6, 6], [0, 3, 12]])
    assert table.spent[0, -1] == 7
