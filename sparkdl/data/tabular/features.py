"""Fitted encoders for single tabular columns."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast, get_args

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.stats.quantiles import compute_bin_edge_ranks, compute_bin_edges
from sparkdl.data.tabular.column_types import Categories, Category, Number, Time, kind_from_json, kind_to_json
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.data.tabular.columns import ColumnSource, TableColumn
from sparkdl.data.tabular.records import NO_TIME
from sparkdl.data.tabular.vocabulary import FIRST, MISSING, Vocabulary
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input

__all__ = [
    "CategoryFeatureEncoder",
    "Feature",
    "NumberFeatureEncoder",
    "SequenceFeatureEncoder",
    "TimeFeatureEncoder",
    "feature_from_json",
    "feature_to_json",
]

MAX_DEVIATIONS = 10.0  # binned values are clipped to this many standard deviations
COARSE_BINS = 32  # for time trends, and for adaptive columns whose values rarely repeat
MIN_ROWS_PER_VALUE = 100  # average from which an adaptive column gets a bin per value
TREND_BOUND = 3**0.5  # ranks within this bound have variance 1
DEFAULT_PARTS = (("hour", "weekday", "yearday"), ("weekday", "yearday"))  # of timestamps and of dates
MINUTE = 60_000_000  # microseconds
ROUNDS = {"minute": 60.0, "hour": 24.0, "weekday": 7.0, "monthday": 31.0, "yearday": 365.25, "month": 12.0}


@dataclass(frozen=True, eq=False)
class Feature(ABC):
    """The fitted encoder of one tabular column."""

    column: TableColumn

    @property
    @abstractmethod
    def input_spec(self) -> Input:
        """The name, shape and embedding settings of the network input that this column produces."""

    @abstractmethod
    def encode(self, stored: Array) -> Array:
        """Convert a batch of the column's raw values to network inputs, a matrix (rows, encoded width)."""

    @abstractmethod
    def describe(self) -> str:
        """Return a one-line summary of how the column is encoded, for the training log."""

    def export_fitted_state(self) -> dict[str, Any]:
        """Return the fitted state as a JSON-serializable dict."""
        return {}


@dataclass(frozen=True, eq=False)
class NumberFeatureEncoder(Feature):
    """Imputes and scales a numeric column.

    Attributes:
        mean: Training mean.
        std: Training standard deviation, or 1 for a constant column.
        fill: Replacement for missing values.
        low: Smallest sampled training value.
        high: Largest sampled training value.
        knots: Bin edges.
        ranks: Standardized rank of each bin edge, for quantile scaling.
    """

    mean: float
    std: float
    fill: float
    low: float
    high: float
    knots: Array
    ranks: Array

    @classmethod
    def fit(cls, column: TableColumn, mean: float, std: float, x: Array) -> NumberFeatureEncoder:
        kind, x = cast(Number, column.kind), x[~np.isnan(x)]
        fill = {"median": float(np.median(x)) if len(x) else 0.0, "mean": mean, "zero": 0.0}[kind.missing]
        bins = kind.bins if kind.scale in ("bins", "quantile") else 1
        if kind.adaptive and len(np.unique(x)) > min(bins + 1, len(x) / MIN_ROWS_PER_VALUE):
            bins = min(bins, COARSE_BINS)
        ends = (float(x.min()), float(x.max())) if len(x) else (0.0, 0.0)
        knots = compute_bin_edges(x, bins)
        ranks = compute_bin_edge_ranks(knots, x) if kind.scale == "quantile" else np.empty(0)
        return cls(column, mean, std if std > 0 else 1.0, fill, *ends, knots, ranks)

    @property
    def input_spec(self) -> Input:
        kind = cast(Number, self.column.kind)
        if kind.scale == "bins":
            return Input(self.column.name, (2,), bins=len(self.knots) - 1 if kind.adaptive else kind.bins)
        return Input(self.column.name, (1,))

    def encode(self, stored: Array) -> Array:
        x = stored.astype(np.float64)
        null, scale = np.isnan(x), cast(Number, self.column.kind).scale
        if scale == "bins":
            z = ((x - self.mean) / self.std).clip(*self.clip_bounds)
            return np.stack(
                [np.where(null, -1.0, self._compute_fractional_bin_index(x)), np.where(null, 0.0, z)], axis=1
            )
        x = np.where(null, self.fill, x)
        if scale == "standard":
            x = (x - self.mean) / self.std
        elif scale == "quantile":
            x = np.interp(x, self.knots, self.ranks)
        return x[:, None]

    def describe(self) -> str:
        return f"number, mean {self.mean:.4g}, standard deviation {self.std:.4g}"

    def export_fitted_state(self) -> dict[str, Any]:
        plain = {name: getattr(self, name) for name in ("mean", "std", "fill", "low", "high")}
        return plain | {"knots": self.knots.tolist(), "ranks": self.ranks.tolist()}

    @property
    def clip_bounds(self) -> tuple[float, float]:
        """The (lower, upper) z-scores at which the column is clipped when it is encoded with `scale="bins"`."""
        return self._standardize_and_clip(self.low), self._standardize_and_clip(self.high)

    def _standardize_and_clip(self, x: float) -> float:
        return min(max((x - self.mean) / self.std, -MAX_DEVIATIONS), MAX_DEVIATIONS)

    def _compute_fractional_bin_index(self, x: Array) -> Array:
        """Return each value's bin index plus its fractional position within the bin."""
        knots = self.knots
        with np.errstate(invalid="ignore"):
            at = (np.searchsorted(knots, x, side="right") - 1).clip(0, len(knots) - 2)
            return np.asarray(at + ((x - knots[at]) / (knots[at + 1] - knots[at])).clip(0.0, 1.0))


