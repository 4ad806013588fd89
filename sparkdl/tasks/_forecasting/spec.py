"""The description of a table of time series."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass, field

from sparkdl.errors import ConfigError
from sparkdl.fields import COUNT, check_fields
from sparkdl.limits import MAX_INTEGER, check_limit
from sparkdl.tasks._forecasting.frequency import parse_frequency
from sparkdl.tasks.history import HistorySpec


@dataclass(frozen=True)
class TimeSeries(HistorySpec):
    """Names the columns of a table with one row per series and time, for the "forecaster" network.

    Args:
        series: Column that identifies the series.
        time: Column of timestamps, dates, ISO 8601 strings or integers. Steps without a row are gaps, not zeros.
        target: Numeric column to forecast. A null is a gap.
        horizon: Number of steps to forecast.
        static: Columns that describe a series, such as its store type.
        future: Columns whose values are known in advance, such as promotions.
        frequency: Length of a step: a multiple of "s", "min", "h", "D", "B" (business days), "W", "M", "Q" or "Y",
            such as "15min", or a number such as "1" for integer times. By default it is inferred.
        season: Steps per season, or 1 for none. By default it follows from the frequency, or for integer times from
            the values.
        window: Number of past steps that the network reads. Defaults to at least four horizons and two seasons.

    Raises:
        ConfigError: If a column is named twice, the frequency is unknown, or a number is too large.
        ValueError: If a number is below 1.

    Example:
        >>> TimeSeries("store", "day", "sales", horizon=28, future=["promotion"]).columns
        ('store', 'day', 'sales', 'promotion')
    """

    series: str
    time: str
    target: str
    horizon: int = field(metadata=COUNT)
    _: KW_ONLY
    static: tuple[str, ...] = ()
    future: tuple[str, ...] = ()
    frequency: str | None = None
    season: int | None = field(default=None, metadata=COUNT)
    window: int | None = field(default=None, metadata=COUNT)

    def __post_init__(self) -> None:
        for name in ("static", "future"):
            value = getattr(self, name)
            object.__setattr__(self, name, (value,) if isinstance(value, str) else tuple(value))
        check_fields(self)
        for name in ("horizon", "season", "window"):
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, int(value))  # NumPy integers cannot be saved
                check_limit(name, value, MAX_INTEGER)
        if not all(isinstance(name, str) for name in self.columns) or len({*self.columns}) < len(self.columns):
            raise ConfigError(f"The columns of a TimeSeries must be distinct names; got {list(self.columns)}.")
        if self.frequency is not None:
            object.__setattr__(self, "frequency", str(self.frequency))
            parse_frequency(str(self.frequency))

    @property
    def group(self) -> str:
        """The column that identifies the series."""
        return self.series

    @property
    def order(self) -> str:
        """The time column."""
        return self.time

    @property
    def columns(self) -> tuple[str, ...]:
        """All columns that are read."""
        return (self.series, self.time, self.target, *self.static, *self.future)

    @property
    def goal(self) -> object:
        """The prediction target. The promotion gate compares only models for which this is equal."""
        return self.series, self.target, self.horizon
