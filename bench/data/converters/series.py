"""Time series: with a competition's test period, or as `id`, `t` and `y` for backtests."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike

MADE_UP_END = "2017-12-31"  # of the series of M1 and M4


def convert_m4(frequency: str, train: Path, test: Path) -> pd.DataFrame:
    """Join the training and the test values of M4, whose files have a row for each series."""
    horizons = pd.read_csv(test, index_col=0)
    series = []
    for name, past in pd.read_csv(train, index_col=0).iterrows():
        y = np.concatenate([past.dropna(), horizons.loc[name]])
        dates = pd.date_range(end=MADE_UP_END, periods=len(y), freq=frequency)
        series.append(_mark_horizon(name, dates, y, horizons.shape[1]))
    return pd.concat(series)


def convert_tourism(train: Path, test: Path) -> pd.DataFrame:
    """Join the monthly training and test values. A series is a column that starts with its length, year and month."""
    horizons = pd.read_csv(test).iloc[3:]
    series = []
    for name, column in pd.read_csv(train).items():
        length, year, month = column.iloc[:3].astype(int)
        y = np.concatenate([column.iloc[3 : 3 + length], horizons[name]]).astype(float)
        dates = pd.date_range(pd.Timestamp(year, month, 1), periods=len(y), freq="MS")
        series.append(_mark_horizon(name, dates, y, len(horizons)))
    return pd.concat(series)


def convert_m4_weekly(train: Path, test: Path) -> pd.DataFrame:
    """Return the weekly series of M4, including their test values."""
    rows = convert_m4("7D", train, test)
    return _tabulate(rows.unique_id, rows.ds, rows.y)


def convert_m1_quarterly(file: Path) -> pd.DataFrame:
    """Return the quarterly series of M1, including their test values."""
    series = []
    for name, entry in _read_r_object(file, "M1").items():
        if entry["period"][0] == "QUARTERLY":
            y = np.concatenate([entry["x"], entry["xx"]])
            series.append(_tabulate(str(name), pd.date_range(end=MADE_UP_END, periods=len(y), freq="QS"), y))
    return pd.concat(series)


def convert_carparts(file: Path) -> pd.DataFrame:
    """Return every fourth of the series without missing months."""
    sales = np.asarray(_read_r_object(file, "carparts"), float).T
    complete = sales[~np.isnan(sales).any(axis=1)]
    months = pd.date_range("1998-01-01", periods=sales.shape[1], freq="MS")
    return pd.concat(_tabulate(index, months, y) for index, y in enumerate(complete[::4]))


def convert_prophet_example(file: Path) -> pd.DataFrame:
    """Return the file's only series."""
    rows = pd.read_csv(file, parse_dates=["ds"])
    return _tabulate("a", rows.ds, rows.y)


def convert_stores(file: Path) -> pd.DataFrame:
    """Return the weekly sales of each store."""
    rows = pd.read_csv(file, dtype={"Store": str})
    return _tabulate(rows.Store, pd.to_datetime(rows.Date, format="%d-%m-%Y"), rows.Weekly_Sales)


def convert_monthly_shares(file: Path) -> pd.DataFrame:
    """Return the prices of vega-datasets."""
    rows = pd.read_csv(file)
    return _tabulate(rows.symbol, pd.to_datetime(rows.date, format="%b %d %Y"), rows.price)


def convert_weekly_shares(file: Path) -> pd.DataFrame:
    """Return the prices of plotly, which has a column for each company."""
    rows = pd.read_csv(file, parse_dates=["date"]).melt("date")
    return _tabulate(rows.variable, rows.date, rows.value)


def convert_avocados(column: str, file: Path) -> pd.DataFrame:
    """Return one column by region and type."""
    rows = pd.read_csv(file, parse_dates=["Date"])
    return _tabulate(rows.region + " " + rows.type, rows.Date, rows[column])


def _mark_horizon(name: str, dates: pd.DatetimeIndex, y: np.ndarray, horizon: int) -> pd.DataFrame:
    return pd.DataFrame({"unique_id": name, "ds": dates, "y": y, "_test": np.arange(len(y)) >= len(y) - horizon})


def _tabulate(ids: ArrayLike, times: ArrayLike, y: ArrayLike) -> pd.DataFrame:
    return pd.DataFrame({"id": ids, "t": times, "y": y}).astype({"y": float}).sort_values(["id", "t"])


def _read_r_object(file: Path, name: str) -> Any:
    """Parse an R data file into arrays and dictionaries, without evaluating anything in it."""
    import rdata

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Missing constructor")
        return rdata.read_rda(file, constructor_dict={}, default_encoding="ascii")[name]
