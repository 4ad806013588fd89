"""The forecaster: time grids, windows, the loss, forecasts and backtests."""

import runpy
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import TimeSeries, nn
from sparkdl._base.versions import create_dataframe
from sparkdl.apps.forecasting.frequency import parse_frequency
from sparkdl.apps.forecasting.loss import MISSING, ForecastLoss
from sparkdl.apps.forecasting.task import Forecasting
from sparkdl.errors import ConfigError, DataError
from sparkdl.tasks.lifecycle import Network
from tests.support.commands import require_success
from tests.support.spark_processes import ROOT

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = TimeSeries("id", "t", "y", horizon=7)
BRIEFLY = {"workers": 1, "training": {"epochs": 2}}


def make_sales(series=20, days=90, seed=0):
    rng = np.random.default_rng(seed)
    rows = pd.MultiIndex.from_product(
        [[f"s{i:02}" for i in range(series)], pd.date_range("2024-01-01", periods=days)], names=["id", "t"]
    ).to_frame(index=False)
    level = np.repeat(10.0 ** rng.uniform(0, 4, series), days)
    return rows.assign(y=level * (3 + (rows.t.dt.day_of_week >= 5) + 0.2 * rng.normal(size=len(rows))))


def prepare(rows, spec=SPEC):
    table = pa.Table.from_pandas(rows, preserve_index=False)
    return Forecasting(spec).fit_state(table, None), table


def forecast_untrained(rows, spec=SPEC):
    """A new network outputs zeros, which gives the seasonal naive forecast for a series that repeats."""
    task, table = prepare(rows, spec)
    shape = (len(task.make_training_examples(table)["window"][0]),)
    model = nn.Model(task.build_network(None), ForecastLoss(), shape)
    net = Network(model, model.init(np.random.default_rng(0), np.float32))
    return task, task.forecast(net, table).to_pandas()


@pytest.fixture(scope="module")
def model():
    return sparkdl.fit(make_sales(), "forecaster", SPEC, **BRIEFLY)


@pytest.mark.parametrize(
    ("end", "frequency", "zone", "season"),
    [
        ("2024-03-31 05:00", "h", "Europe/Berlin", 24),
        ("2024-10-27 05:00", "h", "Europe/Berlin", 24),
        ("2024-10-28 01:00", "15min", "Europe/Berlin", 96),
        ("2024-03-12", "D", "America/New_York", 7),
        ("2024-11-20", "D", "America/New_York", 7),
        ("2024-04-03", "D", "Europe/London", 7),
        ("2024-03-05", "B", None, 5),
        ("2024-04-14", "W", "Europe/Berlin", 52),
        ("2024-05-31", "ME", None, 12),
        ("2024-11-30", "ME", "Europe/Berlin", 12),
        ("2024-05-01", "MS", None, 12),
        ("2024-06-30", "QE", None, 4),
        ("2024-01-01", "YS", None, 1),
    ],
)
def test_future_times_equal_those_of_pandas(end, frequency, zone, season):
    times = pd.date_range(end=end, periods=47, freq=frequency, tz=zone)
    rows = pd.DataFrame({"id": 1, "t": times[:-7], "y": np.arange(40.0)}).drop([3, 20, 21])
    task, result = forecast_untrained(rows.sample(frac=1, random_state=0))
    assert task.state["season"] == season
    assert result.t.tolist() == times[-7:].tolist()


@pytest.mark.parametrize(
    "times",
    [
        [pd.Timestamp("2022-01-30") + pd.DateOffset(months=i) for i in range(27)],
        pd.date_range("2024-02-01", periods=45, tz="UTC").tz_convert("America/New_York"),
        pd.date_range("2020-01-01", periods=30, freq="MS", tz="UTC").tz_convert("America/New_York"),
        pd.date_range("2024-02-01", periods=30).date,
        pd.date_range("2024-02-01", periods=30).strftime("%Y-%m-%d"),
        np.arange(100, 250, 5),
    ],
    ids=["30th", "utc days", "utc months", "dates", "strings", "integers"],
)
def test_other_kinds_of_times_are_continued(times):
    rows = pd.DataFrame({"id": 1, "t": times[:-7], "y": np.arange(len(times) - 7.0)})
    assert forecast_untrained(rows)[1].t.tolist() == list(times[-7:])


