"""How the workers of a fit spend their time: of late, since their start, and in its course."""

from __future__ import annotations

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.train.profiling.usage import Usage, WorkerTable

__all__ = ["WorkerCourse", "shares"]

RECENT_S = 15.0  # what "of late" means
LEAST_S = 1.0  # between two marks
DATA, COMPUTE, EXPOSED, CPU, SENT, MEMORY = range(len(Usage._fields))


class _Mark(NamedTuple):
    """What each worker had spent at a time."""

    time: float
    spent: Array


class WorkerCourse:
    """Marks of what workers have spent, at most `most` over the whole fit, and those of the last seconds.

    Times are those of `time.monotonic`.
    """

    def __init__(self, most: int = 60) -> None:
        self.most = most
        self._every = LEAST_S
        self._table: WorkerTable | None = None
        self._course: list[_Mark] = []
        self._recent: list[_Mark] = []

    def look(self, table: WorkerTable | None, now: float) -> None:
        """Make a mark, if it is time for one. Workers that were started again begin at 0."""
        if table is None or (table is self._table and now < self._recent[-1].time + LEAST_S):
            return
        if table is not self._table:
            self._table, self._every = table, LEAST_S
            self._course = self._recent = [_Mark(table.began, np.zeros_like(table.spent))]
        mark = _Mark(now, table.spent.copy())
        self._recent = [*(m for m in self._recent if m.time >= now - RECENT_S), mark]
        if now >= self._course[-1].time + self._every:
            self._course = [*self._course, mark]
        if len(self._course) > self.most:
            self._course, self._every = self._course[::2], 2 * self._every

    def to_json(self, now: float, began: float) -> dict[str, Any] | None:
        """Seconds and bytes by rank; None where nothing is known.

        recent and total: see `shares`. cpu: seconds of processor time, of the recent ones. course: for each worker a
        digit an interval, from 0 for one that only waits to 9 for one that is always busy; they end at
        course_times, in seconds since the fit `began`.
        """
        table = self._table
        if table is None or not table.spent[:, :CPU].any():
            return None
        first, last = self._recent[0], _Mark(now, table.spent)
        spent, passed = last.spent - first.spent, max(last.time - first.time, 1e-9)
        busy = [_busy(after.spent - before.spent) for before, after in pairwise(self._course)]
        digits = np.stack(busy, axis=1) if busy else np.zeros((len(table.spent), 0), np.int64)
        return {
            "places": table.places,
            "recent": shares(spent),
            "total": shares(table.spent),
            "recent_s": round(passed, 3),
            "cpu": _listed(spent[:, CPU]),
            "sent_per_s": _listed(spent[:, SENT] / passed, 0),
            "memory": _listed(table.spent[:, MEMORY], 0),
            "course": ["".join(map(str, row)) for row in digits.tolist()],
            "course_times": _listed(np.array([mark.time - began for mark in self._course]), 1),
        }


def shares(spent: Array) -> dict[str, list[float]]:
    """Seconds (P, ...) that ranks have spent -> "data", "compute", "communication" and "waiting", each by rank.

    Communication is the least time that any rank that trains has spent on others; what they spent beyond it is waiting.
    """
    exposed, trains = spent[:, EXPOSED], spent[:, : EXPOSED + 1].any(axis=1)
    least = np.minimum(exposed, exposed[trains].min(initial=np.inf))
    columns = {"data": spent[:, DATA], "compute": spent[:, COMPUTE], "communication": least, "waiting": exposed - least}
    return {name: _listed(column) for name, column in columns.items()}


def _busy(spent: Array) -> Array:
    """The share of their time that workers were busy, in tenths: 0 to 9."""
    own = spent[:, DATA] + spent[:, COMPUTE]
    share = own / np.maximum(own + spent[:, EXPOSED], 1e-9)
    return np.asarray(np.clip(10 * share, 0, 9), np.int64)


def _listed(values: Array, digits: int = 3) -> list[float]:
    found: list[float] = np.round(values, digits).tolist()
    return found
