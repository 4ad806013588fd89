"""The adaptive timeout for hung tasks."""

from __future__ import annotations

from sparkdl.backends.base import FACTOR, LEAST_S, AdaptiveTimeout


def test_full_timeout_applies_before_the_first_measurement() -> None:
    assert AdaptiveTimeout(900.0).get_timeout_s() == 900.0


def test_timeout_is_a_multiple_of_the_slowest_task() -> None:
    pace = AdaptiveTimeout(3600.0)
    pace.record_task_duration(100.0)
    pace.record_task_duration(2.0)
    assert pace.get_timeout_s() == FACTOR * 100.0


def test_timeout_stays_between_its_bounds() -> None:
    pace = AdaptiveTimeout(600.0)
    pace.record_task_duration(0.1)
    assert pace.get_timeout_s() == LEAST_S
    pace.record_task_duration(1000.0)
    assert pace.get_timeout_s() == 600.0
