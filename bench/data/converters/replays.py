"""Tables of 50 consecutive periods, which the column `part` counts from 0."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd

from bench.data.converters import dated, retail

PARTS = 50
FLIGHTS = Path(__file__).resolve().parents[3] / "data/flights"
FLIGHT_FEATURES = ["carrier", "origin", "dest", "hour", "wind_speed", "visibility", "precipitation"]


def convert_bikes(file: Path) -> pd.DataFrame:
    """Return weeks of hourly rentals. As in the source, Sunday is weekday 0."""
    rows = dated.convert_bikes(file)
    rows.insert(2, "weekday", (rows.date.dt.day_of_week.astype(np.int64) + 1) % 7)
    return _number_periods(rows, "2011-07-16", days=7)


def convert_smog(file: Path) -> pd.DataFrame:
    """Return fortnights of air quality, with the label of six hours before as a feature."""
    rows = dated.convert_smog(file)
    before = rows.set_index("date").y.reindex(rows.date - pd.Timedelta(hours=6))
    rows.insert(0, "hour", rows.date.dt.hour.astype(np.int64))
    rows.insert(rows.columns.get_loc("y"), "before", before.to_numpy())
    return _number_periods(rows, "2013-01-25", days=14)


def convert_flights() -> pd.DataFrame:
    """Return the last days of the repository's flights, without the cancelled ones."""
    flights = pd.read_parquet(FLIGHTS).dropna(subset="late")
    rows = flights[FLIGHT_FEATURES].assign(y=flights.late.astype(bool), date=pd.to_datetime(flights.day.astype(str)))
    return _number_periods(rows, "2013-02-10", days=1)


def convert_orders(archive: Path) -> pd.DataFrame:
    """Return trading days with a random half of their sales."""
    rows = retail.convert_orders(archive).query("date < '2011-11-01'").sample(frac=0.5, random_state=0)
    rows.insert(rows.columns.get_loc("y"), "hour", rows.date.dt.hour)
    return _number_periods(rows, "2011-09-04", days=1)


def _number_periods(rows: pd.DataFrame, start: str, days: int) -> pd.DataFrame:
    """Replace `date` by `part`, and keep the first periods from `start` on that have rows."""
    rows = rows[rows.date >= start]
    periods = (rows.date - pd.Timestamp(start)).dt.days // days
    rows = rows.drop(columns="date").assign(part=periods.factorize(sort=True)[0])
    return rows[rows.part < PARTS]
