"""The description of a table of time series."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import date
from typing import Literal, Self

from sparkdl._base.fields import COUNT, check_fields
from sparkdl._base.limits import MAX_INTEGER, check_limit
from sparkdl.apps.forecasting.frequency import parse_frequency
from sparkdl.data.spec import MIN_STORED_ROWS
from sparkdl.errors import ConfigError
from sparkdl.tasks.history_spec import HistorySpec
from sparkdl.tasks.time_columns import check_time_format

SERIES = "series"  # the columns that replace several targets
VALUE = "value"
DATE = re.compile(r"(\d{4})-(\d\d?)-(\d\d?)|(\d{4})(0[1-9]|1[0-2])([0-2]\d|3[01])$")


@dataclass(frozen=True)
class TimeSeries(HistorySpec):
    """Names the columns of a table of time series, for the "forecaster" network.

    Times may be pandas periods, or strings such as "31/01/2024" and "2024Q1". Integers are steps, or dates such as
    20240131. Set `frequency="1"` if numbers that look like dates count steps.

    Aggregated steps are labeled by their start, and weeks start on Monday. If the table ends within a step, that step
    is left out and the forecast starts with it, because its sum would be too low.

    If a nonnegative series has had only gaps or zeros at some hours or weekdays for eight weeks, it is forecast as 0 at
    those times. If at most 5 % of the training values are negative, a series without negative values gets no negative
    forecasts. The mean is estimated separately from the quantiles, and can be far below them for an item that has not
    sold for a long time.

    A `static` column of strings keeps its 64 most frequent values, and a `future` column keeps 12.

    Args:
        series: Column or columns that identify a series, or None if the table has only one.
        time: Column of timestamps, dates, strings, or integers. Steps without a row are gaps, not zeros.
        target: Numeric column to forecast. A null is a gap. With several columns, each is a series, and the forecasts
            have its name in the column "series".
        horizon: Number of steps to forecast.
        static: Columns that describe a series, such as its store type.
        future: Columns whose values are known in advance, such as promotions.
        frequency: Length of a step: a multiple of "s", "min", "h", "D", "B" (business days), "W", "M", "Q" or "Y",
            such as "15min", or a number such as "1" for integer times. "BM" is months that end on a business day. By
            default it is inferred.
        aggregate: "sum" or "mean", to combine the rows within each step of `frequency`. A sum is 0 in the steps
            without rows, from a series' first row to the end of the table.
        lost_days: Dates whose rows are missing or wrong, in ISO 8601. With `aggregate="sum"`, a step that overlaps
            one is a gap instead of a low sum.
        time_format: "day-first", "month-first" or "year-first" for strings, or "yyyyMMdd", "yyyyMM" or "yyyyww" for
            integers. By default it is detected.
        season: Steps per season, or 1 for none. The default is 7 for "D", 5 for "B", 52 for "W", 12 for "M", 4 for
            "Q" and 1 for "Y". Steps below a day have a season of one day, and steps below a minute one of an hour or
            a minute. For integer times, the season follows from the autocorrelation of the values.
        window: Number of past steps that the network reads. Defaults to at least four horizons and two seasons.
        min_category_count: Minimum frequency of a category that the model stores, in series for a `static` column and
            in rows for a `future` column. Rarer categories are ignored, because they could identify their rows.

    Raises:
        ConfigError: If a column is named twice, the frequency is unknown, or a number is too large.
        ValueError: If a number is below 1.

    Example:
        >>> TimeSeries("store", "day", "sales", horizon=28, future=["promotion"]).columns
        ('store', 'day', 'sales', 'promotion')
    """

    task_name = "forecasting"

    series: str | tuple[str, ...] | None
    time: str
    target: str | tuple[str, ...]
    horizon: int = field(metadata=COUNT)
    _: KW_ONLY
    static: tuple[str, ...] = ()
    future: tuple[str, ...] = ()
    frequency: str | None = None
    aggregate: Literal["sum", "mean"] | None = None
    lost_days: tuple[str, ...] = ()
    time_format: str | None = None
    season: int | None = field(default=None, metadata=COUNT)
    window: int | None = field(default=None, metadata=COUNT)
    min_category_count: int = field(default=MIN_STORED_ROWS, metadata=COUNT)

    def __post_init__(self) -> None:
        for name in ("series", "target", "static", "future"):
            columns = _to_tuple(getattr(self, name))
            stored = columns[0] if len(columns) == 1 and name in ("series", "target") else columns
            object.__setattr__(self, name, stored)
        object.__setattr__(self, "lost_days", _normalize_days(self.lost_days))
        check_fields(self)
        for name in ("horizon", "season", "window", "min_category_count"):
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, int(value))  # NumPy integers cannot be saved
                check_limit(name, value, MAX_INTEGER)
        if not all(isinstance(name, str) for name in self.columns) or len({*self.columns}) < len(self.columns):
            raise ConfigError(f"The columns of a TimeSeries must be distinct names; got {list(self.columns)}.")
        if not self.targets:
            raise ConfigError("A TimeSeries needs a column to forecast; got none. Set target.")
        if len(self.targets) > 1 and (taken := {SERIES, VALUE} & {*self.columns} - {*self.targets}):
            raise ConfigError(f"Several targets are reshaped into a column {min(taken)!r}. Rename that of the data.")
        check_time_format(self.time_format)
        if self.frequency is not None:
            object.__setattr__(self, "frequency", str(getattr(self.frequency, "freqstr", self.frequency)))
            parse_frequency(str(self.frequency))
        if self.aggregate not in (None, "sum", "mean"):
            raise ConfigError(f'aggregate must be "sum" or "mean"; got {self.aggregate!r}.')
        if self.lost_days and self.aggregate != "sum":
            raise ConfigError(f'lost_days needs aggregate="sum"; got {self.aggregate!r}. Drop the rows of those days.')
        if self.lost_days and str(self.frequency).isdigit():
            raise ConfigError(
                f'lost_days needs a frequency with a unit, such as "D"; got {self.frequency!r}. Remove lost_days.'
            )
        if self.aggregate is not None and (self.frequency is None or "-" in self.frequency):
            raise ConfigError(
                f'aggregate needs a frequency without an anchor, such as "D" or "W"; got {self.frequency!r}. Weeks '
                "then start on Monday, and quarters in January."
            )

    @property
    def keys(self) -> tuple[str, ...]:
        """The columns of the table that identify a series."""
        return _to_tuple(self.series)

    @property
    def targets(self) -> tuple[str, ...]:
        """The columns to forecast."""
        return _to_tuple(self.target)

    @property
    def long(self) -> TimeSeries:
        """The description of the same series with one target, and one row per series and step."""
        if len(self.targets) == 1:
            return replace(self, aggregate=None, lost_days=()) if self.aggregate else self
        return replace(self, series=(*self.keys, SERIES), target=VALUE, aggregate=None, lost_days=())

    def with_skipped_partitions(self, values: Iterable[object]) -> Self:
        """Add the date that starts each of these partition values to `lost_days`, if rows are summed by date."""
        if self.aggregate != "sum" or str(self.frequency).isdigit():
            return self
        return replace(self, lost_days=(*self.lost_days, *filter(None, map(_find_day, values))))

    @property
    def group(self) -> str:
        """The name under which the promotion gate receives the series."""
        return self.series if isinstance(self.series, str) else SERIES

    @property
    def order(self) -> str:
        """The time column."""
        return self.time

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns that are read."""
        return (*self.keys, self.time, *self.targets, *self.static, *self.future)

    @property
    def goal(self) -> object:
        """The prediction target. The promotion gate compares only models for which this is equal."""
        goal = self.series, self.target, self.horizon
        return goal if self.aggregate is None else (*goal, self.aggregate, self.frequency)


def _to_tuple(names: str | Iterable[str] | None) -> tuple[str, ...]:
    if names is None:
        return ()
    return tuple(names) if isinstance(names, Iterable) and not isinstance(names, str) else (names,)


def _find_day(value: object) -> str | None:
    """Return the date that starts a partition value, in ISO 8601, or None if it starts with none."""
    if match := DATE.match(str(value).strip()):
        with suppress(ValueError):  # a serial number can look like a date
            return str(date(*(int(part) for part in match.groups() if part)))
    return None


def _normalize_days(days: str | Iterable[object]) -> tuple[str, ...]:
    """Return the distinct dates in ISO 8601, in order."""
    texts = [str(day).removesuffix(" 00:00:00") for day in _to_tuple(days)]  # type: ignore[arg-type]
    try:
        return tuple(sorted({str(date.fromisoformat(text)) for text in texts}))
    except ValueError:
        raise ConfigError(f'lost_days must be dates such as "2024-01-31"; got {texts}.') from None
