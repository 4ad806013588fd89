"""The forecasting task: which windows are trained on, validated on and forecast."""

from __future__ import annotations

import logging
import math
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar, Self, cast

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from sparkdl import nn
from sparkdl._base.limits import measure_free_memory
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.apps.forecasting.combination import CombinationWeights, MaseSpread
from sparkdl.apps.forecasting.frequency import Frequency
from sparkdl.apps.forecasting.inputs import NUMBER, decode_categoricals, guess_kinds, parse_inputs
from sparkdl.apps.forecasting.loss import MASE, TAIL, CalibrationFactors, ForecastLoss, IntervalCoverage, build_targets
from sparkdl.apps.forecasting.opening_hours import find_closed_steps
from sparkdl.apps.forecasting.panel import Panel, take
from sparkdl.apps.forecasting.reshaping import count_days, reshape, rewrite_times
from sparkdl.apps.forecasting.spec import TimeSeries
from sparkdl.apps.forecasting.state import choose_time_format, fit_state, map_series, summarize
from sparkdl.apps.forecasting.trend import TrendForecast
from sparkdl.apps.forecasting.windows import MASK_STRIDE, Windows, cut_windows, is_robust
from sparkdl.data import DataInfo
from sparkdl.data.schema import require_columns_exactly_once
from sparkdl.data.spec import DataSpec
from sparkdl.errors import ConfigError, DataError
from sparkdl.optim import AdamW, Clip, Cosine, WarmUp
from sparkdl.tasks.decoders import to_list_column
from sparkdl.tasks.groups import (
    Frame,
    concat_marked,
    count_values,
    drop_nulls,
    get_schema,
    normalize_keys,
    select_columns,
    select_groups,
)
from sparkdl.tasks.history import GainSpread, HistoryTask
from sparkdl.tasks.lifecycle import Network, Outcome
from sparkdl.tasks.network_task import Defaults
from sparkdl.train import Metric
from sparkdl.train.callbacks.base import BestModel
from sparkdl.train.config import Training

log = logging.getLogger(__name__)

EXAMPLES = pa.schema({"window": pa.list_(pa.float32()), "targets": pa.list_(pa.float32()), "is_valid": pa.bool_()})
MARK = "__sparkdl_later"
CHANGEABLE = ("lost_days", "min_category_count")  # may differ from those of a model that is fine-tuned
WIDTH = 160
BLOCKS = 2
STORED_VALUES = 40_000_000  # in all training windows, unless that leaves a series fewer than MIN_WINDOWS
MIN_WINDOWS = 8
RECENT_HORIZONS = 10  # origins come from the end of a series, unless that gives fewer than ENOUGH_WINDOWS in all
ENOUGH_WINDOWS = 50_000
VALID_WINDOWS = 200  # with fewer series, each has several validation windows
VALID_SHARE = 0.15  # of a series, beyond which only one horizon is held out
FEW_HORIZONS = 10  # held out in all series, below which a fit warns about its quantiles
STRAY_WINDOWS = 100  # a gap of more windows suggests a wrong time
ISOLATED_WINDOWS = 10  # the same in training, where the loss of a true row costs nothing
UPDATES = 600
MAX_EPOCHS = 40
GOLDEN_RATIO = (1 + 5**0.5) / 2
PLOTTED_SERIES = 6

Levels = Mapping[str, float | None]  # the quantile of each further column, or None for the mean


