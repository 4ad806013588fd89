"""The rules that notice that scoring or retraining has stopped.

A lag is a number of the lake's partitions. It depends on `as_of` and never on the clock, so it also suits a backfill.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from itertools import accumulate, pairwise
from statistics import median_high
from typing import Any

from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.registry.run_records import RunRecord

RECENT = 28  # intervals that define what is usual
GRACE = 2  # partitions, besides the usual interval
RETRAINING_DAYS = 7  # retraining is not expected more often; without times, this counts partitions
TOLERATED_REJECTIONS = 2
DAY = timedelta(days=1)
COMPACT_TIME = re.compile(r"((?:19|20)\d\d)-?(\d\d)(?:-?(\d\d)[-T_ ]?(\d\d)?)?")  # a month, a day or an hour


class Timeline:
    """Counts the lake's partitions, and beyond its ends and in long gaps those that its usual spacing leads to expect.

    Attributes:
        as_of: The end of the listing.
        week: The number of partitions in `RETRAINING_DAYS`.
    """

    def __init__(self, listing: Manifest) -> None:
        self.as_of = str(listing.until)
        self._listing = listing
        self._values = listing.partition_values or (self.as_of,)
        times = [_parse_time(value) for value in self._values[-RECENT - 1 :]]
        self._has_times = None not in times
        self._spacing: Any = DAY if self._has_times else 1
        if self._has_times or listing.type == "int":
            points: list[Any] = times if self._has_times else [*map(int, self._values[-RECENT - 1 :])]
            self._spacing = median_high([b - a for a, b in pairwise(points) if b > a] or [self._spacing])
        self.week = math.ceil(RETRAINING_DAYS * DAY / self._spacing) if self._has_times else RETRAINING_DAYS
        steps = (self._count_steps(*pair) for pair in pairwise(map(_parse_time, self._values)))
        self._positions = [*accumulate(steps, initial=1)]

    def select_past(self, values: Iterable[str]) -> list[str]:
        """Sort the distinct values up to `as_of`. Those from before a change of `lake.type` are left out."""
        keys = {}
        for value in values:
            with suppress(DataError):
                keys[value] = self._listing.to_sort_key(value)
        end = self._listing.to_sort_key(self.as_of)
        return sorted((value for value, key in keys.items() if key <= end), key=keys.__getitem__)

    def measure_lag(self, value: str) -> int:
        """Count the partitions after `value`, up to `as_of`."""
        return self._locate(self.as_of) - self._locate(value)

    def find_usual_interval(self, values: Sequence[str]) -> int:
        """Return the longest interval between sorted values that still recurs, unlike an outage or a backfill."""
        positions = map(self._locate, values[-RECENT - 1 :])
        intervals = [b - a for a, b in pairwise(positions)]
        while len(intervals) > 2:
            first, second = sorted(sorted(range(len(intervals)), key=intervals.__getitem__)[-2:])
            if len(intervals) - 1 - second <= 2 * (second - first):
                return max(1, min(intervals[first], intervals[second]))
            intervals = intervals[second + 1 :]
        return max(1, min(intervals, default=1))

    def describe_end(self) -> str:
        """Return a sentence, with a leading space, if the lake itself is behind."""
        is_behind = self.measure_lag(self._values[-1]) > 1
        return f" The lake itself ends at {self._values[-1]}." if is_behind else ""

    def _locate(self, value: str) -> int:
        to_key = self._listing.to_sort_key
        count = bisect_right(self._values, to_key(value), key=to_key)
        if 0 < count < len(self._values):
            return self._positions[count - 1]
        end = self._values[-1 if count else 0]
        time = _parse_time(value) if self._has_times else None
        if time is not None and (end_time := _parse_time(end)) is not None:
            steps = (time - end_time) // self._spacing
        elif self._listing.type == "int" and not self._has_times:
            steps = (int(value) - int(end)) // self._spacing
        else:  # other strings have no distance
            steps = (value > end) - (value < end)
        return int(self._positions[max(count, 1) - 1] + steps)

    def _count_steps(self, earlier: datetime | None, later: datetime | None) -> int:
        """Return the distance of two neighbors in the lake: 1, unless partitions are missing for over a week."""
        if not self._has_times or earlier is None or later is None or later - earlier <= RETRAINING_DAYS * DAY:
            return 1
        steps: int = round((later - earlier) / self._spacing)
        return max(1, steps)


def check_predictions(timeline: Timeline, scored: Iterable[str], limit: int | None) -> str | None:
    """Return a message if too many partitions follow the last of the `scored` ones."""
    past = timeline.select_past(scored)
    limit = timeline.find_usual_interval(past) + GRACE if limit is None else limit
    lag = timeline.measure_lag(past[-1])
    if lag <= limit:
        return None
    found = f"The latest predictions are for {past[-1]}, {_describe_lag(timeline, lag, limit)}"
    return f"{found}.{timeline.describe_end()} Check the scoring job, or set monitor.max_prediction_lag."


def check_retraining(
    timeline: Timeline, records: Sequence[RunRecord], production_as_of: str | None, limit: int | None
) -> str | None:
    """Return a message if too many partitions follow the last run whose version reached production."""
    by_partition = {record["as_of"]: record for record in records}  # the latest run of each
    promoted = [record["as_of"] for record in records if record.get("decision") == "promoted"]
    promoted = timeline.select_past(filter(None, [*promoted, production_as_of]))
    if not promoted:
        return None
    runs = timeline.select_past([*by_partition, promoted[-1]])
    count = runs.index(promoted[-1]) + 1
    later = runs[count:]
    lag = timeline.measure_lag(promoted[-1])
    if limit is None:
        limit = max(timeline.week, timeline.find_usual_interval(runs[:count])) + GRACE
        # On a weekly schedule, a single rejection would already exceed the limit.
        rejected = [value for value in later if by_partition[value].get("decision") == "kept"]
        if 0 < len(rejected) <= TOLERATED_REJECTIONS and timeline.measure_lag(rejected[-1]) <= limit:
            return None
    if lag <= limit:
        return None
    found = f"Retraining last promoted a version as of {promoted[-1]}, {_describe_lag(timeline, lag, limit)}"
    advice = f"{timeline.describe_end()} Check the retraining job, or set monitor.max_retraining_lag."
    if not later:
        return f"{found}. No run has followed.{advice}"
    last = by_partition[later[-1]]
    reason = str(last.get("reason", "")).partition("\n")[0].rstrip(".")
    return f'{found}. The latest run, as of {later[-1]}, ended as "{last.get("decision")}": {reason}.{advice}'


def _describe_lag(timeline: Timeline, lag: int, limit: int) -> str:
    return f"{lag:,} {'partition' if lag == 1 else 'partitions'} before {timeline.as_of} (limit: {limit:,})"


def _parse_time(value: str) -> datetime | None:
    """Read a date or a timestamp, also from an integer or a string such as 20240131 or 2024-01."""
    with suppress(ValueError):
        if match := COMPACT_TIME.fullmatch(value):
            year, month, day, hour = match.groups()
            return datetime(int(year), int(month), int(day or 1), int(hour or 0))
        if "-" in value[1:]:
            return datetime.fromisoformat(value).replace(tzinfo=None)
    return None
