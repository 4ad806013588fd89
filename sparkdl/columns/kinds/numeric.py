"""The column kinds of numbers and of numeric time series."""

from __future__ import annotations

import logging
import math
from bisect import bisect_right
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Literal, Self, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl._base.fields import COUNT, NATURAL
from sparkdl._base.inputs import Input
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.columns.kinds import base
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER, ColumnStats, Feature, Kind, Markers, TableColumn
from sparkdl.columns.kinds.tensors import unnest
from sparkdl.compiled import dispatch_to
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.data.stats.quantiles import compute_bin_edge_ranks, compute_bin_edges, hide_rare_numbers, weigh_values
from sparkdl.errors import DataError, InvalidValueError
from sparkdl.read.io import quantities
from sparkdl.read.io.arrow import is_text
from sparkdl.read.io.normalize import measure_lists, trim_and_mask_missing
from sparkdl.read.io.values import DECIMAL_COMMA, DECIMAL_POINT

log = logging.getLogger(__name__)

ANY_WORD = "<any>"
MAX_DEVIATIONS = 10.0  # binned values are clipped to this many standard deviations
MIN_ROWS_PER_VALUE = 100  # average from which an adaptive column gets a bin per value
# Largest acceptable float32 rounding step, relative to a column's standard deviation and to its typical bin width.
MAX_STD_ROUNDING, MAX_BIN_ROUNDING = 1e-4, 1e-3
ASINH_WIDTH = 3.0  # in upper quartiles of the distances from the median
CONSTANT_WIDTH = 1e-3  # relative to the value of a constant column
MIN_OUTSIDE_SHARE = 0.01  # of the rows, from which fine-tuning extends a range, as it does for MIN_ROWS_PER_VALUE rows
MAX_EXTENDED_BINS = 512  # beyond which adjacent bins merge, unless the column's own limit is over half of that