@dataclass(frozen=True, eq=False)
class CategoryFeatureEncoder(Feature):
    """Maps a category, or a list of categories, to embedding indices."""

    vocabulary: Vocabulary | None  # None: hashed

    @property
    def input_spec(self) -> Input:
        kind = cast(Category, self.column.kind)
        size = FIRST + kind.hash if self.vocabulary is None else self.vocabulary.size
        return Input(self.column.name, (getattr(kind, "length", 1),), size, dim=kind.dim)

    def encode(self, stored: Array) -> Array:
        if self.vocabulary is not None:
            index = self.vocabulary.encode(stored)
        else:
            buckets = np.uint64(cast(Category, self.column.kind).hash)
            index = np.where(stored == 0, MISSING, FIRST + (stored % buckets).astype(np.int64))
        return index.reshape(len(stored), -1).astype(np.float64)

    def describe(self) -> str:
        noun = "list of categories" if isinstance(self.column.kind, Categories) else "category"
        if self.vocabulary is None:
            return f"{noun}, hashed to {cast(Category, self.column.kind).hash:,} indices"
        return f"{noun}, {len(self.vocabulary.values):,} values"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"vocabulary": None if self.vocabulary is None else self.vocabulary.to_json()}


@dataclass(frozen=True, eq=False)
class SequenceFeatureEncoder(Feature):
    """Encodes a numeric time series as (standardized value, presence flag) pairs. Missing time steps are (0, 0)."""

    mean: float
    std: float

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (cast(Steps, self.column.kind).length, 2))

    def encode(self, stored: Array) -> Array:
        present = ~np.isnan(stored)
        z = np.where(present, (stored - self.mean) / self.std, 0.0)
        return np.stack([z, present], axis=2).reshape(len(stored), -1)

    def describe(self) -> str:
        return f"sequence of up to {cast(Steps, self.column.kind).length} numbers, mean {self.mean:.4g}"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"mean": self.mean, "std": self.std}


@dataclass(frozen=True, eq=False)
class TimeFeatureEncoder(Feature):
    """Encodes a timestamp's hour, weekday and other calendar cycles as (sin, cos) pairs, or zeros if it is missing.

    Attributes:
        knots: Quantiles of the training times, in microseconds. If there are any, the time's rank is appended.
    """

    knots: tuple[float, ...] = field(default=(), kw_only=True)

    @classmethod
    def fit(cls, column: TableColumn, times: Array, legacy_defaults: bool = False) -> TimeFeatureEncoder:
        """Fit a time column's encoder to a sample (N,) of training timestamps.

        The sample's quantiles define an optional trend feature: a time's rank within the training period. If
        `legacy_defaults` is true, the trend feature is off by default, as in earlier releases.
        """
        kind = cast(Time, column.kind)
        trend = kind.parts in DEFAULT_PARTS and not legacy_defaults if kind.trend is None else kind.trend
        varies = len(times) > 0 and times.min() < times.max()
        return cls(column, knots=tuple(compute_bin_edges(times, COARSE_BINS).tolist()) if trend and varies else ())

    @property
    def trend_values_at_quantiles(self) -> Array:
        """The values of the time trend feature at the quantiles of the training timestamps.

        The trend feature tells the network how early or late a timestamp is in the training period. It is interpolated
        between these evenly spaced values.
        """
        return np.linspace(-TREND_BOUND, TREND_BOUND, len(self.knots))

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (2 * len(cast(Time, self.column.kind).parts) + bool(self.knots),))

    def encode(self, stored: Array) -> Array:
        null = stored == NO_TIME
        times = np.where(null, 0, stored).astype("datetime64[us]")
        turns = [
            _compute_calendar_cycle_position(times, part) / ROUNDS[part] for part in cast(Time, self.column.kind).parts
        ]
        angles = 2 * np.pi * np.stack(turns, axis=1)
        x = np.stack([np.sin(angles), np.cos(angles)], axis=2).reshape(len(stored), -1)
        if self.knots:
            x = np.column_stack([x, np.interp(stored, self.knots, self.trend_values_at_quantiles)])
        return np.where(null[:, None], 0.0, x)

    def describe(self) -> str:
        return f"time, by {', '.join(cast(Time, self.column.kind).parts)}{' and trend' if self.knots else ''}"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"knots": list(self.knots)} if self.knots else {}