@pytest.mark.parametrize(
    ("pattern", "season"), [(np.sin(np.arange(12) * np.pi / 6), 12), ([0, 0, 0, 3, 0], 5), ([0], 1)]
)
def test_the_season_of_integer_times_comes_from_the_values(pattern, season):
    series, t = np.divmod(np.arange(1200), 120)
    y = np.resize(pattern, 1200) + 0.05 * t + np.random.default_rng(0).normal(0, 0.1, (10, 120)).cumsum(axis=1).ravel()
    assert prepare(pd.DataFrame({"id": series, "t": t, "y": y}))[0].state["season"] == season


def test_missing_rows_do_not_shorten_the_season():
    t = np.flatnonzero(np.random.default_rng(0).random(600) > 0.15)
    assert prepare(pd.DataFrame({"id": 1, "t": t, "y": np.sin(t * np.pi / 12)}))[0].state["season"] == 24


def test_short_noise_has_no_season():
    noise = np.random.default_rng(0).normal(size=(10, 60))
    assert {prepare(pd.DataFrame({"id": 1, "t": range(60), "y": y}))[0].state["season"] for y in noise} == {1}


@pytest.mark.parametrize(("frequency", "pattern"), [("MS", "%Y%m"), ("D", "%Y%m%d"), ("W-MON", "%G%V")])
def test_dates_written_as_integers_are_continued(frequency, pattern):
    times = pd.date_range(end="2021-01-25", periods=67, freq=frequency).strftime(pattern).astype(int)
    rows = pd.DataFrame({"id": 1, "t": times[:-7], "y": 1.5})
    assert forecast_untrained(rows)[1].t.tolist() == times[-7:].tolist()
    assert prepare(rows, replace(SPEC, frequency="1"))[0].state["frequency"]["unit"] == "integer"


DAYS = pd.date_range("2024-02-10", periods=47)
MONTHS = pd.date_range("2020-01-01", periods=47, freq="MS")
HOURS = pd.date_range("2024-02-10", periods=47, freq="h")
QUARTERS = pd.period_range("2012Q1", periods=47, freq="Q")
WEEKS = pd.date_range(end="2021-01-25", periods=47, freq="W-MON")


@pytest.mark.parametrize(
    ("written", "expected"),
    [
        (DAYS.strftime("%d/%m/%Y"), DAYS.astype(str)),
        (DAYS.strftime("%m/%d/%y"), DAYS.astype(str)),
        (DAYS.strftime("%d %b %Y"), DAYS.astype(str)),
        (DAYS.tz_localize("America/New_York").astype(str), DAYS.astype(str)),
        (DAYS.tz_localize("Europe/Berlin").shift(30, "D").tz_convert("UTC"),) * 2,
        (MONTHS.strftime("%d.%m.%Y"), MONTHS.astype(str)),
        (MONTHS.strftime("%d/%m/%Y"), MONTHS.astype(str)),
        (MONTHS.strftime("%b %Y"), MONTHS.astype(str)),
        (HOURS.strftime("%Y-%m-%d %I:%M %p"), HOURS.astype(str)),
        (QUARTERS.astype(str),) * 2,
        (QUARTERS.strftime("Q%q %Y"),) * 2,
        (WEEKS.strftime("%G-W%V"),) * 2,
    ],
    ids=lambda times: str(times[0]),
)
def test_times_in_other_formats_are_continued(written, expected):
    rows = pd.DataFrame({"id": 1, "t": written[:-7], "y": np.arange(40.0)})
    result = forecast_untrained(rows.sample(frac=1, random_state=0), replace(SPEC, season=1))[1]
    assert result.t.tolist() == list(expected[-7:])
    assert result.prediction.tolist() == [39] * 7


