"""What the forecaster learns from a table before it cuts windows: the frequency, the season and the encodings."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from functools import partial
from typing import Any

import numpy as np
import pyarrow as pa

from sparkdl._base.typing import Array
from sparkdl.apps.forecasting import frequency as grids
from sparkdl.apps.forecasting.frequency import Frequency
from sparkdl.apps.forecasting.inputs import Kinds
from sparkdl.apps.forecasting.panel import Panel, read_amounts, read_numbers, take
from sparkdl.apps.forecasting.spec import SERIES, VALUE, TimeSeries
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.arrow import is_text
from sparkdl.tasks.groups import Frame, GroupFunction, count_values, get_schema, is_spark, map_groups, summarize_groups
from sparkdl.tasks.time_columns import detect_time_format

MAX_STATIC_VALUES = 64
MAX_FUTURE_VALUES = 12
MAX_NEGATIVE_SHARE = 0.05  # of the values, such as returns, in data that otherwise cannot be negative
MAX_INSTANTS = 400  # of a chunk, from which the time zone of local days is found
MIN_ONES = 10  # with MIN_SHARE_OF_ONES, enough counts of 1 to expect counts of 0 too
MIN_SHARE_OF_ONES = 0.05
MAX_STRAYS = 0.05  # zeros, returns and fractions per count of 1; complete counts have far more zeros
MIN_MISSING_SHARE = 0.05  # of the steps; fewer zeros hardly change a forecast
MIN_WINDOW = 16
MAX_WEEK = 336  # steps; up to this many, the window covers a week


def map_series(data: Frame, spec: TimeSeries, function: GroupFunction, schema: pa.Schema, *extra: str) -> Frame:
    """Apply a function to chunks of whole series."""
    return map_groups(data, function, schema, group=spec.keys, order=spec.time, columns=(*spec.columns, *extra))


def summarize(data: Frame, spec: TimeSeries, function: Any) -> list[Any]:
    """Collect the JSON values that `function(rows, starts)` returns for the chunks of series."""
    return summarize_groups(data, function, group=spec.keys, order=spec.time, columns=spec.columns)


def choose_time_format(data: Frame, spec: TimeSeries) -> str:
    """Return the user's format, or else detect it. A frequency such as "1" keeps integers as they are."""
    if spec.time_format is not None or (spec.frequency or "").isdigit():
        return spec.time_format or ""
    return detect_time_format(data, spec.time)


def fit_state(data: Frame, spec: TimeSeries, time_format: str, kinds: Kinds) -> dict[str, Any]:
    """Learn the state of a new model from reshaped rows. Raise DataError if the series are not regular."""
    schema = get_schema(data)
    categories = [name for name in (*spec.static, *spec.future) if is_text(schema.field(name).type)]
    amounts = {name: kind["amounts"] for name, kind in kinds.items() if "amounts" in kind}
    numbers = {name: "" for name in (*spec.static, *spec.future) if name not in categories} | amounts
    parts = summarize(data, spec, partial(_summarize_chunk, spec, time_format, numbers, None))
    values = sum(part["values"] for part in parts)
    if not values:
        raise DataError(f"column {spec.target!r} must have values to learn from; got none. Check the table.")
    if zone := _find_lost_zone(parts):
        parts = summarize(data, spec, partial(_summarize_chunk, spec, time_format, numbers, zone))
    distances = Counter[tuple[str, bool, int]]()
    for part in parts:
        distances.update({(unit, is_local, distance): n for unit, is_local, distance, n in part["distances"]})
    frequency, is_regular = grids.choose_frequency(distances, parts[0]["zone"], spec.frequency)
    if not is_regular:
        summarize(data, spec, partial(_reject_uneven_steps, spec, frequency, time_format))
    if _may_lack_zeros(parts, values):
        _reject_missing_steps(data, spec, frequency, time_format)
    season = spec.season or frequency.season
    if season is None:
        correlations = summarize(data, spec, partial(_correlate_chunk, spec, frequency, time_format))
        season = grids.choose_season(np.sum(correlations, axis=0), values)
    encodings: dict[str, Any] = {
        name: _fit_scaling(np.array([part["moments"][name] for part in parts])) for name in numbers
    }
    for name in categories:
        limit = MAX_STATIC_VALUES if name in spec.static else MAX_FUTURE_VALUES
        counts = count_values(_list_series(data, spec, name) if name in spec.static else data, name, limit).to_pylist()
        kept = [each["value"] for each in counts if each["count"] >= spec.min_category_count]
        encodings[name] = {"values": kept} | ({"amounts": amounts[name], **encodings[name]} if name in amounts else {})
    negatives = sum(part["negatives"] for part in parts)
    return {
        "frequency": {key: value for key, value in asdict(frequency).items() if value or key != "is_business"},
        "time_format": time_format,
        "season": season,
        "window": _choose_window(spec, frequency, season),
        "encodings": encodings,
        **({"kinds": kinds} if kinds else {}),
        "is_nonnegative": not negatives,
        "is_rarely_negative": negatives <= MAX_NEGATIVE_SHARE * values,
        "is_robust": True,
        "expects_walks": True,
        "series": sum(part["series"] for part in parts),
    }


def _list_series(data: Frame, spec: TimeSeries, static: str) -> Frame:
    """Return the distinct pairs of a series and its value in the column `static`. Several targets count once."""
    names = [*(key for key in spec.keys if (key, spec.target) != (SERIES, VALUE)), static]
    return data.dropDuplicates(names) if is_spark(data) else data.group_by(names).aggregate([])