class Forecasting(HistoryTask[TimeSeries]):
    """Forecasts all steps of the horizon at once, as a combination of a network and simple forecasts."""

    name = "forecasting"
    network = "forecaster"
    evaluation_unit = "series"
    section = "timeseries"
    spec_type = TimeSeries
    flags: ClassVar[Mapping[str, str]] = {
        "label": "target",
        **{name: name for name in ("series", "time", "horizon", "static", "future", "frequency", "aggregate")},
        "time_format": "time_format",
    }
    implied_fields: ClassVar[Mapping[str, Any]] = {"series": []}
    searchable_keys = ("timeseries.window",)  # the others change the targets or the scale of the errors
    estimator = "NeuralNetworkForecaster"
    method = "forecast"
    score_options: ClassVar[Mapping[str, Any]] = {"quantiles": (), "future": None, "mean": False}
    request_params: ClassVar[Mapping[str, Any]] = {"quantiles": (), "mean": False}
    baseline_name = "best simple forecast"
    default_loss = ForecastLoss()
    primary_metric = MASE()

    @property
    def result_keys(self) -> tuple[str, ...]:
        return (*self._long.keys, self.source.time)

    @property
    def _long(self) -> TimeSeries:
        return self.source.long

    def describe_outcome(self) -> Outcome:
        spec = self.source
        is_aggregated = spec.aggregate is not None
        steps = spec.horizon + is_aggregated  # the forecast may start with an incomplete step
        partitions = steps * count_days(spec) if is_aggregated else steps
        inputs = (*spec.keys, spec.time, *spec.targets)
        days = Frequency(**self.state["frequency"]).count_days(steps)
        return Outcome(
            self.result_keys, self._long.targets[0], partitions, inputs, needs_history=is_aggregated, days=days
        )

    def open_frame(self, data: Any, *, is_complete: bool = True) -> Frame:
        rows = self._normalize_keys(super().open_frame(data, is_complete=is_complete))
        return self._parse_inputs(rows) if self.state else decode_categoricals(rows, data, self.source)

    def _parse_inputs(self, rows: Frame) -> Frame:
        numbers = {name: NUMBER for name, encoding in self.state.get("encodings", {}).items() if "mean" in encoding}
        kinds = dict.fromkeys(self.source.targets, NUMBER) | numbers | self.state.get("kinds", {})
        return parse_inputs(rows, self.source, kinds)

    def _normalize_keys(self, rows: Frame) -> Frame:
        """Normalize the series IDs, such as "a " to "a", unless the model was trained without that normalization."""
        return normalize_keys(rows, self.source.keys) if self.state.get("normalizes_keys", not self.state) else rows

    def tabulate_outcomes(self, rows: Frame, partition: str) -> Frame:
        spec = replace(self.source, static=(), future=())
        time_format = self.state.get("time_format", "")
        rows = self._parse_inputs(self._normalize_keys(drop_nulls(rows, spec.time)))
        if spec.aggregate is not None:
            return reshape(rows, spec, time_format)
        return reshape(rewrite_times(rows, spec, time_format), spec, time_format, partition)

    def reshape(self, data: Frame, mark: str | None = None) -> Frame:
        """Return one row per series and step. See `reshaping.reshape`."""
        return reshape(self._parse_inputs(data), self.source, self.state.get("time_format", ""), mark)

    def open_long_rows(self, data: Any) -> Frame:
        """Open a table and reshape it, before any state is fitted."""
        rows = self.open_frame(data)
        rows = parse_inputs(rows, self.source, guess_kinds(rows, self.source))
        return rows if self._long == self.source else reshape(rows, self.source, choose_time_format(rows, self.source))

    def describe_table(self) -> DataSpec:
        """Also read categories and formatted values as text, even if a file has only those like "007"."""
        table = super().describe_table()
        categories = (name for name, encoding in self.state.get("encodings", {}).items() if "values" in encoding)
        return replace(table, text=tuple(dict.fromkeys((*table.text, *categories, *self.state.get("kinds", ())))))

    def fit_state(self, data: Frame, previous: Self | None) -> Self:
        if previous is None:
            time_format = choose_time_format(data, self.source)
            kinds = guess_kinds(data, self.source)
            rows = reshape(parse_inputs(data, self.source, kinds), self.source, time_format)
            task = type(self)(self.source, fit_state(rows, self._long, time_format, kinds))
        elif replace(previous.source, **{key: getattr(self.source, key) for key in CHANGEABLE}) == self.source:
            series = sum(summarize(previous.reshape(data), self._long, _count_series))
            # The weights of a plain model suit the robust method too, because its windows have the same layout.
            task = type(self)(self.source, previous.state | {"series": max(series, 1), "is_robust": True})
        else:
            raise ConfigError(f"The model to start from was trained with {previous.source}; got {self.source}.")
        task.state["normalizes_keys"] = True
        frequency = Frequency(**task.state["frequency"])
        log.info("%(series)d series, season %(season)d, window %(window)d, frequency " + str(frequency), task.state)
        return task

    def with_basic_state(self) -> Self:
        return type(self)(self.source, self.state | {"normalizes_keys": False, "expects_walks": False})

    def limit_state(self, saved: Mapping[str, Any]) -> Self:
        task = super().limit_state(saved)
        if "kinds" in self.state.keys() - task.state.keys():  # the run encoded each column by its type
            task.state["encodings"] = saved["state"]["encodings"]
        return task

    def describe_examples(self) -> DataSpec:
        return DataSpec(("window",), "targets", valid_column="is_valid", standardize_target=False)

    def build_network(self, data: DataInfo) -> nn.Layer:
        outputs = nn.Dense(3 * self.source.horizon, init=nn.initializers.Zeros())
        small = nn.initializers.RandomNormal(std=0.5 / math.sqrt(WIDTH))
        block = nn.Residual(nn.Sequential([nn.Dense(WIDTH, init=small), nn.ReLU(), nn.Dense(WIDTH, init=small)]))
        body = nn.Sequential([nn.Dense(WIDTH), *[block] * BLOCKS, outputs])
        return nn.Sequential([nn.Residual(body, outputs), nn.Reshape((3, self.source.horizon))])

    def choose_metrics(self, loss: nn.Loss) -> tuple[Metric, ...]:
        assert isinstance(loss, ForecastLoss)
        return MASE(weights=loss.weights), MASE(of_baseline=True), IntervalCoverage(weights=loss.weights)

    def choose_defaults(self, info: DataInfo, is_warm_start: bool, *, given: Training | None = None) -> Defaults:
        rows = info.train_rows
        batch_size = max(min(max(rows // 64, 32), 512), min(rows // 2000, 4096))
        updates = UPDATES // 2 if is_warm_start else UPDATES
        epochs = min(math.ceil(updates * batch_size / rows), MAX_EPOCHS)
        optimizer = AdamW(5e-4 if is_warm_start else 1.5e-3, weight_decay=0.1)
        schedule = WarmUp(epochs=min(0.1 * epochs, 0.5), then=Cosine())
        callbacks = [BestModel("val_loss")] if info.valid_rows and rows < ENOUGH_WINDOWS else []
        return Defaults(optimizer, schedule, Training(epochs, batch_size, clip=Clip(norm=1.0)), callbacks)

    def count_independent_examples(self, examples: int) -> float:
        """Count the horizons that do not overlap. The further windows of a series start about one step apart."""
        series = self.count_units(examples)
        return series + (examples - series) / self.source.horizon

    def create_gain_spread(self, loss: nn.Loss) -> GainSpread:
        assert isinstance(loss, ForecastLoss)
        return MaseSpread(loss.weights)

    def calibrate(self, loss: nn.Loss, valid_rows: int, measure: Callable[[Metric], Any]) -> nn.Loss:
        horizons = self.count_independent_examples(valid_rows)
        if horizons < FEW_HORIZONS:
            inform(
                log,
                "the quantiles are rough, because the held-out values span only %.1f horizons. Add more or longer "
                "series, or check their coverage with sparkdl.backtest",
                horizons,
            )
        weights = tuple(measure(CombinationWeights(horizons))) if is_robust(self.state) else ForecastLoss().weights
        return ForecastLoss(*map(tuple, measure(CalibrationFactors(horizons, weights))), weights=weights)

    def _build_panel(self, rows: pa.Table, starts: Array, windows: int = STRAY_WINDOWS) -> Panel:
        panel = Panel(rows, starts, self._long, Frequency(**self.state["frequency"]), self.state.get("time_format", ""))
        return panel.drop_strays(windows * self.state["window"])

    def make_training_examples(self, data: Frame) -> Frame:
        return map_series(self.reshape(data), self._long, self._cut_training_examples, EXAMPLES)

    def _cut_training_examples(self, rows: pa.Table, starts: Array) -> Iterator[pa.RecordBatch]:
        """Hold out the end of each series. No value of that part is in a training window."""
        panel = self._build_panel(rows, starts, ISOLATED_WINDOWS)
        split, valid, train = self._choose_origins(panel)
        yield from self._cut_examples(panel, *valid, panel.measure_naive_errors(split, self.state["season"]))
        panel.values = np.where(panel.position < split[panel.owner], panel.values, np.nan)
        has_examples = False
        for batch in self._cut_examples(panel, *train, None):
            has_examples = True
            yield batch
        steps, description = panel.describe_longest_gap()
        has_nothing = not has_examples and len(panel.ends) == self.state["series"]
        if has_nothing and steps > STRAY_WINDOWS * self.state["window"]:
            raise DataError(f"The series leave no window to train on; {description}")

    def _choose_origins(self, panel: Panel) -> tuple[Array, tuple[Array, Array], tuple[Array, Array]]:
        """Return where the held-out part of each series starts, and the validation and training windows."""
        horizon = self.source.horizon
        series_count = self.state["series"]
        phases = np.array([zlib.crc32(name.encode()) for name in panel.list_names()]) / 2**32
        repeats, most = self._limit_windows()
        usual = np.minimum(repeats * horizon, VALID_SHARE * panel.ends).astype(np.int64)
        split = panel.ends - np.maximum(usual, np.minimum(horizon, panel.ends // 4))
        valid = _spread_origins(split, np.maximum(panel.ends - horizon, split), repeats, phases)
        last = split - np.minimum((horizon + 1) // 2, split // 4).clip(1)
        span = max(RECENT_HORIZONS * horizon, ENOUGH_WINDOWS // series_count)
        first = np.maximum(last - span, np.minimum(2 * self.state["season"], last // 2)).clip(1)
        return split, valid, _spread_origins(first, last, most, phases)

    def _limit_windows(self) -> tuple[int, int]:
        """Return the most validation and training windows of one series."""
        series = self.state["series"]
        return math.ceil(VALID_WINDOWS / series), max(MIN_WINDOWS, STORED_VALUES // (self._width * series))

    @property
    def _width(self) -> int:
        """A lower bound on the values in one example."""
        return int(self.state["window"] + self.source.horizon * (1 + len(self.source.future)))

    def describe_prediction(self, loss: nn.Loss, data: DataInfo) -> str:
        spec = self.source
        each = f" for each {' and '.join(map(repr, spec.keys))}" if spec.keys else ""
        return f"forecasts {', '.join(map(repr, spec.targets))} {spec.horizon:,} steps ahead{each}"

    def describe_sizes(self) -> str:
        return f"horizon {self.source.horizon:,}, season {self.state['season']:,} and window {self.state['window']:,}"

    def count_parameters(self) -> int:
        inputs = self.state["window"] + self.state["window"] // MASK_STRIDE
        return int(inputs * (WIDTH + 3 * self.source.horizon))

    def count_example_bytes(self, data: Frame) -> int:
        size = np.dtype(np.float32).itemsize * self._width
        most = int(size * self.state["series"] * sum(self._limit_windows()))
        if most <= measure_free_memory():  # which spares a pass over the rows
            return most
        return int(size * sum(summarize(self.reshape(data), self._long, self._count_windows)))

    def _count_windows(self, rows: pa.Table, starts: Array) -> int:
        _, valid, train = self._choose_origins(self._build_panel(rows, starts))
        return len(valid[0]) + len(train[0])

    def make_examples(self, data: Frame, spec: DataSpec) -> Frame:
        return map_series(self.reshape(data), self._long, self._cut_last_examples, EXAMPLES)

    def _cut_last_examples(self, rows: pa.Table, starts: Array) -> Iterator[pa.RecordBatch]:
        panel = self._build_panel(rows, starts)
        origins = (panel.ends - self.source.horizon).clip(0)
        errors = panel.measure_naive_errors(origins, self.state["season"])
        return self._cut_examples(panel, np.arange(len(origins)), origins, errors)

    def _cut_examples(
        self, panel: Panel, series: Array, origins: Array, naive_errors: Array | None
    ) -> Iterator[pa.RecordBatch]:
        """Cut the windows that have targets. They are for validation if the denominators of MASE are given."""
        for windows in self._cut_windows_with_targets(panel, series, origins, is_training=naive_errors is None):
            errors = None if naive_errors is None else naive_errors[windows.series]
            targets = build_targets(windows, errors, has_simple=is_robust(self.state))
            marks = pa.repeat(naive_errors is not None, len(targets))
            yield pa.record_batch([to_list_column(windows.x), to_list_column(targets), marks], schema=EXAMPLES)

    def _cut_windows_with_targets(
        self, panel: Panel, series: Array, origins: Array, *, is_training: bool = False
    ) -> Iterator[Windows]:
        for windows in cut_windows(panel, self.state, series, origins, is_training=is_training):
            has_targets = np.asarray(~np.isnan(windows.actual).all(axis=1))
            if has_targets.any():
                yield windows if has_targets.all() else windows.select(has_targets)

    def forecast(
        self, net: Network, data: Frame, quantiles: Sequence[float] = (), future: Frame = None, mean: bool = False
    ) -> Frame:
        """Forecast the steps after each series' last value. See `TrainedModel.forecast`."""
        spec = self.source
        levels = name_levels(quantiles, mean)
        if future is not None:
            future = self.open_frame(future, is_complete=False)
            known = (*spec.keys, spec.time, *spec.future)
            require_columns_exactly_once(known, get_schema(future).names)
            data = concat_marked(data, select_columns(future, known), spec.columns, MARK)
        rows = self.reshape(data)
        schema = self._build_schema(rows, [], ["prediction", *levels])
        return map_series(rows, self._long, partial(self._forecast_chunk, net, levels), schema)

    def _build_schema(self, data: Frame, times: Sequence[str], numbers: Sequence[str]) -> pa.Schema:
        """Describe a result: the series, the time, further columns of times, and columns of doubles."""
        source = get_schema(data)
        fields = [source.field(name) for name in self.result_keys]
        fields += [fields[-1].with_name(name) for name in times]
        schema = pa.schema([(field.name, field.type) for field in fields] + [(name, pa.float64()) for name in numbers])
        if taken := [name for name in schema.names if schema.names.count(name) > 1]:
            raise DataError(f"The result has its own column {taken[0]!r}. Rename that column of the data.")
        return schema

    def _forecast_chunk(self, net: Network, levels: Levels, rows: pa.Table, starts: Array) -> Iterator[pa.Table]:
        panel = self._build_panel(rows, starts)
        if not panel.ends.all():
            raise DataError(
                f"A forecast needs at least one value of {self.source.target!r}; series "
                f"{panel.name(int(panel.ends.argmin()))!r} has none. Remove the series."
            )
        self._require_future_values(panel)
        for windows in cut_windows(panel, self.state, np.arange(len(panel.ends)), panel.ends):
            yield pa.table(self._tabulate(net, levels, panel, windows))

    def _require_future_values(self, panel: Panel) -> None:
        horizon = self.source.horizon
        for name in self.source.future:
            is_known = ~pc.is_null(panel.rows[name], nan_is_null=True).to_numpy()
            step = panel.position - panel.ends[panel.owner]
            is_needed = is_known & (step >= 0) & (step < horizon)
            counts = np.bincount(panel.owner[is_needed], minlength=len(panel.ends))
            if (counts < horizon).any():
                series = np.array([counts.argmin()])
                missing = np.setdiff1d(np.arange(horizon), step[is_needed & (panel.owner == series)])[:1]
                raise DataError(
                    f"column {name!r} must be known for the {horizon} steps to forecast; series "
                    f"{panel.name(series[0])!r} has no value for "
                    f"{panel.get_times(series, panel.ends[series] + missing)[0].as_py()}. Pass these rows as `future`, "
                    f"or append them with a null in {self.source.target!r}."
                )

    def _is_nonnegative(self, windows: Windows) -> Array:
        """Return whether the series of each window (N, 1) cannot be negative."""
        is_usual = self.state.get("is_rarely_negative", self.state["is_nonnegative"])
        return np.asarray((windows.lowest[:, None] >= 0) & is_usual)

    def _compute_forecasts(self, net: Network, levels: Levels, panel: Panel, windows: Windows) -> dict[str, Array]:
        """Return the median as "prediction" and the named quantiles, each (N, H), in the units of the data."""
        loss = net.model.loss
        assert isinstance(loss, ForecastLoss)
        z = net.model.predict_raw(net.params, windows.x.astype(net.params.dtype, copy=False))
        is_nonnegative = self._is_nonnegative(windows)
        floor = np.where(is_nonnegative, 0, -np.inf)
        is_closed = is_robust(self.state) and is_nonnegative & find_closed_steps(panel, windows.series, windows.origins)
        trend = windows.trend
        assert trend is not None
        scale = windows.scale[:, None]
        simple = loss.weights[1] * (trend.median - windows.base) + loss.weights[3] * (windows.last - windows.base)
        median = windows.base + loss.weights[0] * scale * z[:, 0] + (scale > 0) * simple
        forecasts = {}
        for name, level in {"prediction": 0.5, **levels}.items():
            if level is None:
                values = trend.mean + (1 - trend.idle) * (median - trend.median)
            else:
                values = median + scale * windows.change[:, None] * loss.compute_offsets(z, level)
            if level is not None and level > 1 - TAIL and is_robust(self.state):
                values = np.maximum(values, trend.compute_floor(level))
            forecasts[name] = np.where(is_closed, 0, np.maximum(values, floor))
        return forecasts

    def _tabulate(self, net: Network, levels: Levels, panel: Panel, windows: Windows) -> dict[str, Any]:
        """Return the columns of the forecasts, with one row per window and step."""
        series = windows.series.repeat(self.source.horizon)
        positions = (windows.origins[:, None] + np.arange(self.source.horizon)).ravel()
        keys = panel.take_keys(series) | {self.source.time: panel.get_times(series, positions)}
        forecasts = self._compute_forecasts(net, levels, panel, windows)
        return keys | {name: values.ravel() for name, values in forecasts.items()}

    def find_end(self, data: Frame, cutoffs: int, step: int) -> int:
        """Return the grid's clock at the latest value. Raise DataError unless values precede the first cutoff."""
        steps = self.source.horizon + (cutoffs - 1) * step
        spans = [span for span in summarize(data, self.source, self._find_span) if span]
        first = np.min(spans)
        end = np.max(spans)
        frequency = Frequency(**self.state["frequency"])
        if (length := int(np.ptp(frequency.count_units(np.array([first, end]))) // frequency.count) + 1) < steps + 2:
            raise DataError(
                f"The first cutoff lies {steps} steps before the end, but the series span only {length}. Use fewer "
                f"cutoffs than {cutoffs:,}, a smaller step than {step:,} or a shorter horizon than "
                f"{self.source.horizon:,}."
            )
        return int(end)

    def _find_span(self, rows: pa.Table, starts: Array) -> list[int]:
        panel = self._build_panel(rows, starts)
        known = panel.clock[~np.isnan(panel.values)]
        return [int(known.min()), int(known.max())] if len(known) else []

    def _locate_ends(self, panel: Panel, end: int | None) -> Array:
        """Return each series' position after the clock reading `end`, or by default after its own last value."""
        series = np.arange(len(panel.ends))
        return panel.ends if end is None else panel.locate(series, np.full(len(series), end)) + 1

    def drop_last_steps(self, data: Frame, steps: int, end: int | None) -> Frame:
        """Return the rows that are at least `steps` before `end`. See `_locate_ends`."""
        schema = get_schema(data)
        kept = pa.schema([(name, schema.field(name).type) for name in self.source.columns])
        return map_series(data, self.source, partial(self._drop_from_chunk, steps, end), kept)

    def _drop_from_chunk(self, steps: int, end: int | None, rows: pa.Table, starts: Array) -> pa.Table:
        panel = self._build_panel(rows, starts)
        return panel.rows.filter(panel.position < self._locate_ends(panel, end)[panel.owner] - steps)

    def backtest(self, net: Network, data: Frame, distances: Sequence[int], end: int | None, levels: Levels) -> Frame:
        """Forecast from the cutoffs that lie `distances` steps before `end`. See `sparkdl.backtest`."""
        numbers = ["actual", "prediction", *levels, "seasonal_naive", "scale", "last_value", "trend"]
        schema = self._build_schema(data, ["cutoff"], numbers)
        return map_series(data, self.source, partial(self._backtest_chunk, net, levels, distances, end), schema)

    def _backtest_chunk(
        self, net: Network, levels: Levels, distances: Sequence[int], end: int | None, rows: pa.Table, starts: Array
    ) -> Iterator[pa.Table]:
        panel = self._build_panel(rows, starts)
        horizon = self.source.horizon
        for distance in distances:
            origins = (self._locate_ends(panel, end) - distance).clip(0)
            errors = panel.measure_naive_errors(origins, self.state["season"])
            for windows in self._cut_windows_with_targets(panel, np.arange(len(origins)), origins):
                series = windows.series.repeat(horizon)
                columns = self._tabulate(net, levels, panel, windows) | {
                    "cutoff": panel.get_times(series, origins[series] - 1),
                    "actual": windows.actual.ravel(),
                    "seasonal_naive": windows.naive.ravel(),
                    "last_value": windows.last.ravel(),
                    "trend": cast(TrendForecast, windows.trend).median.ravel(),
                    "scale": pa.array(errors[series], mask=errors[series] == 0),
                }
                yield pa.table(columns).filter(~np.isnan(columns["actual"]))

    def score_holdout(self, net: Network, history: Frame, holdout: Frame) -> Frame:
        both = concat_marked(history, holdout, self.source.columns, MARK)
        rows = self.reshape(both, MARK)
        schema = pa.schema({self.source.group: pa.string(), "total": pa.float64(), "weight": pa.float64()})
        return map_series(rows, self._long, partial(self._score_chunk, net), schema, MARK)

    def _score_chunk(self, net: Network, rows: pa.Table, starts: Array) -> Iterator[pa.Table]:
        """Forecast one horizon from each series' first value in the holdout."""
        panel = self._build_panel(rows, starts)
        is_later = panel.rows[MARK].to_numpy() & ~np.isnan(panel.values)
        origins = panel.ends.copy()
        np.minimum.at(origins, panel.owner[is_later], panel.position[is_later])
        errors = panel.measure_naive_errors(origins, self.state["season"])
        series = np.flatnonzero(errors > 0)
        names = pa.array(panel.list_names())
        for windows in self._cut_windows_with_targets(panel, series, origins[series]):
            misses = np.abs(self._compute_forecasts(net, {}, panel, windows)["prediction"] - windows.actual)
            total = np.nanmean(misses, axis=1) / errors[windows.series]
            totals = {self.source.group: names.take(windows.series), "total": total, "weight": np.ones(len(total))}
            yield pa.table(totals)

    def describe(self, net: Network, data: Frame) -> dict[str, Any]:
        rows = self.reshape(data)
        for key in self._long.keys:
            rows = select_groups(rows, key, count_values(rows, key, PLOTTED_SERIES)["value"].to_pylist())
        plots = [plot for part in summarize(rows, self._long, partial(self._plot_chunk, net)) for plot in part]
        return {"plots": sorted(plots, key=lambda plot: plot["title"])[:PLOTTED_SERIES]}

    def _plot_chunk(self, net: Network, rows: pa.Table, starts: Array) -> list[dict[str, Any]]:
        """Plot the forecast of each series' last horizon, after the values that preceded it."""
        panel = self._build_panel(rows, starts)
        horizon = self.source.horizon
        steps = np.arange(-max(2 * horizon, self.state["season"]), horizon)
        origins = (panel.ends - horizon).clip(0)
        plots = []
        names = panel.list_names()
        for windows in self._cut_windows_with_targets(panel, np.arange(len(origins)), origins):
            forecasts = self._compute_forecasts(net, {"low": 0.1, "high": 0.9}, panel, windows)
            actual = take(panel.values, panel.find_rows(windows.series, windows.origins[:, None] + steps))
            cutoffs = panel.get_times(windows.series, windows.origins - 1).to_pylist()
            ahead = list(range(1, horizon + 1))
            for i, series in enumerate(windows.series):
                band = {name: forecasts[name][i].tolist() for name in ("low", "high")}
                lines = [
                    {"name": "actual", "x": (steps + 1).tolist(), "y": pa.array(actual[i], from_pandas=True).tolist()},
                    {"name": "forecast, 80 % interval", "x": ahead, "y": forecasts["prediction"][i].tolist(), **band},
                    {"name": "seasonal naive", "x": ahead, "y": windows.naive[i].tolist()},
                ]
                title = " of ".join(filter(None, [self._long.targets[0], names[series]]))
                plots.append({"title": title, "x_title": f"Steps after {cutoffs[i]}", "lines": lines})
        return plots


def _count_series(rows: pa.Table, starts: Array) -> int:
    return len(starts) - 1


def _spread_origins(first: Array, last: Array, most: int, phases: Array) -> tuple[Array, Array]:
    """Choose up to `most` origins from `first` to `last` in each series. Return the series and the origins."""
    available = (last - first + 1).clip(0)
    counts = np.minimum(available, most)
    series = np.repeat(np.arange(len(counts)), counts)
    index = np.arange(len(series)) - (np.cumsum(counts) - counts)[series]
    # Evenly spaced origins could all fall on one phase of the season, and on the same times in every series.
    jitter = (phases[series] + index * GOLDEN_RATIO) % 1
    return series, first[series] + ((index + jitter) * available[series] / counts[series]).astype(np.int64)


def name_levels(quantiles: Sequence[float], mean: bool) -> Levels:
    """Map column names such as "mean", "p10" and "p97_5" to their levels."""
    levels = np.atleast_1d(quantiles)
    if levels.dtype.kind not in "fi" or not ((levels >= 0.001) & (levels <= 0.999)).all():
        raise ConfigError(f"quantiles must be numbers from 0.001 to 0.999, such as [0.1, 0.9]; got {quantiles!r}.")
    if not isinstance(mean, bool | np.bool_):
        raise ConfigError(f"mean must be True or False; got {mean!r}.")
    named: dict[str, float | None] = {"mean": None} if mean else {}
    return named | {f"p{100 * level:g}".replace(".", "_"): float(level) for level in levels}


FORECASTING = Forecasting()
