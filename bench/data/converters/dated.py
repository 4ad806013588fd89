"""Tables with a `date` and a label `y`, in the order of time."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pandas as pd

from bench.data.converters import large, series

BIKE_FEATURES = ["hr", "holiday", "workingday", "weathersit", "temp", "atemp", "hum", "windspeed"]
WEATHER = ["DEWP", "TEMP", "PRES", "cbwd", "Iws", "Is", "Ir"]
FLIGHTS = 600_000


def convert_bikes(file: Path) -> pd.DataFrame:
    """Label each hour with its rentals."""
    hours = pd.read_csv(file)
    return hours[BIKE_FEATURES].assign(date=pd.to_datetime(hours.dteday, format="%m/%d/%Y"), y=hours.cnt.astype(float))


def convert_smog(file: Path) -> pd.DataFrame:
    """Label each measured hour with its log concentration of PM2.5."""
    hours = pd.read_csv(file).dropna(subset="pm2.5")
    date = pd.to_datetime(hours[["year", "month", "day", "hour"]])
    return hours[WEATHER].assign(date=date, y=np.log1p(hours["pm2.5"]))


def convert_stores(file: Path) -> pd.DataFrame:
    """Label each week of a store with its log sales."""
    weeks = series.convert_stores(file).sort_values(["t", "id"])
    return pd.DataFrame({"store": "s" + weeks.id, "date": weeks.t, "y": np.log(weeks.y)})


def convert_flights(file: Path) -> pd.DataFrame:
    """Sample the large table of flights."""
    rows = large.convert_flights(file).drop(columns="_test")
    return rows.sample(FLIGHTS, random_state=0).sort_values("date", kind="stable")
