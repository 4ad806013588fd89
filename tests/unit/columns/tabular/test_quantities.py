"""Amounts with a unit, durations, times of day and periods as features."""

import datetime as dt
import logging

import numpy as np
import openpyxl
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data import Category, Number, Time
from sparkdl.errors import DataError
from sparkdl.read.io.quantities import count_time_units, find_unit, parse_durations, remove_unit

pytestmark = pytest.mark.usefixtures("one_core")

MINUTES = np.random.default_rng(0).integers(1, 1440, 200)
SPANS = pd.Series(pd.to_timedelta(MINUTES, "min"))


def fit(data, **options):
    """Fit on one column, on a dictionary of columns, or on a file."""
    columns = data if isinstance(data, dict) else {"x": data}
    rows = data if isinstance(data, str) else pd.DataFrame(columns | {"y": MINUTES / 60})
    spec = sparkdl.DataSpec(list(columns), "y", task="regression", **options)
    training = {"epochs": 1, "batch_size": 100, "dashboard": False}
    return sparkdl.fit(rows, {"name": "tabular", "bags": 1, "hidden": 16}, spec, training=training, workers=1)


def get_kind(model, column="x"):
    return model.data.preprocess.column_kinds[column]


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("22:20", 1340),
        ("1:02:03.5", 3723.5),
        ("12:05 AM", 300),
        ("1:05 p.m.", 47100),
        ("-0:00:30", -30),
        (str(dt.timedelta(days=2, seconds=5)), 172805),
        (str(dt.timedelta(hours=-1)), -3600),
        (str(pd.Timedelta(hours=-1)), -3600),
        (str(pd.Timedelta(hours=26)), 93600),
        (pd.Timedelta(hours=26, seconds=1.5).isoformat(), 93601.5),
        ("INTERVAL '-1 02:00:00' DAY TO SECOND", -93600),
        ("1h 30min", 5400),
        ("2 hrs, 5 mins", 7500),
        ("3 days", 259200),
        ("P3M", None),
        ("3:1", None),
        ("-", None),
        ("17", None),
    ],
)
def test_durations_are_parsed(text, seconds):
    assert parse_durations(pa.array([text, None]), "s").to_pylist() == [seconds, None]


def test_two_fields_are_hours_and_minutes_in_a_time_of_day():
    assert parse_durations(pa.array(["22:30", "22:30:00", "1:30.0"]), "h").to_pylist() == [22.5, 22.5, 0.025]


@pytest.mark.parametrize(
    ("texts", "unit", "numbers"),
    [
        (["109 min", "95min", "7"], "min", ["109", "95", "7"]),
        (["$1,250.50", "-$5", "($3)", "$-2"], "$", ["1,250.50", "-5", "-3", "-2"]),
        (["1.250,5\u00a0€", "€ 3"], "€", ["1.250,5", "3"]),
        (["USD 5", "7 USD"], "USD", ["5", "7"]),
        (["AED 799", "5 AED", "-AED1,200.50"], "AED", ["799", "5", "-1,200.50"]),
        (["ZAR 5", "ZAR 7", "SEK 3"], "ZAR", ["5", "7", "SEK 3"]),
        (["1 day", "2 days"], "day", ["1", "2"]),
        (["12.5%", "3 %"], "%", ["12.5", "3"]),
        (["5 m", "7 m", "3 ft"], "m", ["5", "7", "3 ft"]),
        (["60 km/h", "80 km/h"], "km/h", ["60", "80"]),
        (["-3°C", "\u221221 °C"], "°C", ["-3", "-21"]),
    ],
)
def test_the_unit_of_amounts_is_found_and_removed(texts, unit, numbers):
    assert find_unit(pa.array(texts)) == unit
    assert remove_unit(pa.array(texts), unit).to_pylist() == numbers


@pytest.mark.parametrize("texts", [["12A", "14B", "3C"], ["SKU 1", "SKU 2"], ["1st", "2nd", "3rd"], ["red", "5 kg"]])
def test_codes_have_no_unit(texts):
    assert find_unit(pa.array(texts)) == ""


