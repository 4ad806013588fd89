"""Conversion of Python, NumPy and pandas times to forms that Arrow reads faithfully.

Arrow gives a column of objects the type and the zone of its first value, so a leading date would drop all later hours.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import date, datetime, time
from typing import TYPE_CHECKING, Any

import numpy as np

if TYPE_CHECKING:
    import pandas as pd

MAY_HOLD_TIMES = ("date", "datetime", "datetime64", "mixed", "period", "timedelta")  # as `infer_dtype` names them


def convert_numpy_time(value: Any) -> Any:
    """Convert NumPy's times, pandas' periods and both libraries' durations to Python's types. Keep other values."""
    if hasattr(value, "to_pytimedelta"):  # Arrow would take its count for nanoseconds, whatever its unit
        return value.to_pytimedelta()
    if isinstance(value, np.timedelta64):
        return value.astype("timedelta64[us]").item()
    if not isinstance(value, np.datetime64):
        return getattr(value, "start_time", value)
    is_date = np.datetime_data(value.dtype)[0] in ("Y", "M", "W", "D")
    return value.astype("datetime64[D]" if is_date else "datetime64[us]").item()


def unify_time_columns(frame: pd.DataFrame, *, keeps_offsets: bool = False) -> pd.DataFrame:
    """Return a frame in which each column of objects has its times in one form.

    Times in several zones stay instants, unless `keeps_offsets` asks for strings with each time's own UTC offset.
    """
    import pandas as pd

    result = frame
    for position, (_, column) in enumerate(frame.items()):
        if column.dtype != np.dtype(object) or pd.api.types.infer_dtype(column) not in MAY_HOLD_TIMES:
            continue
        types = set(map(type, column)) - {type(None)}
        if types == {date} or not any(
            issubclass(each, date | np.datetime64 | np.timedelta64 | pd.Period | pd.Timedelta) for each in types
        ):
            continue
        pairs = zip(column, column.isna(), strict=True)
        values = [None if is_missing else convert_numpy_time(value) for value, is_missing in pairs]
        result = result.copy(deep=False)
        result.isetitem(position, pd.Series(_unify_times(values, keeps_offsets), frame.index, object))
    return result


def _unify_times(values: Sequence[Any], keeps_offsets: bool) -> Sequence[Any]:
    present = [value for value in values if value is not None]
    zones = {getattr(value, "tzinfo", None) for value in present}
    has_clashing_zones = len(zones) > 1 and (keeps_offsets or None in zones)
    if has_clashing_zones or any(isinstance(value, str) for value in present):
        return [value.isoformat() if isinstance(value, date) else value for value in values]
    if any(isinstance(value, datetime) for value in present):
        return [datetime.combine(value, time()) if type(value) is date else value for value in values]
    return values