def _compute_calendar_cycle_position(times: Array, cycle_name: str) -> Array:
    """Return each timestamp's position within a calendar cycle, such as hours since midnight for "hour"."""
    day = times.astype("datetime64[D]")
    minutes = (times - day).astype(np.int64) / MINUTE
    if cycle_name == "minute":
        return np.asarray(minutes % 60)
    if cycle_name == "hour":
        return np.asarray(minutes / 60)
    days = day.astype(np.int64)
    if cycle_name == "weekday":  # 1 January 1970 was a Thursday
        return np.asarray((days + 3) % 7 + minutes / 1440)
    month = day.astype("datetime64[M]")
    if cycle_name == "month":
        return np.asarray(month.astype(np.int64) % 12 + (day - month.astype("datetime64[D]")).astype(np.int64) / 31)
    start = (
        month.astype("datetime64[D]")
        if cycle_name == "monthday"
        else day.astype("datetime64[Y]").astype("datetime64[D]")
    )
    return np.asarray((day - start).astype(np.int64) + minutes / 1440)


def feature_to_json(feature: Feature) -> dict[str, Any]:
    """Return a column's fitted encoder as a JSON-serializable dict."""
    column = feature.column
    identity = {"name": column.name, "source": column.source}
    return identity | {"kind": kind_to_json(column.kind), "learnt": feature.export_fitted_state()}


def feature_from_json(data: Mapping[str, Any]) -> Feature:
    """Rebuild the fitted encoder of a numeric, categorical or other plain column from `feature_to_json`'s output."""
    kind, state = kind_from_json(data["kind"]), data["learnt"]
    if not isinstance(data["name"], str) or data["source"] not in get_args(ColumnSource):
        raise InvalidValueError(
            f"the saved preprocessing is corrupt: a column has an invalid name or type (name {data['name']!r}, type "
            f"{data['source']!r})"
        )
    column = TableColumn(data["name"], kind, data["source"])
    if isinstance(kind, Number):
        knots = np.array(state["knots"], np.float64)
        if kind.scale == "quantile":  # older models store no ranks; theirs were evenly spaced
            even = (np.linspace(0, 1, len(knots)) - 0.5) * np.sqrt(12.0)
            ranks = np.array(state.get("ranks", even), np.float64)
        else:
            ranks = np.empty(0)
        if not (np.diff(knots) >= 0).all():  # also catches NaN
            raise InvalidValueError(
                f"the saved preprocessing is corrupt: the bin edges (knots) of column {column.name!r} must be "
                "ascending. Restore the model from a copy, or train it again"
            )
        if kind.scale == "quantile" and not (len(ranks) == len(knots) and np.isfinite(ranks).all()):
            raise InvalidValueError(
                f"the saved quantile transform is corrupt: column {column.name!r} must store one finite rank per bin "
                "edge. Restore the model from a copy, or train it again"
            )
        return NumberFeatureEncoder(column, **{**state, "knots": knots, "ranks": ranks})
    if isinstance(kind, Category):
        vocabulary = state["vocabulary"]
        return CategoryFeatureEncoder(column, None if vocabulary is None else Vocabulary.from_json(vocabulary))
    if isinstance(kind, Steps):
        return SequenceFeatureEncoder(column, **state)
    return TimeFeatureEncoder(column, knots=tuple(map(float, state.get("knots", ()))))