def _find_lost_zone(parts: list[dict[str, Any]]) -> str | None:
    """Find the time zone of local days that a file or a session in UTC has turned into two times, an hour apart."""
    times = {time for part in parts for time in part["times_of_day"]}
    if len(times) != 2 or max(times) - min(times) not in (grids.HOUR, grids.DAY - grids.HOUR):
        return None
    return grids.find_zone_of_midnights({instant for part in parts for instant in part["instants"]})


def _summarize_chunk(
    spec: TimeSeries, time_format: str, numbers: dict[str, str], zone: str | None, rows: pa.Table, starts: Array
) -> dict[str, Any]:
    times = grids.read_times(rows, spec, time_format)
    order = np.lexsort((times.values, np.repeat(np.arange(len(starts) - 1), np.diff(starts))))
    times = times._replace(values=times.values[order], zone=zone or times.zone)
    instants = np.unique(times.values if times.zone else times.values[:0])
    local = Frequency("microsecond", 1, is_local=True).to_clock(times._replace(values=instants))
    times_of_day = np.unique(local % grids.DAY)[:3]
    values = read_numbers(rows, spec.targets[0], spec.keys)
    moments = {}
    for name, amounts in numbers.items():
        column = read_amounts(rows[name], amounts) if amounts else read_numbers(rows, name, spec.keys)
        known = column[~np.isnan(column)]
        moments[name] = [len(known), known.mean(), known.var()] if len(known) else [0, 0, 0]
    return {
        "series": len(starts) - 1,
        "values": int((~np.isnan(values)).sum()),
        "negatives": int((values < 0).sum()),
        "counts": int(((values >= 1) & (values % 1 == 0)).sum()),
        "ones": int((values == 1).sum()),
        "zone": times.zone,
        "distances": [[*key, n] for key, n in grids.count_distances(times, starts).items()],
        "times_of_day": times_of_day.tolist(),
        "instants": instants[-MAX_INSTANTS:].tolist() if len(times_of_day) <= 2 else [],
        "moments": moments,
    }


def _may_lack_zeros(parts: list[dict[str, Any]], values: int) -> bool:
    """Return whether the targets are counts that are often 1, but hardly ever 0, as in a log of sales."""
    counts, ones = (sum(part[key] for part in parts) for key in ("counts", "ones"))
    return bool(values - counts <= MAX_STRAYS * ones and ones >= max(MIN_ONES, MIN_SHARE_OF_ONES * values))


def _reject_missing_steps(data: Frame, spec: TimeSeries, frequency: Frequency, time_format: str) -> None:
    """Raise ConfigError if many steps have no row, because those may be either zeros or gaps."""
    rows, steps = np.sum(summarize(data, spec, partial(_count_steps, spec, frequency, time_format)), axis=0)
    if (share := 1 - rows / steps) >= MIN_MISSING_SHARE:
        raise ConfigError(
            f"column {spec.target!r} is often 1 but hardly ever 0, and {share:.0%} of the time steps have no row. "
            f'If those are zeros, set aggregate="sum" and frequency="{str(frequency).partition("-")[0]}". If their '
            'values are unknown, set aggregate="mean" instead.'
        )


def _count_steps(spec: TimeSeries, frequency: Frequency, time_format: str, rows: pa.Table, starts: Array) -> list[int]:
    """Count the rows and the time steps up to each series' last value."""
    panel = Panel(rows, starts, spec, frequency, time_format)
    return [int((panel.position < panel.ends[panel.owner]).sum()), int(panel.ends.sum())]


def _correlate_chunk(spec: TimeSeries, frequency: Frequency, time_format: str, rows: pa.Table, starts: Array) -> Any:
    """Sum the autocorrelations on the grid, where a missing row does not shorten the lags across it."""
    panel = Panel(rows, starts, spec, frequency, time_format)
    recent = (
        take(panel.values, panel.find_rows(np.array([i]), np.arange(max(end - 4 * grids.MAX_SEASON, 0), end)[None]))[0]
        for i, end in enumerate(panel.ends)
    )
    return grids.sum_autocorrelations(recent).tolist()


def _reject_uneven_steps(
    spec: TimeSeries, frequency: Frequency, time_format: str, rows: pa.Table, starts: Array
) -> None:
    panel = Panel(rows, starts, spec, frequency, time_format)
    if (is_uneven := (np.diff(panel.position) > 1) & (np.diff(panel.owner) == 0)).any():
        raise panel.build_spacing_error(int(is_uneven.argmax()) + 1)


def _fit_scaling(moments: Array) -> dict[str, float]:
    """Combine the chunks' counts, means and variances. Rounding makes the result independent of the chunks."""
    counts, means, variances = moments.T
    shares = counts / max(counts.sum(), 1)
    mean = shares @ means
    std = float(f"{np.sqrt(shares @ (variances + (means - mean) ** 2)):.3g}")
    std = std if std > 1e-12 * abs(mean) else 1.0
    return {"mean": round(float(mean) / std, 2) * std, "std": std}


def _choose_window(spec: TimeSeries, frequency: Frequency, season: int) -> int:
    if spec.window is None:
        week = grids.WEEK // frequency.count if frequency.unit == "microsecond" else 0
        return max(4 * spec.horizon, 2 * season, MIN_WINDOW, week if week <= MAX_WEEK else 0)
    if spec.window <= season:
        raise ConfigError(
            f"window must exceed the season of {season} steps; got {spec.window}. Raise it, or set season."
        )
    return spec.window
