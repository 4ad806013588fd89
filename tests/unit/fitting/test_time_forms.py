"""Dates, datetimes, strings, and NumPy and pandas times are interchangeable in prediction."""

from __future__ import annotations

import datetime as dt
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.data import Time
from sparkdl.errors import DataError

pytestmark = [pytest.mark.versions, pytest.mark.usefixtures("one_core")]

DAYS = pd.date_range("2024-01-01", periods=30, freq="3D")
DATE = dt.date(2024, 3, 5)
MIDNIGHT = dt.datetime(2024, 3, 5)
EVENING = dt.datetime(2024, 3, 5, 18)
FORMS = [DATE, MIDNIGHT, "2024-03-05", pd.Timestamp(DATE), *(np.datetime64(DATE, unit) for unit in ("D", "h", "ns"))]


def fit(times: Any, weights: Path | None = None, **kind: Any) -> sparkdl.TrainedModel:
    rows = pd.DataFrame({"t": times, "y": [0, 1] * 15})
    spec = sparkdl.DataSpec("t", "y", columns={"t": Time(**kind)})
    return sparkdl.fit(rows, "mlp", spec, weights=weights, training={"epochs": 1, "dashboard": False}, workers=1)


def to_frame(*values: Any) -> pd.DataFrame:
    return pd.DataFrame({"t": pd.Series(values, dtype=object)})


@pytest.mark.parametrize(
    ("times", "kind"),
    [(DAYS, {}), (DAYS, {"trend": False}), (DAYS.tz_localize("Asia/Tokyo"), {}), (DAYS.strftime("%Y-%m-%d"), {})],
    ids=["timestamps", "no trend", "zone", "strings"],
)
@pytest.mark.quick_sample
def test_model_of_midnights_takes_every_form(times: Any, kind: dict[str, Any], tmp_path: Path) -> None:
    fit(times, **kind).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    expected = model.predict(pd.DataFrame({"t": [MIDNIGHT]}))[0]
    for value in FORMS:
        for rows in ({"t": value}, {"t": [value, None]}, to_frame(value, None), to_frame(value, *FORMS)):
            np.testing.assert_allclose(model.predict(rows)[0], expected, rtol=1e-5, err_msg=repr(rows))


def test_model_of_midnights_is_fine_tuned_on_dates(tmp_path: Path) -> None:
    fit(DAYS).save(tmp_path / "model")
    assert fit(DAYS.date, tmp_path / "model").updates


def test_model_that_saw_an_hour_still_refuses_dates(tmp_path: Path) -> None:
    fit(DAYS[:-1].insert(1, dt.datetime(2024, 1, 1, 12))).save(tmp_path / "model")
    with pytest.raises(DataError, match="'t' holds dates"):
        sparkdl.load(tmp_path / "model").predict({"t": DATE})


@pytest.mark.parametrize("first", [DATE, np.datetime64(DATE), pd.Timestamp(DATE, tz="Asia/Tokyo")], ids=repr)
@pytest.mark.quick_sample
def test_first_value_does_not_change_the_hour_of_later_ones(first: Any) -> None:
    model = fit(DAYS + pd.to_timedelta(np.arange(30), "h"))
    rows = to_frame(first, EVENING)
    np.testing.assert_allclose(model.predict(rows)[1], model.predict({"t": EVENING})[0], rtol=1e-5)
    assert rows["t"][0] is first
