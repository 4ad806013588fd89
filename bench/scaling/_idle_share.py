"""Measure how idle the whole machine was during a timing, which shows whether its processes competed for cores."""

from __future__ import annotations

import psutil


def read_cpu_times() -> tuple[float, float]:
    """Return the idle and the total CPU seconds of all cores since the machine started."""
    times = psutil.cpu_times()
    return times.idle, sum(times)


def compute_idle_share(before: tuple[float, float], after: tuple[float, float]) -> float:
    """Return the idle share of the CPU time between two results of `read_cpu_times`."""
    return (after[0] - before[0]) / (after[1] - before[1])
