"""A column of a table as numbers for a network, by its kind and by what the training rows have taught."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, cast, get_args

import numpy as np

from sparkdl._typing import Array
from sparkdl.data.stats.quantiles import knots_of, ranks_at
from sparkdl.data.tabular.column_types import Categories, Category, Number, Time, kind_from_json, kind_to_json
from sparkdl.data.tabular.column_types import Sequence as Steps
from sparkdl.data.tabular.columns import ColumnSource, TableColumn
from sparkdl.data.tabular.records import NO_TIME
from sparkdl.data.tabular.vocabulary import FIRST, MISSING, Vocabulary
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input

__all__ = [
    "CategoryFeature",
    "Feature",
    "NumberFeature",
    "StepsFeature",
    "TimeFeature",
    "feature_from_json",
    "feature_to_json",
]

MAX_DEVIATIONS = 10.0  # from the mean, that a value among bins counts
MINUTE = 60_000_000  # microseconds
ROUNDS = {"minute": 60.0, "hour": 24.0, "weekday": 7.0, "monthday": 31.0, "yearday": 365.25, "month": 12.0}


@dataclass(frozen=True, eq=False)
class Feature(ABC):
    """One column of a table, and what was learnt of it."""

    column: TableColumn

    @property
    @abstractmethod
    def part(self) -> Input:
        """What it is to the network."""

    @abstractmethod
    def encode(self, stored: Array) -> Array:
        """Stored values (N, ...) -> (N, width) float64."""

    @abstractmethod
    def describe(self) -> str:
        """What it was taken as, in a few words."""

    def learnt(self) -> dict[str, Any]:
        """Plain values."""
        return {}


@dataclass(frozen=True, eq=False)
class NumberFeature(Feature):
    """fill: what stands for a null; low, high: the training rows' range; knots: edges of bins.

    ranks: of a number at each knot among the training rows, brought to their mean 0 and deviation 1.
    """

    mean: float
    std: float
    fill: float
    low: float
    high: float
    knots: Array
    ranks: Array

    @classmethod
    def fit(cls, column: TableColumn, mean: float, std: float, x: Array) -> NumberFeature:
        kind, x = cast(Number, column.kind), x[~np.isnan(x)]
        fill = {"median": float(np.median(x)) if len(x) else 0.0, "mean": mean, "zero": 0.0}[kind.missing]
        bins = kind.bins if kind.scale in ("bins", "quantile") else 1
        ends = (float(x.min()), float(x.max())) if len(x) else (0.0, 0.0)
        knots = knots_of(x, bins)
        ranks = ranks_at(knots, x) if kind.scale == "quantile" else np.empty(0)
        return cls(column, mean, std if std > 0 else 1.0, fill, *ends, knots, ranks)

    @property
    def part(self) -> Input:
        kind = cast(Number, self.column.kind)
        if kind.scale == "bins":
            return Input(self.column.name, (2,), bins=kind.bins)
        return Input(self.column.name, (1,))

    def encode(self, stored: Array) -> Array:
        x = stored.astype(np.float64)
        null, scale = np.isnan(x), cast(Number, self.column.kind).scale
        if scale == "bins":
            z = ((x - self.mean) / self.std).clip(*self.range)
            return np.stack([np.where(null, -1.0, self._position(x)), np.where(null, 0.0, z)], axis=1)
        x = np.where(null, self.fill, x)
        if scale == "standard":
            x = (x - self.mean) / self.std
        elif scale == "quantile":
            x = np.interp(x, self.knots, self.ranks)
        return x[:, None]

    def describe(self) -> str:
        return f"number, mean {self.mean:.4g}, deviation {self.std:.4g}"

    def learnt(self) -> dict[str, Any]:
        plain = {name: getattr(self, name) for name in ("mean", "std", "fill", "low", "high")}
        return plain | {"knots": self.knots.tolist(), "ranks": self.ranks.tolist()}

    @property
    def range(self) -> tuple[float, float]:
        """The smallest and the largest standardised value that there is among bins."""
        return self._deviations(self.low), self._deviations(self.high)

    def _deviations(self, x: float) -> float:
        return min(max((x - self.mean) / self.std, -MAX_DEVIATIONS), MAX_DEVIATIONS)

    def _position(self, x: Array) -> Array:
        """Bin + fraction, from 0 to the number of bins."""
        knots = self.knots
        with np.errstate(invalid="ignore"):
            at = (np.searchsorted(knots, x, side="right") - 1).clip(0, len(knots) - 2)
            return np.asarray(at + ((x - knots[at]) / (knots[at + 1] - knots[at])).clip(0.0, 1.0))


@dataclass(frozen=True, eq=False)
class CategoryFeature(Feature):
    """One index, or a list of them."""

    vocabulary: Vocabulary | None  # None: hashed

    @property
    def part(self) -> Input:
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
        what = "list of categories" if isinstance(self.column.kind, Categories) else "category"
        if self.vocabulary is None:
            return f"{what}, hashed to {cast(Category, self.column.kind).hash:,} indices"
        return f"{what}, {len(self.vocabulary.values):,} values"

    def learnt(self) -> dict[str, Any]:
        return {"vocabulary": None if self.vocabulary is None else self.vocabulary.to_json()}


@dataclass(frozen=True, eq=False)
class StepsFeature(Feature):
    """A sequence: [standardised value, 1] for each step, [0, 0] where there is none."""

    mean: float
    std: float

    @property
    def part(self) -> Input:
        return Input(self.column.name, (cast(Steps, self.column.kind).length, 2))

    def encode(self, stored: Array) -> Array:
        there = ~np.isnan(stored)
        z = np.where(there, (stored - self.mean) / self.std, 0.0)
        return np.stack([z, there], axis=2).reshape(len(stored), -1)

    def describe(self) -> str:
        return f"sequence of up to {cast(Steps, self.column.kind).length} numbers, mean {self.mean:.4g}"

    def learnt(self) -> dict[str, Any]:
        return {"mean": self.mean, "std": self.std}


@dataclass(frozen=True, eq=False)
class TimeFeature(Feature):
    """(sin, cos) for each part of a time; zeros where there is none."""

    @property
    def part(self) -> Input:
        return Input(self.column.name, (2 * len(cast(Time, self.column.kind).parts),))

    def encode(self, stored: Array) -> Array:
        null = stored == NO_TIME
        when = np.where(null, 0, stored).astype("datetime64[us]")
        turns = [_place(when, part) / ROUNDS[part] for part in cast(Time, self.column.kind).parts]
        angles = 2 * np.pi * np.stack(turns, axis=1)
        x = np.stack([np.sin(angles), np.cos(angles)], axis=2).reshape(len(stored), -1)
        return np.where(null[:, None], 0.0, x)

    def describe(self) -> str:
        return f"time, by {', '.join(cast(Time, self.column.kind).parts)}"


def _place(when: Array, part: str) -> Array:
    """Where times stand in a round of `part`, from its beginning, in the units of ROUNDS."""
    day = when.astype("datetime64[D]")
    minutes = (when - day).astype(np.int64) / MINUTE
    if part == "minute":
        return np.asarray(minutes % 60)
    if part == "hour":
        return np.asarray(minutes / 60)
    days = day.astype(np.int64)
    if part == "weekday":  # 1 January 1970 was a Thursday
        return np.asarray((days + 3) % 7 + minutes / 1440)
    month = day.astype("datetime64[M]")
    if part == "month":
        return np.asarray(month.astype(np.int64) % 12 + (day - month.astype("datetime64[D]")).astype(np.int64) / 31)
    start = month.astype("datetime64[D]") if part == "monthday" else day.astype("datetime64[Y]").astype("datetime64[D]")
    return np.asarray((day - start).astype(np.int64) + minutes / 1440)


def feature_to_json(feature: Feature) -> dict[str, Any]:
    """Plain values."""
    column = feature.column
    described = {"name": column.name, "source": column.source}
    return described | {"kind": kind_to_json(column.kind), "learnt": feature.learnt()}


def feature_from_json(data: Mapping[str, Any]) -> Feature:
    """What `feature_to_json` gave."""
    kind, learnt = kind_from_json(data["kind"]), data["learnt"]
    if not isinstance(data["name"], str) or data["source"] not in get_args(ColumnSource):
        raise InvalidValueError(f"no column is called {data['name']!r} and read as {data['source']!r}")
    column = TableColumn(data["name"], kind, data["source"])
    if isinstance(kind, Number):
        knots = np.array(learnt["knots"], np.float64)
        if kind.scale == "quantile":  # models were written without ranks, which rose evenly from knot to knot
            even = (np.linspace(0, 1, len(knots)) - 0.5) * np.sqrt(12.0)
            ranks = np.array(learnt.get("ranks", even), np.float64)
        else:
            ranks = np.empty(0)
        if not (np.diff(knots) >= 0).all():  # nor with a NaN among them
            raise InvalidValueError(f"the knots of {column.name!r} do not rise")
        if kind.scale == "quantile" and not (len(ranks) == len(knots) and np.isfinite(ranks).all()):
            raise InvalidValueError(f"the ranks of {column.name!r} do not fit its knots")
        return NumberFeature(column, **{**learnt, "knots": knots, "ranks": ranks})
    if isinstance(kind, Category):
        words = learnt["vocabulary"]
        return CategoryFeature(column, None if words is None else Vocabulary.from_json(words))
    return StepsFeature(column, **learnt) if isinstance(kind, Steps) else TimeFeature(column)
