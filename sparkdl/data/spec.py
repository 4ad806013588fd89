"""What the columns of a table mean: the `[data]` section."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Literal

import numpy as np

from sparkdl.codec import Schema
from sparkdl.data.tabular.column_types import Kind, Number, kind_of_column
from sparkdl.errors import ConfigError
from sparkdl.fields import DefaultFloat
from sparkdl.limits import MAX_SAMPLE_VALUES, check_limit

__all__ = ["DataSpec"]

TARGETS = {"classification": "classes", "regression": "values"}


class _DerivedTask(str):
    """A `task` that was derived from `target`. The type lets `dataclasses.replace` change either of the two."""


@dataclass(frozen=True)
class DataSpec:
    """Which columns are features, label and weight, and how rows become arrays.

    features: one column of arrays, nested arrays, vectors, raw bytes or images, or several columns of a table:
      numbers, strings, dates and times, and lists that `columns` describes.
    columns: what features are to the network (see `data.kinds`), where that is not what their types suggest.
    numbers: how the columns of numbers that `columns` does not name are prepared. With neither of the two, and numbers
      alone, samples are plain arrays.
    entries: columns of vectors or arrays whose entries are columns of a table, and the names of these, which `features`
      and `columns` then use.
    missing: text that stands for no value, blanks around it aside, in columns of a table.
    label, weight: columns; weight may be absent.
    key: columns that identify a row or a group. Rows of one key share a split and a shard; without a key the whole
      content of a row stands in.
    text: columns that stay text although they look like numbers, such as `04` in a CSV file or in a folder's name,
      `part=04`. (Spark reads folders so with spark.sql.sources.partitionColumnTypeInference.enabled
      = false.)
    target: "classes" maps labels to 0..K-1; "values" keeps numbers (scalars, arrays or vectors).
    shape: of one sample, channels last; None takes the flat length of the first row.
    image: "encoded" decodes PNG, JPEG and the like to bytes (H, W, channels); needs the extra `image`. "spark" takes
      the structs of Spark's own reader of images, whose bytes are in the order BGR; here they become RGB.
    resize: brings images to the height and width of `shape`: "stretch" scales both axes, "crop" scales until the
      image covers the shape and cuts off what is too much; "none" refuses images of another size.
    handle_invalid: "error" refuses nulls, NaN, infinities, ragged lists and broken images; "skip" drops their rows;
      "keep" turns null features into NaN and lets NaN and infinities pass.
    dtype: of training. Integers are stored exactly and converted when a batch is read.
    unlabelled: the label of rows that have none, and are left out.
    valid_fraction: share of rows (of keys) held out by their hash; valid_column: boolean column that says which.
    scale: factor on all features; standardize: then subtract the training mean and divide by the deviation.
    mean, std: known ones, of each channel, in place of the training rows' (after scale); both or none.
    standardize_target: whether a network learns values with mean 0 and deviation 1, as found in the training rows.
      Predictions and all figures are in the units of the data either way. It needs a loss of errors, such as the mean
      squared one, a network whose last layer bounds nothing, and targets of at most 100 entries.
    target_mean, target_std: known ones, of each entry, in place of the training rows'; both or none.
    """

    features: tuple[str, ...]
    label: str | None = None
    columns: Mapping[str, Kind] = field(default_factory=dict, hash=False, kw_only=True)
    numbers: Number | None = field(default=None, kw_only=True)
    entries: Mapping[str, tuple[str, ...]] = field(default_factory=dict, hash=False, kw_only=True)
    missing: tuple[str, ...] = field(default=("", "?", "NA", "N/A", "NaN", "null"), kw_only=True)
    weight: str | None = None
    key: tuple[str, ...] = ()
    text: tuple[str, ...] = ()
    target: Literal["classes", "values"] = "classes"
    shape: tuple[int, ...] | None = None
    image: Literal["none", "encoded", "spark"] = "none"
    resize: Literal["none", "stretch", "crop"] = "none"
    channels: int | None = None
    handle_invalid: Literal["error", "skip", "keep"] = "error"
    dtype: Literal["float32", "float64"] = "float32"
    valid_fraction: float = DefaultFloat(0.0)
    valid_column: str | None = None
    scale: float = 1.0
    standardize: bool = False
    mean: tuple[float, ...] | None = None
    std: tuple[float, ...] | None = None
    standardize_target: bool = field(default=True, kw_only=True)
    target_mean: tuple[float, ...] | None = field(default=None, kw_only=True)
    target_std: tuple[float, ...] | None = field(default=None, kw_only=True)
    unlabelled: int | None = field(default=None, kw_only=True)
    task: Literal["classification", "regression"] | None = field(default=None, kw_only=True, compare=False, repr=False)

    def __post_init__(self) -> None:
        self._coerce_arguments()
        for name, value, allowed in (
            ("task", self.task, (None, *TARGETS)),
            ("target", self.target, ("classes", "values")),
            ("image", self.image, ("none", "encoded", "spark")),
            ("resize", self.resize, ("none", "stretch", "crop")),
            ("channels", self.channels, (None, 1, 3, 4)),
            ("handle_invalid", self.handle_invalid, ("error", "skip", "keep")),
            ("dtype", self.dtype, ("float32", "float64")),
        ):
            if value not in allowed:
                raise ConfigError(f"data.{name} is one of {', '.join(map(repr, allowed))}; got {value!r}.")
        for name, columns in (("features", self.features), ("key", self.key), ("text", self.text)):
            if not _strings(columns) or len(set(columns)) != len(columns):
                raise ConfigError(f"data.{name} must be a list of distinct column names, all strings; got {columns!r}.")
        if not _strings(self.missing):
            raise ConfigError(f"data.missing is a tuple of strings; got {self.missing!r}.")
        if self.task is not None and type(self.task) is not _DerivedTask:
            object.__setattr__(self, "target", TARGETS[self.task])
        object.__setattr__(self, "task", _DerivedTask("regression" if self.target == "values" else "classification"))
        self._check_numbers()
        self._check_combinations()

    def _coerce_arguments(self) -> None:
        """Convert lists, arrays, pandas indexes and single values to tuples, and dicts to column kinds."""
        for name in ("features", "key", "text", "missing", "shape", "mean", "std", "target_mean", "target_std"):
            if (value := getattr(self, name)) is not None:
                object.__setattr__(self, name, _to_tuple(value))
        columns: object = self.columns or {}
        if not isinstance(columns, Mapping):
            raise ConfigError(
                f'data.columns must map column names to kinds, as in {{"id": "category"}}; got {columns!r}.'
            )
        object.__setattr__(self, "columns", {name: kind_of_column(name, kind) for name, kind in columns.items()})
        object.__setattr__(self, "numbers", _to_number(self.numbers))
        for name in ("label", "weight", "valid_column"):
            if not isinstance(value := getattr(self, name), str | None):
                raise ConfigError(f"data.{name} must be the name of one column; got a {type(value).__name__}.")

    def _check_numbers(self) -> None:
        if not self.features:
            raise ConfigError("data.features names at least one column; got none.")
        if self.shape is not None and not (self.shape and all(isinstance(n, int) and n > 0 for n in self.shape)):
            raise ConfigError(f"data.shape is a list of positive sizes; got {self.shape}.")
        check_limit("The product of data.shape", math.prod(self.shape or ()), MAX_SAMPLE_VALUES)
        if not 0.0 <= self.valid_fraction < 1.0:
            raise ConfigError(f"data.valid_fraction lies in [0, 1); got {self.valid_fraction}.")
        if not math.isfinite(self.scale) or self.scale == 0.0:
            raise ConfigError(f"data.scale is a finite factor other than 0; got {self.scale}. Write 1.0 for none.")

        _check_moments("", "channel", self.mean, self.std)
        _check_moments("target_", "target", self.target_mean, self.target_std)

    def _check_combinations(self) -> None:
        if self.standardize and self.mean is not None:
            raise ConfigError("data.standardize and data.mean exclude each other. Keep one.")
        if self.valid_fraction and self.valid_column:
            raise ConfigError("data.valid_fraction and data.valid_column exclude each other. Keep one.")
        if self.label in self.features:
            raise ConfigError(f"column {self.label!r} is both a feature and the label. Remove it from data.features.")
        for name in self.text:
            if name not in (self.label, *self.key, *self.features):
                raise ConfigError(f"data.text names {name!r}, which is no column that is read. Correct it.")
        for name in self.columns:
            if name not in self.features:
                raise ConfigError(
                    f"data.columns describes {name!r}, which is not in data.features. Correct one of them."
                )
        if self.image == "none":
            for name, given in (("channels", self.channels is not None), ("resize", self.resize != "none")):
                if given:
                    raise ConfigError(f'data.{name} applies to encoded images only. Set data.image = "encoded".')
        elif self.resize != "none" and self.shape is None:
            raise ConfigError(f'data.resize = "{self.resize}" needs the size. Give data.shape.')
        elif self.shape is not None and (len(self.shape) != 3 or self.shape[2] != (self.channels or self.shape[2])):
            raise ConfigError(
                f"data.shape of images is (height, width, channels); got {self.shape} with channels {self.channels}."
            )

    @property
    def read_columns(self) -> tuple[str, ...]:
        """Every column that is read, once."""
        single = (self.label, self.weight, self.valid_column)
        sources = {entry: name for name, entries in self.entries.items() for entry in entries}
        features = (sources.get(name, name) for name in self.features)
        return tuple(dict.fromkeys((*features, *(c for c in single if c is not None), *self.key)))

    def check_spool(self, parts: int, second: bool) -> None:
        """Refuse what cannot be spooled; second: validation rows come from a table of their own."""
        if self.label is None:
            raise ConfigError("data.label is required to train or evaluate. Name the column of the targets.")
        if parts < 1:
            raise ConfigError(f"there is at least one shard; got {parts}.")
        if second and (self.valid_fraction or self.valid_column):
            raise ConfigError("validation data of their own exclude data.valid_fraction and data.valid_column.")

    def for_scoring(self) -> DataSpec:
        """The same features without label, weight, key and split: what a prediction reads."""
        return replace(self, label=None, weight=None, key=(), text=(), valid_fraction=0.0, valid_column=None)


def _to_tuple(value: Any) -> tuple[Any, ...]:
    """Convert an iterable or a single value to a tuple of Python objects. Sets are sorted, for a reproducible order."""
    if isinstance(value, str) or not isinstance(value, Iterable):
        value = [value]
    items = sorted(value, key=str) if isinstance(value, set | frozenset) else value
    return tuple(item.item() if isinstance(item, np.generic) else item for item in items)


def _to_number(value: object) -> Number | None:
    """Convert the `numbers` argument: a Number, a dict of its arguments, or the name of a scaling method."""
    if value is None or isinstance(value, Number):
        return value
    number: Number = Schema().from_python(Number, {"scale": value} if isinstance(value, str) else value, "numbers")
    return number


def _check_moments(of: str, each: str, mean: tuple[float, ...] | None, std: tuple[float, ...] | None) -> None:
    """Raise ConfigError unless there are as many finite means as deviations above 0."""
    means, stds = mean or (), std or ()
    if (mean is None) != (std is None) or len(means) != len(stds):
        raise ConfigError(f"data.{of}mean and data.{of}std go together, one of each a {each}; got {means} and {stds}.")
    if not all(map(math.isfinite, means + stds)) or min(stds, default=1.0) <= 0:
        raise ConfigError(f"data.{of}mean is finite, and data.{of}std above 0; got {means} and {stds}.")


def _strings(values: object) -> bool:
    """Whether they are a tuple of strings."""
    return isinstance(values, tuple) and all(isinstance(value, str) for value in values)