def test_ambiguous_dates_need_a_format():
    rows = pd.DataFrame({"id": 1, "t": pd.date_range("2024-03-01", periods=12).strftime("%d/%m/%Y"), "y": 1.0})
    with pytest.raises(DataError, match=r"could be day-first or month-first\. Set time_format"):
        prepare(rows)
    assert forecast_untrained(rows, replace(SPEC, time_format="day-first"))[1].t[0] == "2024-03-13"


@pytest.mark.parametrize(
    ("name", "usual"), [("H", "h"), ("15T", "15min"), ("W-SUN", "W"), ("QE-DEC", "Q"), ("A", "Y"), ("YS-JAN", "Y")]
)
def test_the_frequency_names_of_pandas(name, usual):
    assert parse_frequency(name) == parse_frequency(usual)


def test_a_series_of_a_lower_frequency_is_named():
    monthly = pd.DataFrame({"id": "rent", "t": pd.date_range("2023-01-01", periods=15, freq="MS"), "y": 1.0})
    rows = pd.concat([make_sales(2), monthly])
    with pytest.raises(DataError, match="series 'rent' has a row only every 28 steps"):
        forecast_untrained(rows)
    assert len(forecast_untrained(rows, replace(SPEC, frequency="D"))[1]) == 3 * 7


@pytest.mark.long
def test_pandas_periods_are_times(model):
    rows = make_sales(1)
    pd.testing.assert_frame_equal(model.forecast(rows.assign(t=rows.t.dt.to_period("D"))), model.forecast(rows))


@pytest.mark.long
def test_the_intervals_of_single_series_cover_later_values(caplog):
    spec = replace(SPEC, horizon=12)
    months = pd.date_range("2000-01-01", periods=240, freq="MS")
    covered = []
    for y in np.random.default_rng(0).normal(size=(8, 240)).cumsum(axis=1):
        rows = pd.DataFrame({"id": 1, "t": months, "y": y + 3 * np.sin(months.month * np.pi / 6)})
        result = sparkdl.backtest(rows, spec, 10, quantiles=[0.1, 0.9], workers=1, training={"epochs": 10})
        covered.append(result.actual.between(result.p10, result.p90).mean())
    assert 0.75 < np.mean(covered) < 0.96
    assert "the quantiles are rough" in caplog.text


def test_gaps_take_the_value_of_an_earlier_season():
    rows = pd.DataFrame({"id": 1, "t": pd.date_range("2024-01-01", periods=21), "y": np.arange(21.0)})
    season = 1000 * np.arange(7)
    rows["y"] += np.tile(season, 3)
    rows.loc[16, "y"] = None
    predicted = forecast_untrained(rows.drop([8, 15]))[1].prediction
    np.testing.assert_allclose(predicted - season, [14, 1, 9, 17, 18, 19, 20], atol=1e-6)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda rows: pd.concat([rows, rows[100:101]]), "one row per time; series 's01' has several for 2024-01-11"),
        (
            lambda rows: rows.assign(t=rows.t + pd.to_timedelta(5 * (rows.index == 100), "h")),
            "regularly spaced; series 's01' has 2024-01-11 05:00",
        ),
        (
            lambda rows: rows.assign(t=rows.t + pd.to_timedelta(np.random.default_rng(0).integers(0, 9999, 270), "s")),
            "regularly spaced; series 's00'",
        ),
        (lambda rows: rows.assign(y=rows.y.where(rows.index != 200, np.inf)), "finite; series 's02'"),
        (lambda rows: rows.assign(y="many"), "'y' must hold numbers"),
        (lambda rows: rows.assign(t=0.5), "'t' must hold timestamps"),
        (lambda rows: rows.assign(t=rows.t.astype(str).where(rows.index != 95, "9999-12-31")), "9999.* for id 's01'"),
        (lambda rows: rows.assign(t=rows.t.astype(str).where(rows.index != 95, "soon")), "one format.*'soon'"),
        (lambda rows: rows[:0], "must have values"),
    ],
)
def test_invalid_rows_are_named(change, message):
    with pytest.raises(DataError, match=message):
        sparkdl.fit(change(make_sales(3)), "forecaster", SPEC, **BRIEFLY)