def test_intervals_are_counted():
    intervals = pa.array([None, None, pa.MonthDayNano([1, 2, 3600 * 10**9])], pa.month_day_nano_interval())
    assert count_time_units(intervals[1:], "h").to_pylist() == [None, 33 * 24 + 1]


FORMS = {
    "clock": ([f"{m // 60:02}:{m % 60:02}" for m in MINUTES], "h", 1 / 60),
    "time": ([dt.time(m // 60, m % 60) for m in MINUTES], "h", 1 / 60),
    "timedelta": (SPANS.astype("timedelta64[ms]"), "ms", 60_000),
    "printed": ((SPANS * 10).astype(str), "s", 600),
    "minutes": ([f"{m} min" for m in MINUTES], "min", 1),
    "words": ([f"{m // 60} h {m % 60} min" for m in MINUTES], "h", 1 / 60),
    "dollars": ([f"${m * 100:,}" for m in MINUTES], "$", 100),
    "euros": ([f"{m},50 €" for m in MINUTES], "€", None),
    "thousands": ([f"{m * 100:,}" for m in MINUTES], "", 100),
}


@pytest.fixture(scope="module")
def model_of_all_forms(tmp_path_factory):
    path = tmp_path_factory.mktemp("forms") / "model"
    fit({form: values for form, (values, _, _) in FORMS.items()}).save(path)
    return sparkdl.load(path)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.quick_sample
def test_a_column_is_read_as_numbers_of_its_unit(model_of_all_forms, form):
    model = model_of_all_forms
    values, unit, factor = FORMS[form]
    assert (type(get_kind(model, form)), get_kind(model, form).unit) == (Number, unit)
    numbers = MINUTES + 0.5 if factor is None else MINUTES * factor
    row = dict.fromkeys(FORMS, 1.0)
    expected = model.predict(pd.DataFrame(row | {form: numbers}))
    assert np.ptp(expected) > 0.01
    np.testing.assert_allclose(model.predict(pd.DataFrame(row | {form: values})), expected, atol=1e-4)
    np.testing.assert_allclose(model.predict(row | {form: values[0]}), expected[:1], atol=1e-4)


def test_durations_in_other_forms_are_converted_to_the_unit_of_training(tmp_path):
    model = fit(SPANS)
    expected = model.predict(pd.DataFrame({"x": SPANS}))
    pd.DataFrame({"x": SPANS, "y": 0}).to_csv(tmp_path / "a.csv", index=False)
    for data in (pd.DataFrame({"x": SPANS.astype("timedelta64[s]")}), str(tmp_path / "a.csv")):
        np.testing.assert_allclose(model.predict(data), expected, atol=1e-4)


def test_a_model_of_plain_numbers_refuses_durations():
    with pytest.raises(DataError, match=r"'x' has type duration.* without a unit"):
        fit(MINUTES).predict(pd.DataFrame({"x": SPANS}))


def test_another_unit_is_missing_unless_the_unit_is_declared(caplog):
    weights = [f"{m} kg" for m in MINUTES]
    with caplog.at_level(logging.WARNING, "sparkdl"):
        other, missing = fit(weights).predict(pd.DataFrame({"x": ["3 lb", None]}))
    assert other == pytest.approx(missing)
    assert "such as '3 lb', are read as missing" in caplog.text
    with pytest.raises(DataError, match="3 lb"):
        fit(weights, columns={"x": Number(unit="kg")}).predict(pd.DataFrame({"x": ["5 kg", "3 lb"]}))


@pytest.mark.parametrize(
    ("texts", "unit"),
    [
        ([f"{m // 60 + 5}:{m % 60:02}" for m in MINUTES], "h"),
        ([f"{m // 60}:{m % 60:02}" for m in MINUTES[1:]] + ["1:02:10"], "s"),
    ],
    ids=["timetable", "races"],
)
@pytest.mark.quick_sample
def test_all_rows_decide_whether_a_clock_has_hours(texts, unit):
    assert get_kind(fit(texts)).unit == unit


def test_a_column_with_two_units_stays_a_category():
    assert type(get_kind(fit([f"{m} {'kg' if i % 20 else 'lb'}" for i, m in enumerate(MINUTES)]))) is Category


def test_a_stray_word_is_missing_and_named(caplog):
    columns = {form: FORMS[form][0] for form in ("clock", "minutes", "dollars", "thousands")}
    columns["stars"] = [*map(str, MINUTES % 5)]
    with caplog.at_level(logging.WARNING, "sparkdl"):
        model = fit({name: [*values[1:], "unknown"] for name, values in columns.items()})
    for name in columns:
        assert get_kind(model, name).markers == ("<any>",), name  # a word of one row is not stored
        assert f"column {name!r} is read as numbers, with 'unknown' as missing" in caplog.text


def test_the_other_columns_of_a_file_decide_what_a_comma_is(tmp_path):
    lines = [f"{m % 900 + 1},{m % 1000:03};{m},5" for m in MINUTES]
    (tmp_path / "a.csv").write_text("\n".join(["x;y", *lines, "unbekannt;1,5"]))
    assert get_kind(fit(str(tmp_path / "a.csv"))).format == "decimal-comma"


@pytest.mark.parametrize("kind", ["time", "duration"])
@pytest.mark.quick_sample
def test_cells_of_a_workbook_are_read(kind, tmp_path):
    values = FORMS["time"][0] if kind == "time" else [dt.timedelta(minutes=3 * int(m)) for m in MINUTES]
    workbook = openpyxl.Workbook()
    for row in [("x", "y"), *zip(values, MINUTES / 60, strict=True)]:
        workbook.active.append(row)
    workbook.save(tmp_path / "a.xlsx")
    model = fit(str(tmp_path / "a.xlsx"))
    assert type(get_kind(model)) is Number
    expected = model.predict(pd.DataFrame({"x": values}))
    np.testing.assert_allclose(model.predict(str(tmp_path / "a.xlsx")), expected, atol=1e-4)


@pytest.mark.parametrize(
    ("frequency", "parts"),
    [
        ("M", ("yearday",)),
        ("Q-MAR", ("yearday",)),
        ("D", ("weekday", "yearday")),
        ("h", ("hour", "weekday", "yearday")),
    ],
)
@pytest.mark.quick_sample
def test_periods_are_read_as_their_starts(frequency, parts, tmp_path):
    periods = pd.Series(
        [pd.NaT, *pd.period_range("2000-01", periods=199, freq=frequency)], dtype=f"period[{frequency}]"
    )
    pd.DataFrame({"x": periods, "y": MINUTES / 60}).to_parquet(tmp_path / "a.parquet")
    model = fit(str(tmp_path / "a.parquet"))
    assert get_kind(model) == get_kind(fit(periods)) == Time(parts, trend=True, period=periods.array.freqstr)
    expected = model.predict(pd.DataFrame({"x": periods.dt.start_time}))
    assert np.ptp(expected) > 0.01
    finer = periods.dt.asfreq("min", "start")
    for data in (str(tmp_path / "a.parquet"), pd.DataFrame({"x": periods}), pd.DataFrame({"x": finer})):
        np.testing.assert_allclose(model.predict(data), expected, atol=1e-4)
    np.testing.assert_allclose(model.predict({"x": periods[1]}), expected[1:2], atol=1e-4)


def test_periods_in_text_are_times():
    periods = pd.period_range("1970-01", periods=200, freq="Q")
    model = fit(periods.astype(str))
    expected = model.predict(pd.DataFrame({"x": periods.to_timestamp()}))
    np.testing.assert_allclose(model.predict(pd.DataFrame({"x": periods.astype(str)})), expected, atol=1e-4)


def test_a_model_that_read_periods_as_numbers_still_does():
    periods = pd.period_range("2000-01", periods=200, freq="M")
    model = fit(periods, columns={"x": Number()})
    assert type(get_kind(model)) is Number
    expected = model.predict(pd.DataFrame({"x": periods.asi8}))
    np.testing.assert_array_equal(model.predict(pd.DataFrame({"x": periods})), expected)


def test_a_folder_must_have_one_frequency(tmp_path):
    for frequency in "DM":
        periods = pd.period_range("2000-01", periods=9, freq=frequency)
        pd.DataFrame({"x": periods, "y": 1.0}).to_parquet(tmp_path / f"{frequency}.parquet")
    with pytest.raises(DataError, match=r"periods of 'D' in .*D\.parquet, but of 'M'"):
        fit(str(tmp_path))
