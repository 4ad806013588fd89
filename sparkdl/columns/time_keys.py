"""The keys that target statistics derive from a time: its periods, and its place in the day and in the week."""

from __future__ import annotations

from typing import NamedTuple, cast

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.kinds.base import Feature
from sparkdl.columns.kinds.times import DAY, MINUTE, NO_TIME, Time, TimeFeatureEncoder
from sparkdl.columns.vocabulary import FIRST, MISSING, UNSEEN
from sparkdl.data.stats.cell_sums import FOLDS, INDEX_BITS, MAX_THIRD_INDEX

HOUR = 60 * MINUTE
WEEK = 7 * DAY
PERIODS = (MINUTE, 10 * MINUTE, HOUR, 4 * HOUR, DAY, WEEK, 4 * WEEK)
CYCLES = (("hour", HOUR, DAY), ("hour", 10 * MINUTE, DAY), ("weekday", DAY, WEEK))  # a part of `Time`, step, cycle
STEPS = MAX_THIRD_INDEX + 1 - FIRST  # that have a key; half of them follow the middle of the training times
MAX_RESOLUTIONS = 3
MIN_PERIODS = 8  # in the training times
MIN_PERIOD_ROWS = 200  # on average


class TimeKey(NamedTuple):
    """Numbers the steps of a time column. All lengths are in microseconds.

    Attributes:
        column: The name of the column.
        step: The length of the times that share a key.
        cycle: The length after which the keys repeat. With 0, each key is one period of history.
        start: Where the first step begins, counted from 1970.
    """

    column: str
    step: int
    cycle: int = 0
    start: int = 0

    def encode(self, times: Array) -> Array:
        """Return the keys (N,) of times in microseconds (N,).

        Above its index, a key of a cycle holds a fold, which all times of one day or week share. A row of a fit then
        learns only from the other days, as a later row must. Otherwise "this customer at 10:20" would name an invoice.
        """
        keys = (times - self.start) // self.step
        if self.cycle:  # NumPy divides by a constant several times as fast as it takes the remainder
            cycles = keys // (self.cycle // self.step)
            keys -= cycles * (self.cycle // self.step)
            keys |= (1 + (cycles & FOLDS - 1)) << INDEX_BITS
        else:
            keys[(keys < 0) | (keys >= STEPS)] = UNSEEN - FIRST
        keys += FIRST
        keys[times == NO_TIME] = MISSING
        return np.asarray(keys)

    def describe(self) -> str:
        """Return a name for the training log, such as "date by 4 h"."""
        unit, length = next(each for each in (("d", DAY), ("h", HOUR), ("min", MINUTE)) if self.step % each[1] == 0)
        cycle = {0: "", DAY: " of the day", WEEK: " of the week"}[self.cycle]
        return f"{self.column} by {self.step // length} {unit}{cycle}"


def list_time_keys(feature: Feature, rows: int, has_periods: bool) -> list[TimeKey]:
    """List the keys of a time column: its cycles, and the finest periods that `rows` fill. Other columns have none."""
    if not isinstance(feature, TimeFeatureEncoder):
        return []
    name = feature.column.name
    parts = cast(Time, feature.column.kind).parts
    finest = DAY if feature.is_daily else 0
    keys = [TimeKey(name, step, cycle) for part, step, cycle in CYCLES if part in parts and step >= finest]
    if not has_periods or not feature.knots:
        return keys
    # The outermost knots may be placeholders, such as the year 9999.
    first, middle, last = np.quantile(feature.knots, [0.05, 0.5, 0.95])
    most = min(rows / MIN_PERIOD_ROWS, STEPS / 4)
    steps = [step for step in PERIODS if step >= finest and MIN_PERIODS <= (last - first) / step <= most]
    return keys + [TimeKey(name, step, 0, int(middle // step - STEPS // 2) * step) for step in steps[:MAX_RESOLUTIONS]]