def test_training_windows_do_not_see_the_held_out_values():
    rows = make_sales(200, 30)
    changed = rows.assign(y=rows.y.where(rows.t < "2024-01-24", 0.0))
    task, table = prepare(rows)
    one, other = (task.make_training_examples(each).to_pandas() for each in (table, prepare(changed)[1]))
    assert one.is_valid.sum() == 200
    for column in ("window", "targets"):
        np.testing.assert_array_equal(*(np.stack(each[column][~each.is_valid]) for each in (one, other)))


def test_a_few_windows_per_series_cover_all_origins_together(monkeypatch):
    monkeypatch.setattr("sparkdl.apps.forecasting.task.STORED_VALUES", 1)
    rows = make_sales(100).assign(y=np.tile(np.random.default_rng(0).random(90), 100))
    task, table = prepare(rows)
    examples = task.make_training_examples(table).to_pandas().query("not is_valid")
    assert len(examples) == 8 * 100
    assert len(np.unique(np.stack(examples.window), axis=0)) > 50


def test_the_gradient_of_the_loss_equals_finite_differences():
    rng = np.random.default_rng(0)
    z, direction = rng.normal(size=(2, 5, 3, 4))
    y = np.column_stack([rng.normal(size=(5, 4)), [0.5, 1, 2, 0, 1], np.ones((5, 2))])
    y[0, 1] = MISSING
    w = rng.random(5)
    loss = ForecastLoss()
    gradient = loss(z, y, w)[2]
    slope = (loss(z + 1e-6 * direction, y, w)[0] - loss(z - 1e-6 * direction, y, w)[0]) / 2e-6
    assert (gradient * direction).sum() == pytest.approx(slope)
    assert not gradient[0, :, 1].any()


@pytest.mark.long
def test_forecasts_follow_the_scale_and_ignore_other_series(model):
    rows = make_sales(4, seed=1)
    columns = ["p2_5", "p10", "prediction", "p90"]
    expected = model.forecast(rows, quantiles=[0.025, 0.1, 0.9])[columns]
    assert (np.diff(expected, axis=1) > 0).all()
    scaled = model.forecast(rows.assign(y=1e6 * rows.y - 1e9)[::-1], quantiles=[0.025, 0.1, 0.9])[columns]
    np.testing.assert_allclose((scaled + 1e9) / 1e6, expected, rtol=1e-5)
    np.testing.assert_allclose(model.forecast(rows[:90]).prediction, expected.prediction[:7], rtol=1e-5)


@pytest.mark.long
def test_short_constant_and_zero_series():
    days = pd.date_range("2024-01-01", periods=40)
    odd = {"one": [4.0], "three": [1.0, 2.0, 3.0], "flat": [0.1] * 40, "zero": [0.0] * 40, "rare": [0, 0, 0, 0, 9] * 8}
    rows = pd.concat(pd.DataFrame({"id": name, "t": days[: len(y)], "y": y}) for name, y in odd.items())
    fitted = sparkdl.fit(pd.concat([rows, make_sales(3)]), "forecaster", SPEC, **BRIEFLY)
    result = fitted.forecast(rows, quantiles=[0.1]).set_index("id")
    assert (result[["prediction", "p10"]] >= 0).all(axis=None)
    for name in ("one", "flat", "zero"):
        np.testing.assert_allclose(result.loc[name, ["prediction", "p10"]], odd[name][0])
    with pytest.raises(DataError, match="series 'one' has none"):
        fitted.forecast(rows.assign(y=rows.y.where(rows.id != "one")))