@dataclass(frozen=True)
class Number(Kind):
    """A numeric feature.

    Args:
        missing: Imputation for missing values: the training "median" or "mean", or "zero".
        scale: "standard" standardizes the value. "quantile" standardizes its rank among the training rows, which is
            robust to outliers. "none" keeps it. "bins" gives [position, standardized value], where position is the
            quantile bin plus a fraction, or -1 if missing; tabular networks learn an embedding per bin. "asinh"
            gives [standardized value, 1], or [0, 0] if missing, after a transform that is linear near the median and
            logarithmic in the tails.
        bins: Number of quantile bins. Fine-tuning adds bins for values beyond their range.
        decimal: Decimal mark of numbers given as strings. With ",", dots separate thousands, as in 1.234,5.
        adaptive: Treat `bins` as an upper bound. A column gets a bin per value if its values repeat often, and at most
            32 bins otherwise.
        format: How strings write the numbers: "decimal-point" as in 1,234.5, or "decimal-comma" as in 1.234,5. Strings
            that do not fit it are read as plain numbers. It is detected for a column without a declared kind.
        markers: Strings that are missing values in this column, besides those of `DataSpec.missing`. They are detected
            for a column without a declared kind. "<any>" stands for every other string that is no number, and warns.
        unit: The unit or currency that strings may have, such as "kg" or "$". With "h", "min", "s", "ms", "us" or "ns",
            durations and times of day are converted to that unit. It is detected for a column without a declared kind.
        needs_unit: Reject a number without `unit`, such as 0.55 among percentages. It is set with such a detected unit.
    """

    missing: Literal["median", "mean", "zero"] = "median"
    scale: Literal["standard", "quantile", "none", "bins", "asinh"] = "standard"
    bins: int = field(default=256, metadata=COUNT)
    decimal: Literal[".", ","] = "."
    adaptive: bool = field(default=False, kw_only=True)
    format: Literal["", "decimal-point", "decimal-comma"] = field(default="", kw_only=True)
    markers: tuple[str, ...] = field(default=(), kw_only=True)
    unit: str = field(default="", kw_only=True)
    needs_unit: bool = field(default=False, kw_only=True)

    statistic = "joint"
    drift_group = "numbers"

    def __post_init__(self) -> None:
        super().__post_init__()
        markers: object = self.markers
        if not isinstance(markers, list | tuple) or not all(isinstance(marker, str) for marker in markers):
            raise InvalidValueError(f"Number(markers={markers!r}): markers must be a list of strings.")
        object.__setattr__(self, "markers", tuple(markers))

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        if not quantities.is_time_span(arrow_type) or self.unit not in ("", *quantities.SECONDS):
            return super().resolve_column(name, arrow_type)
        # Parquet stores a duration as an integer in its own unit, and some readers return that integer.
        own = arrow_type.unit if pa.types.is_duration(arrow_type) else "h"
        return TableColumn(name, replace(self, unit=self.unit or own), "number", arrow_type=arrow_type)

    def align_source(
        self, trained: base.ColumnSource, new: TableColumn, phrase: str, has_digits: bool
    ) -> base.ColumnSource:
        if quantities.is_time_span(new.arrow_type) and not self.unit:
            raise DataError(
                f"column {new.name!r} has type {new.arrow_type}, but {phrase} numbers without a unit. Convert it to "
                "numbers in the unit of the training data."
            )
        return new.source

    def choose_role(self, trained: base.ColumnSource | None) -> base.Role:
        return "verbatim" if self.unit or self.decimal == "," or self.format == DECIMAL_COMMA else "number"

    def with_format(self, value_format: str) -> Self:
        applies = value_format in (DECIMAL_POINT, DECIMAL_COMMA) and self.decimal == "." and not self.format
        return replace(self, format=cast(Any, value_format)) if applies else self

    def inherit(self, trained: Self) -> Self:
        markers = trained.markers if set(self.markers) <= set(trained.markers) else self.markers
        kind = replace(self, markers=markers, unit=self.unit or trained.unit, needs_unit=trained.needs_unit)
        return kind.with_format(trained.format)

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
        missing = (*missing, *self.markers)
        if self.checks_unit:
            self._check_unit(column.name, trim_and_mask_missing(values, missing), problems)
        read = partial(base.read_floats, decimal="." if self.format else self.decimal, value_format=self.format)
        if quantities.is_time_span(values.type):
            values = quantities.count_time_units(values, self.unit)
        if not (self.unit and is_text(values.type)):
            return read(column, values, missing, problems)
        texts = trim_and_mask_missing(values, missing)
        durations = quantities.parse_durations(texts, self.unit)
        amounts = pc.if_else(durations.is_null(), quantities.remove_unit(texts, self.unit, column.folds_units), None)
        x: Array = durations.to_numpy(zero_copy_only=False)
        return np.where(np.isnan(x), read(column, amounts, missing, problems), x)

    @property
    def checks_unit(self) -> bool:
        """Whether to reject numbers that lack the unit, because their scale is ambiguous, as for 0.55 beside "55%"."""
        return self.needs_unit or (self.unit == "%" and ANY_WORD in self.markers)

    def _check_unit(self, name: str, texts: pa.Array, problems: InvalidRowCollector) -> None:
        if len(bare := np.flatnonzero(quantities.find_bare_numbers(texts))):
            example = texts[int(bare[0])].as_py()[:40]
            if self.needs_unit:
                problems.add(name, f"without the unit {self.unit!r}", bare, example)
            else:
                inform(log, "column %r: numbers without a unit, such as %s, are read as percentages", name, example)

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        if 0 < np.count_nonzero(~np.isnan(stats.sample)) < stats.min_stored_rows:
            # Any statistic would reveal these rows. Their order of magnitude keeps the inputs small.
            size = 10 ** np.ceil(np.log10(np.maximum(np.abs(stats.mean) + stats.std, 1)))
            stats = stats._replace(mean=np.zeros(1), std=size)
        if self.scale == "asinh":
            x = hide_rare_numbers(stats.sample, stats.min_stored_rows)
            return AsinhFeatureEncoder.fit(column, float(stats.std[0]), weigh_values(x, stats.weights))
        return NumberFeatureEncoder.fit(
            column, stats.mean[0], stats.std[0], stats.sample, w=stats.weights, min_rows=stats.min_stored_rows
        )

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        if self.scale == "asinh":
            return AsinhFeatureEncoder(column, **state)
        knots = np.array(state["knots"], np.float64)
        if self.scale == "quantile":  # older models store no ranks; theirs were evenly spaced
            even = (np.linspace(0, 1, len(knots)) - 0.5) * np.sqrt(12.0)
            ranks = np.array(state.get("ranks", even), np.float64)
        else:
            ranks = np.empty(0)
        if not (np.diff(knots) >= 0).all():  # also catches NaN
            raise InvalidValueError(
                f"the saved preprocessing is corrupt: the bin edges (knots) of column {column.name!r} must be "
                "ascending. Restore the model from a copy, or train it again"
            )
        if self.scale == "quantile" and not (len(ranks) == len(knots) and np.isfinite(ranks).all()):
            raise InvalidValueError(
                f"the saved quantile transform is corrupt: column {column.name!r} must store one finite rank per bin "
                "edge. Restore the model from a copy, or train it again"
            )
        return NumberFeatureEncoder(column, **{**state, "knots": knots, "ranks": ranks})


