"""Backtesting a forecaster over several cutoffs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from sparkdl.apps.forecasting.spec import TimeSeries
from sparkdl.apps.forecasting.task import Forecasting, name_levels
from sparkdl.errors import ConfigError
from sparkdl.fitting.fit import fit
from sparkdl.read.source.frames import convert_frame, convert_like

if TYPE_CHECKING:
    from sparkdl.api.inference.inputs import Dataset


def backtest(
    data: Dataset,
    spec: TimeSeries,
    cutoffs: int = 3,
    *,
    step: int | None = None,
    quantiles: Sequence[float] = (),
    mean: bool = False,
    per_series: bool = False,
    **arguments: Any,
) -> Any:
    """Forecast from several past cutoffs, beside the actual values and the simple forecasts.

    One forecaster is trained on the rows up to the first cutoff, so no value after a cutoff influences its forecast.

    Args:
        data: A frame or a path, as for `fit`.
        spec: The columns and the horizon.
        cutoffs: Number of cutoffs. The last lies one horizon before the latest value in `data`.
        step: Steps between cutoffs. Defaults to the horizon.
        quantiles: Levels of further columns, as in `TrainedModel.forecast`.
        mean: Whether to add the column "mean".
        per_series: Count back from each series' own last value, for series that cover unrelated periods. The
            network may then learn from other series' values that are later than a series' cutoff.
        **arguments: Further arguments of `fit`, such as training and workers.

    Returns:
        A row per series, cutoff and step that has a value, in a frame like that of `forecast`. The further columns are
            "cutoff", "actual", "prediction", the simple forecasts "seasonal_naive", "last_value" and "trend", and
            "scale", the denominator of MASE.

    Raises:
        ConfigError: If an argument is invalid.
        DataError: If the rows are invalid, or too few precede the first cutoff.
    """
    if not isinstance(spec, TimeSeries):
        raise ConfigError(f"backtest trains its own model, so spec must be a sparkdl.TimeSeries; got {spec!r}.")
    step = spec.horizon if step is None else step
    for name, value in (("cutoffs", cutoffs), ("step", step)):
        if not isinstance(value, int | np.integer) or value < 1:
            raise ConfigError(f"backtest({name}=...) must be a whole number of at least 1; got {value!r}.")
    levels = name_levels(quantiles, mean)
    data = convert_frame(data)
    rows = Forecasting(spec).open_long_rows(data)
    spec = spec.long
    whole = Forecasting(spec).fit_state(rows, None)  # only places the cutoffs
    latest = whole.find_end(rows, int(cutoffs), int(step))
    distances = range(spec.horizon, spec.horizon + cutoffs * step, step)[::-1]
    end = None if per_series else latest
    model = fit(whole.drop_last_steps(rows, distances[0], end), whole.network, spec, **arguments)
    task = cast(Forecasting, model.bound_task)
    return convert_like(task.backtest(model._network, rows, distances, end, levels), data)