@pytest.mark.long
def test_mase_and_coverage_on_new_series(model):
    rows = make_sales(100, seed=2)
    past = rows[rows.t < rows.t.max() - pd.Timedelta(days=6)]
    scored = rows.assign(naive=rows.y.shift(7)).merge(model.forecast(past, quantiles=[0.1, 0.9]))
    scale = scored.id.map(past.groupby("id").y.diff(7).abs().groupby(past.id).mean())
    metrics = model.evaluate(rows, workers=1)
    assert metrics["mase"] == pytest.approx(((scored.y - scored.prediction).abs() / scale).mean(), rel=1e-4)
    simple = model.bound_task.backtest(model._network, pa.table(rows), [7], None, {}).to_pandas()
    errors = simple[["trend", "seasonal_naive", "last_value"]].sub(simple.actual, axis=0).abs().div(scale, axis=0)
    assert errors.seasonal_naive.mean() == pytest.approx(((scored.y - scored.naive).abs() / scale).mean())
    assert metrics["baseline_mase"] == pytest.approx(errors.mean().min(), rel=1e-4)
    assert metrics["coverage_80"] == pytest.approx(scored.y.between(scored.p10, scored.p90).mean())
    assert 0.75 < metrics["coverage_80"] < 0.85
    plots = model.report(rows).fits[0]["evaluation"]["plots"]
    assert plots[0]["lines"][1]["y"] == pytest.approx(scored.prediction[:7].tolist(), rel=1e-5)


@pytest.mark.long
def test_future_columns_are_used_and_required(tmp_path, monkeypatch):
    # The command would otherwise use a session that another test has started.
    monkeypatch.setattr("sparkdl.cli.commands.predict.is_spark_requested", lambda _: False)
    rows = make_sales()
    rows["offer"] = np.random.default_rng(1).choice(["none", "half price"], len(rows), p=[0.8, 0.2])
    rows = rows.assign(y=rows.y * np.where(rows.offer == "none", 1, 2), size=rows.id.str[-1].astype(int))
    is_late = rows.t > rows.t.max() - pd.Timedelta(days=7)
    past = rows[~is_late]
    planned = rows[is_late][["id", "t", "offer"]]
    fitted = sparkdl.fit(past, "forecaster", replace(SPEC, static=["size"], future=["offer"]), **BRIEFLY)
    result = fitted.forecast(past, future=planned)
    assert np.abs(result.prediction / rows.y[is_late].to_numpy() - 1).mean() < 0.12
    pd.testing.assert_frame_equal(fitted.forecast(pd.concat([past, planned])), result)
    with pytest.raises(DataError, match=r"'offer'.*series 's01' has no value for 2024-03-26"):
        fitted.forecast(past, future=planned.drop(planned.index[9]))
    fitted.save(tmp_path / "model")
    past.to_csv(tmp_path / "past.csv", index=False)
    planned.to_csv(tmp_path / "plan.csv", index=False)
    options = ("--future", tmp_path / "plan.csv", "--quantiles", "0.9")
    require_success("predict", tmp_path / "model", tmp_path / "past.csv", tmp_path / "out.csv", *options)
    written = pd.read_csv(tmp_path / "out.csv")
    assert list(written) == ["id", "t", "prediction", "p90"]
    np.testing.assert_allclose(written.prediction, result.prediction, rtol=1e-5)


@pytest.mark.long
def test_no_value_after_a_cutoff_influences_its_forecast():
    rows = make_sales(5)
    rows = rows[(rows.id != "s00") | (rows.t < "2024-03-20")]

    def run(table):
        return (
            sparkdl.backtest(table, SPEC, 2, quantiles=[0.9], **BRIEFLY).set_index("cutoff").sort_index(kind="stable")
        )

    result = run(rows)
    assert result.index.value_counts().to_dict() == {pd.Timestamp("2024-03-16"): 31, pd.Timestamp("2024-03-23"): 28}
    actual = rows.set_index(["id", "t"]).y
    assert result.actual.tolist() == actual[list(zip(result.id, result.t, strict=True))].tolist()
    assert result.seasonal_naive.tolist() == actual.shift(7)[list(zip(result.id, result.t, strict=True))].tolist()
    changed = run(rows.assign(y=rows.y.where(rows.t <= "2024-03-16", -1e9)))
    pd.testing.assert_frame_equal(*(each.loc["2024-03-16"].drop(columns="actual") for each in (result, changed)))
    own_ends = sparkdl.backtest(rows, SPEC, 1, per_series=True, **BRIEFLY)
    assert own_ends.groupby("id").size().tolist() == [7] * 5


