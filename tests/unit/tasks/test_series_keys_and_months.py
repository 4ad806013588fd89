"""Series keys are normalized like categories, and months may start or end on business days."""

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.errors import DataError

pytestmark = pytest.mark.usefixtures("one_core")


def forecast(times, keys="a", **options):
    rows = pd.DataFrame({"Shop": keys, "time": times, "sales": np.arange(len(times)) % 7 + 1.0})
    spec = sparkdl.TimeSeries("shop", "time", "sales", horizon=8, **options)
    model = sparkdl.fit(
        rows, "forecaster", spec, training={"epochs": 1, "steps_per_epoch": 1, "dashboard": False}, workers=1
    )
    return model.forecast(rows)


def test_spellings_of_a_key_are_one_series():
    days = pd.date_range("2024-01-01", periods=60)
    spellings = ["Café 1", " Café 1 ", "Cafe\u0301 1", "Café\u00a01"] * 15
    pd.testing.assert_frame_equal(forecast(days, spellings), forecast(days, "Café 1"))


@pytest.mark.parametrize(("frequency", "given"), [("BME", None), ("BME", "BM"), ("BMS", None), ("BQE", "BQE-DEC")])
@pytest.mark.quick_sample
def test_forecasts_continue_on_business_days(frequency, given):
    times = pd.date_range("2010-01-01", periods=68, freq=frequency)
    assert list(forecast(times[:60], frequency=given)["time"]) == list(times[60:])


def test_a_holiday_may_move_the_end_of_a_month():
    times = pd.date_range("2016-01-01", periods=78, freq="BME")
    trading = times[:70].to_series().replace({pd.Timestamp("2018-03-30"): pd.Timestamp("2018-03-29")})
    assert list(forecast(trading.to_numpy())["time"]) == list(times[70:])


def test_two_business_days_of_one_month_are_refused():
    times = pd.date_range("2016-01-01", periods=60, freq="BME").insert(26, pd.Timestamp("2018-03-29"))
    with pytest.raises(DataError, match="regularly spaced"):
        forecast(times)


def test_a_short_series_follows_the_business_days_of_the_others():
    times = pd.date_range("2015-01-01", "2024-05-01", freq="BMS")
    forecasts = forecast(times.append(times[-4:]), ["a"] * len(times) + ["b"] * 4)
    assert forecasts.groupby("shop")["time"].first().tolist() == [pd.Timestamp("2024-06-03")] * 2


def test_a_stored_forecaster_keeps_its_series_apart():
    rows = pd.DataFrame({"shop": ["a"] * 30 + ["b"] * 30, "time": [*range(30)] * 2, "sales": np.arange(60.0)})
    spec = sparkdl.TimeSeries("shop", "time", "sales", horizon=1)
    model = sparkdl.fit(
        rows, "forecaster", spec, training={"epochs": 1, "steps_per_epoch": 1, "dashboard": False}, workers=1
    )
    del model.data.spec.task.state["normalizes_keys"]
    assert model.forecast(rows.replace({"b": "a "}))["shop"].tolist() == ["a", "a "]
