"""Category dropout, which trains the embedding that stands for values not seen in training."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.columns.companions import AFFIX, has_amounts
from sparkdl.columns.encoder import TableEncoder
from sparkdl.columns.kinds.times import TimeFeatureEncoder
from sparkdl.columns.vocabulary import UNSEEN
from sparkdl.data import DataInfo
from sparkdl.data.info import find_ordering_time, get_statistics
from sparkdl.data.shards.hashing import GOLDEN, mix64

STREAM = 11  # random stream ID in the seed tuple (seed, stream, epoch)
MIN_RATE, MAX_RATE = 0.01, 0.5
MIN_COMPANION_RATE = 0.25  # new numbers and later dates are common, so the network must also learn without it
LATER_RATE = 0.25  # of the rows, that imitate later ones
MIN_MARKED_RATE = 0.06  # the same if later rows are marked; more would cost the other rows accuracy
MARKED_ROWS = 300  # per epoch, which a small table needs to learn from


class HidingDraw(NamedTuple):
    """What happens to a row whose random uint64 is below `threshold`.

    The inputs `unseen` become UNSEEN at most, the inputs `zeroed` become 0, and the times `blurred` move.
    """

    threshold: int
    unseen: list[int]
    zeroed: list[int]
    blurred: list[tuple[TimeFeatureEncoder, slice]]


class CategoryDropout:
    """Replaces random category indices of training rows with the index for unseen values.

    A column with an average of n rows per value has the rate a / (a + n), where a is `DataSpec.category_dropout`, as in
    word dropout (Kiperwasser and Goldberg 2016). The draws depend only on the seed, the epoch and the row's global
    index, so they are the same for any number of workers. A hidden value also loses its target statistics.

    If the model marks later rows or has statistics of periods, some rows are made to look like later ones, which find
    no period and no embedding of their date. Their dates are also blurred, or the network would learn single days from
    the trend, and apply the last ones to all later rows.
    """

    def __init__(self, info: DataInfo, seed: int) -> None:
        strength = info.spec.resolved_category_dropout
        encoder = info.preprocess
        rates = dict[int, float]()
        self._statistics = get_statistics(info)
        keyed = () if self._statistics is None else self._statistics.vocabularies
        self._keyed = dict[str, int]()  # the position in `rates` of each column with target statistics
        self._times = list[tuple[TimeFeatureEncoder, slice]]()
        self._periods = [] if self._statistics is None else self._statistics.columns_with_periods
        self._later_rate = LATER_RATE if self._periods else 0.0
        self._dates = list[int]()  # the inputs that embed the single values of the marked time
        if (marked := find_ordering_time(info)) is not None:
            self._later_rate = min(max(MARKED_ROWS / info.train_rows, MIN_MARKED_RATE), LATER_RATE)
        for feature, at in encoder.iter_slices() if isinstance(encoder, TableEncoder) else ():
            if marked is not None and feature.column.origin == marked[0].column.name:
                self._dates += range(at.start, at.stop)
            if isinstance(feature, TimeFeatureEncoder) and feature.knots:
                self._times.append((feature, at))
            values = 0 if feature.index_vocabulary is None else len(feature.index_vocabulary.values)
            if feature.column.name in keyed and strength:
                values = max(values, 1)
                self._keyed[feature.column.name] = len(rates)
            is_redundant = bool(feature.column.origin) and not feature.column.name.endswith(AFFIX)
            is_redundant |= has_amounts(feature.column)
            if values and (strength or is_redundant):
                rate = strength / (strength + info.train_rows / values) if strength else 0.0
                lowest = MIN_COMPANION_RATE if is_redundant else MIN_RATE
                rates |= dict.fromkeys(range(at.start, at.stop), min(max(rate, lowest), MAX_RATE))
        self._seed = seed
        self._columns = np.array(list(rates), np.intp)
        self._thresholds = np.array([int(rate * 2**64) for rate in rates.values()], np.uint64)

    @property
    def is_active(self) -> bool:
        """Whether `apply` can change any row."""
        return bool(len(self._columns) or self._later_rate)

    def apply(self, x: Array, rows: Array, epoch: int) -> None:
        """Randomly replace category indices in x (N, width) with the index for unseen values, in place.

        `rows` (N,) holds the samples' positions in the whole dataset, which seed the random draws.
        """
        if self._later_rate:
            self._imitate_later_rows(x, rows, epoch)
        if not len(self._columns):
            return
        keys = _draw_column_keys(self._seed, epoch, len(self._columns))
        draws = mix64(keys[:, None] + rows.astype(np.uint64) * GOLDEN)  # NumPy is slow on a short last axis
        position, row = np.divmod(np.flatnonzero(draws < self._thresholds[:, None]), len(rows))
        if len(row):
            dropped = row, self._columns[position]
            x[dropped] = np.minimum(x[dropped], UNSEEN)  # missing values and padding keep index 0
        for name, own in self._keyed.items():
            assert self._statistics is not None
            self._statistics.hide(x, name, row[position == own])

    def list_draws(self) -> list[HidingDraw]:
        """Describe what `apply` does with each of a row's random numbers. The last one makes the row a later one."""
        hidden = {} if self._statistics is None else self._statistics._hidden_positions
        keyed = {own: hidden[name].tolist() for name, own in self._keyed.items()}
        pairs = enumerate(zip(self._thresholds.tolist(), self._columns.tolist(), strict=True))
        draws = [HidingDraw(threshold, [column], keyed.get(i, []), []) for i, (threshold, column) in pairs]
        periods = [position for name in self._periods for position in hidden[name].tolist()]
        times = self._times if self._later_rate else []
        return [*draws, HidingDraw(int(self._later_rate * 2**64), self._dates, periods, times)]

    def draw_keys(self, epoch: int) -> Array:
        """Return an epoch's uint64 key of each of `list_draws`. A random number is `mix64(key + row * GOLDEN)`."""
        return _draw_column_keys(self._seed, epoch, len(self._columns) + 1)

    def _imitate_later_rows(self, x: Array, rows: Array, epoch: int) -> None:
        """Hide the periods and blur the dates of some rows, in place. One draw moves all times together."""
        draws = mix64(rows.astype(np.uint64) * GOLDEN + self.draw_keys(epoch)[-1]) / (self._later_rate * 2.0**64)
        later = np.flatnonzero(draws < 1)
        for name in self._periods:
            assert self._statistics is not None
            self._statistics.hide(x, name, later)
        for column in self._dates:
            x[later, column] = np.minimum(x[later, column], UNSEEN)
        for feature, at in self._times:
            x[later, at] = feature.blur_dates(x[later, at], 2 * draws[later] - 1)


@lru_cache(maxsize=16)
def _draw_column_keys(seed: int, epoch: int, columns: int) -> Array:
    """Draw one random 64-bit key per categorical column, which all steps of an epoch share."""
    return np.random.SeedSequence((seed, STREAM, epoch)).generate_state(columns, np.uint64)