def test_spark_forecasts_local_days_across_daylight_saving_time(model, spark):
    rows = make_sales(2, 66)
    rows["t"] = rows.t.dt.tz_localize("America/New_York")
    zone = spark.conf.get("spark.sql.session.timeZone")
    spark.conf.set("spark.sql.session.timeZone", "America/New_York")
    try:
        result = model.forecast(create_dataframe(spark, pa.table(rows))).toPandas().sort_values(["id", "t"])
    finally:
        spark.conf.set("spark.sql.session.timeZone", zone)
    assert result.t.tolist() == 2 * pd.date_range("2024-03-07", periods=7).tolist()
    np.testing.assert_allclose(result.prediction, model.forecast(rows).prediction, rtol=1e-5)


@pytest.mark.long
def test_series_ids_of_csv_files_keep_their_leading_zeros(model, tmp_path):
    make_sales(2).replace({"s00": "07", "s01": "7"}).to_csv(tmp_path / "sales.csv", index=False)
    assert model.forecast(tmp_path / "sales.csv")["id"].unique().to_pylist() == ["07", "7"]


@pytest.mark.long
def test_invalid_arguments(model):
    with pytest.raises(ConfigError, match="quantiles must be numbers"):
        model.forecast(make_sales(1), quantiles=[90])
    with pytest.raises(ConfigError, match="cutoffs"):
        sparkdl.backtest(make_sales(1), SPEC, 0)
    with pytest.raises(DataError, match="first cutoff"):
        sparkdl.backtest(make_sales(1), SPEC, 20)
    with pytest.raises(ConfigError, match="frequency"):
        replace(SPEC, frequency="fortnight")
    with pytest.raises(ConfigError, match="distinct"):
        replace(SPEC, future="y")


@pytest.mark.long
def test_the_example_runs(capsys):
    results = runpy.run_path(str(ROOT / "examples" / "forecast.py"))["errors"].mean()
    assert results["prediction"] < 0.7 * results["seasonal_naive"]
    assert "best simple forecast" in capsys.readouterr().out


def test_counts_without_their_zeros_are_refused():
    sales = np.random.default_rng(0).poisson(0.8, 200)
    rows = pa.table({"day": np.datetime64("2024-01-01") + np.arange(200), "sales": sales})
    sold = rows.filter(sales > 0)
    with pytest.raises(ConfigError, match='aggregate="sum" and frequency="1D"'):
        Forecasting(TimeSeries(None, "day", "sales", 7)).fit_state(sold, None)
    for stray in (np.nan, -1, 0):
        spoiled = sold.set_column(1, "sales", pa.array(np.append(stray, sales[sales > 0][1:])))
        with pytest.raises(ConfigError, match="hardly ever 0"):
            Forecasting(TimeSeries(None, "day", "sales", 7)).fit_state(spoiled, None)
    future = pa.table({"day": np.datetime64("2024-01-01") + np.arange(200, 300), "sales": pa.nulls(100, pa.int64())})
    with pytest.raises(ConfigError, match="hardly ever 0"):
        Forecasting(TimeSeries(None, "day", "sales", 7)).fit_state(pa.concat_tables([sold, future]), None)
    for aggregate in ("sum", "mean"):
        spec = TimeSeries(None, "day", "sales", 7, frequency="D", aggregate=aggregate)
        assert Forecasting(spec).fit_state(sold, None).state["season"] == 7
    amounts = sold.set_column(1, "sales", pa.array(sales[sales > 0] + 20))
    for table in (amounts, rows.filter(np.arange(200) % 9 > 0)):
        assert Forecasting(TimeSeries(None, "day", "sales", 7)).fit_state(table, None).state["season"] == 7
