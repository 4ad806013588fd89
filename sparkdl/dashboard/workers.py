"""Track how each worker's time divides into data loading, compute, communication and waiting."""

from __future__ import annotations

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.train.profiling.usage import NUMBERS, ResourceUsageByRank

RECENT_S = 15.0  # length of the sliding window
WARMUP_S = 2.0  # after the first report; imports, kernel compilation and cold caches distort this period
MIN_STEADY_S = 5.0  # of measurements after warm-up, before a bottleneck is reported
MIN_INTERVAL_S = 1.0  # between snapshots
DATA, COMPUTE, EXPOSED, CPU, SENT, MEMORY = range(NUMBERS)


class _ResourceUsageSnapshot(NamedTuple):
    """Cumulative resource usage of all workers at one time."""

    time: float
    spent: Array


class WorkerTimeline:
    """A history of how each worker spent its time, such as on loading data, computing and communicating.

    It keeps up to `capacity` snapshots over the whole training run, plus a sliding window of recent snapshots.

    All times come from `time.monotonic`.
    """

    def __init__(self, capacity: int = 60) -> None:
        self.capacity = capacity
        self.has_devices = False  # a reused worker still reports the device of an earlier fit
        self._interval = MIN_INTERVAL_S
        self._warm_at = np.inf
        self._table: ResourceUsageByRank | None = None
        self._timeline: list[_ResourceUsageSnapshot] = []
        self._recent: list[_ResourceUsageSnapshot] = []

    def record_usage_snapshot(self, table: ResourceUsageByRank | None, now: float) -> None:
        """Record the workers' resource usage if a snapshot is due. The timeline resets when workers restart."""
        if table is None or (table is self._table and now < self._recent[-1].time + MIN_INTERVAL_S):
            return
        if table is not self._table:
            self._table = table
            self._interval = MIN_INTERVAL_S
            self._warm_at = np.inf
            self._timeline = self._recent = [_ResourceUsageSnapshot(table.began, np.zeros_like(table.spent))]
        snapshot = _ResourceUsageSnapshot(now, table.spent.copy())
        if table.spent[:, :CPU].any():
            self._warm_at = min(self._warm_at, now + WARMUP_S)
        # Keep the previous snapshot even if one step takes longer than the window.
        self._recent = [*(m for m in self._recent[:-1] if m.time >= now - RECENT_S), self._recent[-1], snapshot]
        if now >= self._timeline[-1].time + self._interval:
            self._timeline = [*self._timeline, snapshot]
        if len(self._timeline) > self.capacity:
            self._timeline = self._timeline[::2]
            self._interval = 2 * self._interval

    def to_json(self, now: float, began: float) -> dict[str, Any] | None:
        """Summarize how each rank spent its time as a dict, or return None if no worker has reported yet.

        The keys include:
            recent, total: Seconds per activity, in the recent time window and overall.
            steady: Whether the recent window excludes warm-up and is long enough to diagnose.
            cpu: CPU seconds in the recent window.
            devices: Each worker's `DeviceUsage`, only in a fit on a device.
            course: One digit per worker and time interval, from 0 (waiting) to 9 (busy).
            course_times: The bounds of those intervals, in seconds since `began`.
        """
        table = self._table
        if table is None or not table.spent[:, :CPU].any():
            return None
        warm = [m for m in self._recent if self._warm_at <= m.time <= now - MIN_STEADY_S]
        first = (warm or self._recent)[0]
        last = _ResourceUsageSnapshot(now, table.spent)
        spent = last.spent - first.spent
        elapsed = max(last.time - first.time, 1e-9)
        busy = [_encode_utilization_as_digits(after.spent - before.spent) for before, after in pairwise(self._timeline)]
        digits = np.stack(busy, axis=1) if busy else np.zeros((len(table.spent), 0), np.int64)
        return {
            "places": table.places,
            "steady": bool(warm),
            "recent": split_time_by_activity(spent),
            "total": split_time_by_activity(table.spent),
            "recent_s": round(elapsed, 3),
            "cpu": _round_to_list(spent[:, CPU]),
            "sent_per_s": _round_to_list(spent[:, SENT] / elapsed, 0),
            "memory": _round_to_list(table.spent[:, MEMORY], 0),
            **({"devices": [each and each._asdict() for each in table.devices]} if self.has_devices else {}),
            "course": ["".join(map(str, row)) for row in digits.tolist()],
            "course_times": _round_to_list(np.array([snapshot.time - began for snapshot in self._timeline]), 1),
        }


def split_time_by_activity(seconds_by_rank: Array) -> dict[str, list[float]]:
    """Split each rank's elapsed seconds into "data", "compute", "communication" and "waiting".

    Communication is the shortest time that any training rank was blocked on its peers. Any excess counts as waiting.
    """
    exposed = seconds_by_rank[:, EXPOSED]
    trains = seconds_by_rank[:, : EXPOSED + 1].any(axis=1)
    communication = np.minimum(exposed, exposed[trains].min(initial=np.inf))
    columns = {
        "data": seconds_by_rank[:, DATA],
        "compute": seconds_by_rank[:, COMPUTE],
        "communication": communication,
        "waiting": exposed - communication,
    }
    return {name: _round_to_list(column) for name, column in columns.items()}


def _encode_utilization_as_digits(usage: Array) -> Array:
    """Return each worker's utilization as a digit from 0 to 9."""
    busy = usage[:, DATA] + usage[:, COMPUTE]
    share = busy / np.maximum(busy + usage[:, EXPOSED], 1e-9)
    return np.asarray(np.clip(10 * share, 0, 9), np.int64)


def _round_to_list(values: Array, digits: int = 3) -> list[float]:
    rounded: list[float] = np.round(values, digits).tolist()
    return rounded