@dataclass(frozen=True, eq=False)
class NumberFeatureEncoder(Feature):
    """Imputes and scales a numeric column.

    Attributes:
        mean: Training mean.
        std: Training standard deviation, or 1 for a constant column.
        fill: Replacement for missing values.
        low: Smallest sampled training value, after `hide_rare_numbers`.
        high: Largest such value.
        knots: Bin edges. After fine-tuning, they may reach beyond `low` and `high`.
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
    def fit(
        cls, column: TableColumn, mean: float, std: float, x: Array, *, w: Array | None = None, min_rows: int = 1
    ) -> NumberFeatureEncoder:
        kind = cast(Number, column.kind)
        original = x[~np.isnan(x)]
        x = hide_rare_numbers(x, min_rows)
        distinct = np.unique(x[~np.isnan(x)])
        x = weigh_values(x, w)
        fill = {"median": float(np.median(x)) if len(x) else 0.0, "mean": mean, "zero": 0.0}[kind.missing]
        bins = kind.bins if kind.scale in ("bins", "quantile") else 1
        if kind.adaptive and len(distinct) > min(bins + 1, len(x) / MIN_ROWS_PER_VALUE):
            bins = min(bins, base.COARSE_BINS)
        ends = (float(x.min()), float(x.max())) if len(x) else (0.0, 0.0)
        knots = compute_bin_edges(distinct if len(distinct) <= bins + 1 else x, bins)
        if kind.adaptive and len(distinct) <= bins < len(np.unique(original)):
            # The number of bins shapes the weights, which should fit a larger table with the same columns too.
            knots = np.unique(np.interp(np.linspace(0, len(knots) - 1, bins + 1), np.arange(len(knots)), knots))
        ranks = compute_bin_edge_ranks(knots, x) if kind.scale == "quantile" else np.empty(0)
        return cls(column, mean, std if std > 0 else 1.0, fill, *ends, knots, ranks)

    def extend(self, stats: ColumnStats) -> NumberFeatureEncoder:
        """Return the encoder with further bins for the rows beyond its edges, which it would otherwise clip."""
        kind = cast(Number, self.column.kind)
        if kind.scale not in ("bins", "quantile"):
            return self
        x = weigh_values(hide_rare_numbers(stats.sample, stats.min_stored_rows), stats.weights)
        below = _bin_beyond(self.knots[0], x[x < self.knots[0]], len(x))
        above = _bin_beyond(self.knots[-1], x[x > self.knots[-1]], len(x))
        kept = np.arange(len(self.knots))
        # A column that grows with time would gain bins in every update.
        if len(below) + len(above) and len(kept) > max(MAX_EXTENDED_BINS, 2 * kind.bins):
            kept = np.union1d(kept[::2], kept[-1])
        ranks = self.ranks
        if kind.scale == "quantile":  # a bin spans as many ranks as it would if all rows were new
            step = math.sqrt(12) / base.COARSE_BINS
            lower, upper = (step * np.arange(1, len(edges) + 1) for edges in (below, above))
            ranks = np.r_[ranks[0] - lower[::-1], ranks[kept], ranks[-1] + upper]
        return replace(self, knots=np.r_[below, self.knots[kept], above], ranks=ranks)

    @property
    def input_spec(self) -> Input:
        kind = cast(Number, self.column.kind)
        if kind.scale == "bins":
            return Input(self.column.name, (2,), bins=max(len(self.knots) - 1, 0 if kind.adaptive else kind.bins))
        return Input(self.column.name, (1,))

    def encode(self, stored: Array) -> Array:
        x = stored.astype(np.float64)
        scale = cast(Number, self.column.kind).scale
        if scale == "bins":
            return bin_and_standardize(x, self.knots, self.mean, self.std, *self.clip_bounds)
        x = np.where(np.isnan(x), self.fill, x)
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

    def choose_baseline(self) -> float:
        return self.fill

    def build_value_encoder(self, fallback: base.ValueEncoder, missing: Markers) -> base.ValueEncoder:
        return partial(self._encode_value, fallback, self.knots.tolist(), *self.clip_bounds)

    def _encode_value(self, fallback: base.ValueEncoder, knots: list[float], low: float, high: float, x: Any) -> Any:
        if not is_plain_number(x):
            return fallback(None if isinstance(x, float) and math.isnan(x) else x)
        x = float(x)
        z = (x - self.mean) / self.std
        scale = cast(Number, self.column.kind).scale
        if scale == "standard":
            return (z,)
        at = min(max(bisect_right(knots, x) - 1, 0), len(knots) - 2)
        if scale == "bins" and (width := knots[at + 1] - knots[at]):
            return at + min(max((x - knots[at]) / width, 0.0), 1.0), min(max(z, low), high)
        return list(self.encode(np.array([x]))[0])

    def choose_onnx_dtype(self, requested: str) -> str:
        scale = cast(Number, self.column.kind).scale
        lossy = scale != "none" and is_lossy_in_float32(self.mean, self.std)
        if scale in ("bins", "quantile"):
            rounding = _estimate_float32_spacing(self.knots[1:]) / np.diff(self.knots)
            lossy = lossy or np.median(rounding) > MAX_BIN_ROUNDING or rounding.max() >= 1
        return choose_float_dtype(requested, lossy)

    def emit_onnx(self, graph: base.OnnxColumn) -> Any:
        scale = cast(Number, self.column.kind).scale
        x = graph.add_input((1,))
        null = graph.emit("IsNaN", x)
        if scale == "bins":
            z = graph.emit("Clip", _emit_standardization(graph, x, self.mean, self.std), *self.clip_bounds)
            position = graph.interpolate(x, self.knots, np.arange(len(self.knots)))
            return graph.concatenate(graph.emit("Where", null, -1.0, position), graph.emit("Where", null, 0.0, z))
        x = graph.emit("Where", null, self.fill, x)
        if scale == "quantile":
            return graph.interpolate(x, self.knots, self.ranks)
        return _emit_standardization(graph, x, self.mean, self.std) if scale == "standard" else x


@dataclass(frozen=True, eq=False)
class AsinhFeatureEncoder(Feature):
    """Encodes a number as [(asinh((x - center) / width) - mean) / std, 1], or as [0, 0] if it is missing.

    Outliers hardly affect the scale, and unlike ranks or clipped values, extreme values keep their order. `low` and
    `high` are the extremes of the sampled training values after `hide_rare_numbers`, and `is_empty` tells that there
    were none.
    """

    center: float
    width: float
    mean: float
    std: float
    low: float
    high: float
    is_empty: bool

    @classmethod
    def fit(cls, column: TableColumn, std: float, x: Array) -> AsinhFeatureEncoder:
        is_empty = bool(np.isnan(x).all())
        x = np.zeros(1) if is_empty else x[~np.isnan(x)]
        center = float(np.median(x))
        distances = np.abs(x[x != center] - center)  # a frequent value, such as 0, must not shrink the width
        if len(distances):
            width = ASINH_WIDTH * float(np.quantile(distances, 0.75))
        else:
            width = max(std, CONSTANT_WIDTH * (abs(center) or 1.0))
        unscaled = cls(column, center, width, 0.0, 1.0, float(x.min()), float(x.max()), is_empty)
        values = np.sort(unscaled.encode(x)[:, 0])  # so that the sums do not depend on the order of the rows
        return replace(unscaled, mean=float(values.mean()), std=float(values.std()) or 1.0)

    def extend(self, stats: ColumnStats) -> AsinhFeatureEncoder:
        """Return the encoder with a range of decoded values that includes the new rows."""
        x = np.r_[hide_rare_numbers(stats.sample, stats.min_stored_rows), self.low, self.high]
        return replace(self, low=float(np.nanmin(x)), high=float(np.nanmax(x)))

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (2,))

    def encode(self, stored: Array) -> Array:
        is_present = ~np.isnan(stored)
        with np.errstate(over="ignore"):
            ratios = np.nan_to_num((stored - self.center) / self.width)
        return np.stack([np.where(is_present, (np.arcsinh(ratios) - self.mean) / self.std, 0.0), is_present], axis=1)

    def describe(self) -> str:
        return f"number, median {self.center:.4g}, logarithmic beyond a distance of {self.width:.4g}"

    def export_fitted_state(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in ("center", "width", "mean", "std", "low", "high", "is_empty")}

    def _decode(self, values: Array) -> pa.Array:
        """Convert encoded values (N, 1) back to numbers within the training range."""
        with np.errstate(over="ignore"):
            x = self.center + self.width * np.sinh(values[:, 0] * self.std + self.mean)
        return pa.nulls(len(x), pa.float64()) if self.is_empty else pa.array(x.clip(self.low, self.high))

    def choose_baseline(self) -> float:
        return self.center

    def build_value_encoder(self, fallback: base.ValueEncoder, missing: Markers) -> base.ValueEncoder:
        return partial(self._encode_value, fallback)

    def _encode_value(self, fallback: base.ValueEncoder, x: Any) -> Any:
        return self.encode(np.array([float(x)]))[0].tolist() if is_plain_number(x) else fallback(x)

    def choose_onnx_dtype(self, requested: str) -> str:
        return choose_float_dtype(requested, is_lossy_in_float32(self.center, self.width * self.std))

    def emit_onnx(self, graph: base.OnnxColumn) -> Any:
        x = graph.add_input((1,))
        null = graph.emit("IsNaN", x)
        transformed = graph.asinh(_emit_standardization(graph, x, self.center, self.width))
        z = _emit_standardization(graph, transformed, self.mean, self.std)
        return graph.concatenate(graph.emit("Where", null, 0.0, z), graph.cast_mask(graph.emit("Not", null)))


@dataclass(frozen=True)
class Sequence(Kind):
    """A variable-length numeric time series.

    Each step is encoded as [standardized value, 1]. Missing steps and left padding are [0, 0], which recurrent and
    attention layers skip with `mask_value=0`.

    Args:
        length: Number of most recent steps to keep. Required. Nested lists are flattened first.
    """

    length: int = field(default=0, metadata=NATURAL)

    statistic = "moments"
    noun = "list"

    def resolve_column(self, name: str, arrow_type: pa.DataType) -> TableColumn:
        depth, element = unnest(arrow_type)
        column = super().resolve_column(name, pa.list_(element) if depth > 1 else arrow_type)
        return replace(column, arrow_type=arrow_type) if depth > 1 else column

    def read(self, column: TableColumn, values: pa.Array, missing: Markers, problems: InvalidRowCollector) -> Array:
        while unnest(values.type)[0] > 1:
            inner = values.flatten()
            starts = np.append(0, measure_lists(inner).cumsum())[np.append(0, measure_lists(values).cumsum())]
            values = pa.LargeListArray.from_arrays(starts, inner.flatten())
        numbers, row, position, lengths = base.read_list_elements(base.read_floats, column, values, missing, problems)
        problems.count_truncated(column.name, lengths, self.length, "last", "its length in data.columns")
        position += self.length - lengths[row]
        x = np.full((len(values), self.length), np.nan)
        x[row[position >= 0], position[position >= 0]] = numbers[position >= 0]
        return x

    def fit(self, column: TableColumn, stats: ColumnStats) -> Feature:
        return SequenceFeatureEncoder(column, float(stats.mean[0]), float(stats.std[0]) or 1.0)

    def restore(self, column: TableColumn, state: base.State) -> Feature:
        return SequenceFeatureEncoder(column, **state)


@dataclass(frozen=True, eq=False)
class SequenceFeatureEncoder(Feature):
    """Encodes a numeric time series as (standardized value, presence flag) pairs. Missing time steps are (0, 0)."""

    mean: float
    std: float

    @property
    def input_spec(self) -> Input:
        return Input(self.column.name, (cast(Sequence, self.column.kind).length, 2))

    def encode(self, stored: Array) -> Array:
        present = ~np.isnan(stored)
        z = np.where(present, (stored - self.mean) / self.std, 0.0)
        return np.stack([z, present], axis=2).reshape(len(stored), -1)

    def describe(self) -> str:
        return f"sequence of up to {cast(Sequence, self.column.kind).length} numbers, mean {self.mean:.4g}"

    def export_fitted_state(self) -> dict[str, Any]:
        return {"mean": self.mean, "std": self.std}

    def choose_onnx_dtype(self, requested: str) -> str:
        return choose_float_dtype(requested, is_lossy_in_float32(self.mean, self.std))

    def emit_onnx(self, graph: base.OnnxColumn) -> Any:
        x = graph.add_input((self.input_spec.shape[0], 1))
        null = graph.emit("IsNaN", x)
        present = graph.cast_mask(graph.emit("Not", null))
        z = _emit_standardization(graph, x, self.mean, self.std)
        return graph.concatenate(graph.emit("Where", null, 0.0, z), present)


def _bin_beyond(end: float, outside: Array, rows: int) -> Array:
    """Return the further edges for the values beyond the outermost edge `end`, in proportion to their share of rows."""
    if len(outside) <= min(MIN_OUTSIDE_SHARE * rows, MIN_ROWS_PER_VALUE):
        return np.empty(0)
    edges = compute_bin_edges(np.append(outside, end), math.ceil(base.COARSE_BINS * len(outside) / rows))
    return np.asarray(edges[edges != end])


def is_plain_number(value: Any) -> bool:
    """Return whether a value is an int or float that needs no validation and converts to float64 exactly."""
    return type(value) in (float, int, np.float64, np.int64) and -MAX_EXACT_INTEGER <= value <= MAX_EXACT_INTEGER


def is_lossy_in_float32(mean: Array | float, std: Array | float) -> Any:
    """Return whether float32 rounds the values of each column too coarsely for their spread."""
    return _estimate_float32_spacing(mean) > MAX_STD_ROUNDING * std


def choose_float_dtype(requested: str, is_lossy: bool) -> str:
    """Choose the dtype of a numeric ONNX input. "auto" uses float64 only where float32 loses too much precision."""
    return "float64" if requested == "float64" or (requested == "auto" and is_lossy) else "float32"


def _estimate_float32_spacing(x: Array | float) -> Array:
    """Return an upper bound on the distance between neighboring float32 values around x."""
    return np.asarray(np.abs(x) * float(np.finfo(np.float32).eps))


def _emit_standardization(graph: base.OnnxColumn, x: Any, mean: float, std: float) -> Any:
    return graph.emit("Div", graph.emit("Sub", x, mean), std)


@dispatch_to("sparkdl.columns._bin_kernel")
def bin_and_standardize(x: Array, edges: Array, mean: float, std: float, low: float, high: float) -> Array:
    """Return the position and the standardized value (N, 2) of float64 numbers x (N,). NaN gives (-1, 0).

    The `edges` (M + 1,) ascend. Positions are clipped to [0, M], and standardized values to [low, high].
    """
    with np.errstate(invalid="ignore"):
        at = (np.searchsorted(edges, x, side="right") - 1).clip(0, len(edges) - 2)
        position = at + ((x - edges[at]) / (edges[at + 1] - edges[at])).clip(0.0, 1.0)
    encoded = np.stack([position, ((x - mean) / std).clip(low, high)], axis=1)
    encoded[np.isnan(x)] = -1.0, 0.0
    return encoded
