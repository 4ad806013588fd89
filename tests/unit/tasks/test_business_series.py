"""Forecasts of series as businesses keep them: long seasons, spikes, rare sales, and other shapes of table."""

from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import TimeSeries
from sparkdl._base.versions import create_dataframe
from sparkdl.apps.forecasting.combination import CombinationWeights
from sparkdl.apps.forecasting.outliers import remove_spikes
from sparkdl.apps.forecasting.task import Forecasting
from sparkdl.apps.forecasting.trend import forecast_trend
from sparkdl.apps.forecasting.windows import cut_windows
from sparkdl.config import from_dict, to_dict
from sparkdl.errors import ConfigError
from sparkdl.tasks.groups import collect
from tests.support.commands import require_success

pytestmark = pytest.mark.usefixtures("one_core")

SPEC = TimeSeries("id", "t", "y", horizon=7)
BRIEFLY = {"workers": 1, "training": {"epochs": 1}}
DAYS = pd.date_range("2024-01-01", periods=100)


def tabulate(times, values):
    return pd.concat(
        (pd.DataFrame({"id": f"s{i}", "t": times, "y": y}) for i, y in enumerate(values)), ignore_index=True
    )


def draw_noise(count, length, level=100.0):
    return np.random.default_rng(0).normal(level, 2, (count, length))


def fit(rows, spec=SPEC):
    return sparkdl.fit(rows, "forecaster", spec, **BRIEFLY)


@pytest.fixture
def without_spark(monkeypatch):
    """Keep the commands from using a session that another test has started."""
    for module in ("_engine", "commands.predict"):
        monkeypatch.setattr(f"sparkdl.cli.{module}.is_spark_requested", lambda _: False)


@pytest.fixture(scope="module")
def model():
    return fit(tabulate(DAYS, draw_noise(30, 100)))


@pytest.mark.parametrize(
    ("end", "is_high"),
    [
        ("2023-11-27", lambda days: days.month == 12),
        ("2023-12-21", lambda days: (days.month == 12) & (days.day == 24)),
        ("2023-11-19", lambda days: (days.month == 11) & (days.day_of_week == 3) & (days.day > 21) & (days.day < 29)),
        ("2023-02-24", lambda days: days.is_month_end),
    ],
    ids=["December", "December 24", "fourth Thursday", "month end"],
)
@pytest.mark.quick_sample
def test_the_calendar_is_learned_without_columns(model, end, is_high):
    days = pd.date_range("2019-01-01", end)
    result = model.forecast(tabulate(days, draw_noise(1, len(days)) + 100 * is_high(days)))
    expected = 100 + 100 * is_high(pd.DatetimeIndex(result.t))
    assert expected.max() == 200
    np.testing.assert_allclose(result.prediction, expected, atol=25)


@pytest.mark.parametrize("age", [1, 2, 7, 20, 360])
def test_one_spike_does_not_move_the_forecasts(model, age):
    values = draw_noise(1, 1200)
    values[0, -age] = 1000
    result = model.forecast(tabulate(pd.date_range("2020-01-01", periods=1200), values), quantiles=[0.1, 0.9])
    np.testing.assert_allclose(result[["p10", "prediction", "p90"]], 100, atol=10)


def test_steps_recurring_peaks_and_rare_sales_are_no_spikes():
    t = np.arange(70)
    values = draw_noise(4, 70) + 900 * np.array([t >= 40, t >= 68, t % 7 == 3, t < 0])
    values[3] = 50 * (t == 30)
    np.testing.assert_array_equal(remove_spikes(values, 7), values)


def test_the_trend_follows_a_growing_season_across_gaps():
    t = np.arange(132)
    truth = (50 + 2 * t) * (1 + 0.3 * np.sin(t * np.pi / 6))
    history = np.where(np.random.default_rng(0).random(120) < 0.05, np.nan, truth[:120] + draw_noise(1, 120, 0))
    np.testing.assert_allclose(forecast_trend(history, 12, 12).median[0], truth[120:], rtol=0.04)


@pytest.mark.long
def test_rare_sales_have_sound_means_and_quantiles():
    rng = np.random.default_rng(0)
    rates = np.repeat([0.03, 0.3, 100], [200, 60, 40])
    rows = tabulate(DAYS, rng.poisson(rates[:, None], (300, 100)))
    rows.loc[3, "y"] = -1
    result = fit(rows).forecast(rows, quantiles=[0.1, 0.999], mean=True)
    rate = result.id.str[1:].astype(int).map(dict(enumerate(rates)))
    assert result.groupby(rate)["mean"].mean().to_dict() == pytest.approx({r: r for r in rates}, rel=0.2)
    assert result.prediction[rate == 0.03].median() < 0.01
    assert (result.p99_9[rate == 0.03] >= 1).mean() > 0.9
    assert 115 < result.p99_9[rate == 100].median() < 160
    assert result.p10[result.id != "s0"].min() == 0


@pytest.mark.long
def test_a_random_walk_does_not_beat_its_last_value():
    rows = tabulate(DAYS, draw_noise(60, 100, 0).cumsum(axis=1))
    verdict = fit(rows).verdict
    assert verdict.beats_baseline is False
    assert "chance explains" in verdict.warnings[0]
    assert verdict.metrics["mase"] < 1.1 * verdict.baseline["mase"]


def test_the_trend_of_random_walks_is_as_good_as_their_last_value():
    walks = draw_noise(400, 169, 0).cumsum(axis=1)
    past, actual = np.split(walks, [156], axis=1)
    error = np.abs(forecast_trend(past, 52, 13).median - actual).mean()
    assert error < 1.04 * np.abs(past[:, -1:] - actual).mean()


@pytest.mark.parametrize(
    ("season", "length", "known", "noise"),
    [(7, 140, [0, 2, 4], 0.5), (7, 10, range(7), 0.5), (52, 104, range(52), 3.0), (4, 8, range(4), 0.0)],
    ids=["three weekdays", "ten days", "two noisy years", "two exact years"],
)
def test_the_guard_against_walks_keeps_a_season_with_few_changes(season, length, known, noise):
    t = np.arange(length + season)
    truth = np.where(np.isin(t % season, known), 10 * np.sin(2 * np.pi * t / season), np.nan)
    history = truth[:length] + noise / 2 * draw_noise(50, length, 0)
    guarded, plain = (forecast_trend(history, season, season, expects_walks=each).median for each in (True, False))
    assert np.nanmean(np.abs(guarded - truth[length:])) <= 1.05 * np.nanmean(np.abs(plain - truth[length:])) + 1e-9


def test_a_series_that_repeats_exactly_is_forecast_exactly():
    values = np.tile(np.resize([20.0, 21, 22, 21, 28, 34, 25], 107), (4, 1))
    rows = tabulate(DAYS, values[:, :100])
    np.testing.assert_allclose(fit(rows).forecast(rows).prediction, values[:, 100:].ravel(), atol=1e-6)


def test_a_wild_network_that_is_right_once_by_chance_gets_little_weight():
    # The trend forecasts 0 and the network 4, so a quarter of the network nearly hits the value 0.9.
    z = np.array([[[4.0], [0.0], [0.0]]])
    y = np.array([[0.9, 0.0, 0.0, 0.0, 1.0, 1.0, 1.0]])
    shares = {}
    for horizons in (1, 100):
        metric = CombinationWeights(horizons)
        sums = np.zeros(metric.accumulator_size(z.shape[1:]))
        metric.update(sums, z, z, y, np.ones(1))
        shares[horizons] = metric.result(sums)[0]
    assert shares[1] < 0.01
    assert shares[100] == pytest.approx(0.25, abs=0.01)


def test_the_network_corrects_the_last_value_of_a_walk_and_the_last_season_of_a_cycle(model):
    values = np.array([draw_noise(1, 100, 0)[0].cumsum(), 30 * (np.arange(100) % 7) + draw_noise(1, 100)[0]])
    task = Forecasting(replace(SPEC, horizon=3), model.bound_task.state)
    panel = task._build_panel(pa.table(tabulate(DAYS, values)), np.array([0, 100, 200]))
    (windows,) = cut_windows(panel, task.state, np.arange(2), panel.ends)
    to_last, to_season = (np.abs(windows.base - each).sum(axis=1) for each in (windows.last, windows.naive))
    assert (to_last < to_season).tolist() == [True, False]


def test_closed_hours_and_days_are_zero_but_random_gaps_are_not():
    hours = pd.date_range("2024-03-04", "2024-04-06 12:00", freq="h", tz="Europe/Berlin")
    rows = tabulate(hours, draw_noise(2, len(hours)))

    def is_open(times):
        return times.dt.hour.between(9, 17) & (times.dt.day_of_week < 6)

    rows = rows[np.where(rows.id == "s0", is_open(rows.t), np.random.default_rng(1).random(len(rows)) < 0.7)]
    result = fit(rows, replace(SPEC, horizon=48)).forecast(rows, quantiles=[0.9])
    assert (result.p90 > 50).tolist() == (is_open(result.t) | (result.id == "s1")).tolist()


def test_a_weekday_without_transactions_is_zero_while_sales_grow():
    growing = draw_noise(3, 100) * np.linspace(1, 3, 100) ** 2
    rows = tabulate(DAYS, growing)
    is_open = {"s0": DAYS.day_of_week != 5, "s1": np.random.default_rng(1).random(100) < 0.8, "s2": DAYS[0] == DAYS}
    rows = rows[np.concatenate([*is_open.values()])]
    spec = replace(SPEC, frequency="D", aggregate="sum")
    options = {"quantiles": [0.9], "mean": True}
    for result in fit(rows, spec).forecast(rows, **options), sparkdl.backtest(rows, spec, 2, **options, **BRIEFLY):
        active = result[result.id != "s2"]
        is_closed = (active.id == "s0") & (active.t.dt.day_of_week == 5)
        for name in ("prediction", "mean", "p90"):
            assert (active[name] == 0).tolist() == is_closed.tolist()


def test_other_shapes_of_table_give_the_same_forecasts(model, tmp_path):
    rows = tabulate(DAYS, draw_noise(2, 100))
    expected = model.forecast(rows)

    def forecast(data, **fields):
        task = Forecasting(replace(SPEC, **fields), model.bound_task.state)
        return task.forecast(model._network, task.open_frame(data)).to_pandas(date_as_object=False)

    wide = rows.pivot(index="t", columns="id", values="y")
    spaced = rows.to_csv(index=False, columns=["t", "id", "y"]).replace(",", ", ") + ", , \n\n"
    (tmp_path / "spaced.csv").write_text(spaced)
    results = [
        forecast(rows.assign(shop=1), series=["shop", "id"]),
        forecast(wide.rename_axis(None), series=None, target=["s0", "s1"]).rename(columns={"series": "id"}),
        forecast(rows.set_index(["id", "t"])),
        forecast(rows.reindex(range(203))),
        forecast(tmp_path / "spaced.csv"),
        forecast(rows[:100].drop(columns="id"), series=None).assign(id="s0"),
    ]
    for result in results:
        pd.testing.assert_frame_equal(result[list(expected)], expected[: len(result)], check_dtype=False)
    assert [len(result) for result in results] == [14] * 5 + [7]


@pytest.mark.parametrize(("frequency", "how"), [("D", "sum"), ("W", "sum"), ("M", "sum"), ("6h", "mean")])
def test_transactions_are_aggregated_as_pandas_does(frequency, how, spark):
    rng = np.random.default_rng(0)
    times = pd.Timestamp("2024-01-01") + pd.to_timedelta([*rng.integers(0, 182 * 86400, 299), 182 * 86400 - 1], "s")
    rows = pd.DataFrame({"id": np.where(times < "2024-04-01", "early", "late"), "t": times, "y": rng.random(300)})
    starts = rows.t.dt.floor("6h") if how == "mean" else rows.t.dt.to_period(frequency).dt.start_time
    expected = rows.groupby(["id", starts]).y.agg(how)
    task = Forecasting(replace(SPEC, frequency=frequency, aggregate=how))
    result = task.open_long_rows(rows).to_pandas().set_index(["id", "t"]).y
    pd.testing.assert_series_equal(result[result > 0], expected, check_index_type=False)
    if how == "sum":
        assert result["early"].index[-1] == starts.max()
        assert result.notna().all()
    if frequency == "W":
        on_spark = collect(task.open_long_rows(create_dataframe(spark, pa.table(rows)))).to_pandas()
        np.testing.assert_allclose(on_spark.sort_values(["id", "t"]).y, result)


@pytest.mark.long
@pytest.mark.usefixtures("without_spark")
def test_a_wide_table_of_transactions_in_a_backtest_and_on_the_command_line(tmp_path):
    times = pd.date_range("2024-01-01", periods=240, freq="6h")
    rows = pd.DataFrame({"t": times, "tea": draw_noise(1, 240)[0], "rice": 5.0})
    spec = TimeSeries(None, "t", ["tea", "rice"], 7, frequency="D", aggregate="sum")
    result = sparkdl.backtest(rows, spec, 1, **BRIEFLY).groupby("series")
    assert result.prediction.mean().to_dict() == pytest.approx(result.actual.mean().to_dict(), rel=0.02)
    rows.to_csv(tmp_path / "sales.csv", index=False)
    options = ("--time", "t", "--label", "tea", "--label", "rice", "--horizon", 7)
    options += ("--frequency", "D", "--aggregate", "sum")
    require_success("train", "--data", tmp_path / "sales.csv", *options, "--output", tmp_path / "model")
    require_success("predict", tmp_path / "model", tmp_path / "sales.csv", tmp_path / "out.csv", "--mean")
    means = pd.read_csv(tmp_path / "out.csv").groupby("series")["mean"].mean()
    assert means.to_dict() == pytest.approx({"tea": 400, "rice": 20}, rel=0.02)


def test_the_section_may_omit_the_series():
    config = from_dict({"data": {"train": "a.csv"}, "timeseries": {"time": "t", "target": ["a", "b"], "horizon": 3}})
    assert config.timeseries == TimeSeries(None, "t", ("a", "b"), 3)
    assert from_dict(to_dict(config)) == config
    with pytest.raises(ConfigError, match="aggregate needs a frequency"):
        replace(SPEC, aggregate="sum")


def test_a_fit_of_an_earlier_release_keeps_its_rules(model):
    saved = model.bound_task.to_json()
    earlier = {k: v for k, v in saved["state"].items() if k not in ("is_robust", "is_rarely_negative", "time_format")}
    task = model.bound_task.limit_state(saved | {"state": earlier})
    assert task.state == earlier
    examples = task.make_training_examples(pa.table(tabulate(DAYS, draw_noise(1, 100))))
    assert len(examples["targets"][0]) == SPEC.horizon + 3


@pytest.mark.parametrize(
    ("stamps", "end", "frequency", "last"),
    [
        ("D", "2024-06-11", "W", "2024-06-03"),
        ("D", "2024-06-15", "W", "2024-06-03"),
        ("D", "2024-06-16", "W", "2024-06-10"),
        ("B", "2024-06-14", "W", "2024-06-10"),
        ("D", "2024-02-20", "M", "2024-01-01"),
        ("D", "2023-02-28", "M", "2023-02-01"),
        ("MS", "2023-02-01", "Q", "2022-10-01"),
        ("MS", "2023-03-01", "Q", "2023-01-01"),
        ("h", "2024-06-11 12:00", "D", "2024-06-10"),
        ("h", "2024-06-11 21:00", "D", "2024-06-11"),
        ("bh", "2024-06-14 16:00", "B", "2024-06-14"),
    ],
)
def test_an_incomplete_last_step_has_no_value(stamps, end, frequency, last):
    rows = pd.DataFrame({"id": "s", "t": pd.date_range(end=end, periods=200, freq=stamps), "y": 1.0})
    for how in ("sum", "mean"):
        result = Forecasting(replace(SPEC, frequency=frequency, aggregate=how)).open_long_rows(rows).to_pandas()
        assert result.dropna().t.max() == pd.Timestamp(last), how


@pytest.mark.parametrize(
    ("stamps", "start", "frequency", "first"),
    [
        ("D", "2024-06-03", "W", "2024-06-03"),
        ("D", "2024-06-06", "W", "2024-06-10"),
        ("B", "2024-06-03", "W", "2024-06-03"),
        ("D", "2024-02-01", "M", "2024-02-01"),
        ("D", "2024-02-15", "M", "2024-03-01"),
        ("h", "2024-06-03 02:00", "D", "2024-06-03"),
        ("h", "2024-06-03 15:00", "D", "2024-06-04"),
    ],
)
def test_an_incomplete_first_step_has_no_sum(stamps, start, frequency, first):
    rows = pd.DataFrame({"id": "s", "t": pd.date_range(start, periods=200, freq=stamps), "y": 1.0})
    result = Forecasting(replace(SPEC, frequency=frequency, aggregate="sum")).open_long_rows(rows).to_pandas()
    assert result.dropna().t.min() == pd.Timestamp(first)


@pytest.mark.parametrize("zone", [None, "America/Chicago"])
@pytest.mark.parametrize(
    ("frequency", "gaps"),
    [
        ("12h", ["2024-02-07 00:00", "2024-02-07 12:00"]),
        ("D", ["2024-02-07"]),
        ("W", ["2024-02-05"]),
        ("M", ["2024-02"]),
    ],
)
def test_steps_with_a_lost_day_are_gaps_instead_of_low_sums(frequency, gaps, zone):
    times = pd.date_range("2024-01-01", "2024-03-31 23:00", freq="h", tz=zone)
    rows = pd.DataFrame({"id": "s", "t": times[(times.month != 2) | (times.day != 7)], "y": 1.0})
    spec = replace(SPEC, frequency=frequency, aggregate="sum", lost_days=[pd.Timestamp("2024-02-07")])
    result = Forecasting(spec).open_long_rows(rows).to_pandas()
    if zone and frequency == "12h":  # such steps follow UTC
        gaps = ["2024-02-06 18:00", "2024-02-07 06:00", "2024-02-07 18:00"]
    assert result.t[result.y.isna() & (result.t.dt.month == 2)].tolist() == [pd.Timestamp(t, tz=zone) for t in gaps]
    assert result.y.min() > 0


def test_lost_days_are_checked_and_follow_the_excluded_partitions():
    summed = replace(SPEC, frequency="D", aggregate="sum")
    skipped = summed.with_skipped_partitions(["2024-2-7", 20240101, "2024-03-05 07:00:00", "north", 6])
    assert skipped.lost_days == ("2024-01-01", "2024-02-07", "2024-03-05")
    with pytest.raises(ConfigError, match="lost_days must be dates"):
        replace(summed, lost_days=["7 February"])
    with pytest.raises(ConfigError, match="lost_days needs aggregate"):
        replace(SPEC, lost_days=["2024-02-07"])


def test_partitions_are_no_lost_days_unless_they_and_the_times_are_dates():
    summed = replace(SPEC, frequency="D", aggregate="sum")
    assert summed.with_skipped_partitions([20240100, 20240231, "1234-56-78", 20240229]).lost_days == ("2024-02-29",)
    counted = replace(summed, frequency="2")
    rows = pd.DataFrame({"id": "s", "t": range(8), "y": 1.0})
    task = Forecasting(counted).with_skipped_partitions(["2024-02-07"])
    assert task.open_long_rows(rows)["y"].to_pylist() == [2] * 4
    with pytest.raises(ConfigError, match="lost_days needs a frequency with a unit"):
        replace(counted, lost_days=["2024-02-07"])


def test_fine_tuning_upgrades_a_model_of_an_earlier_release(model):
    earlier = {k: v for k, v in model.bound_task.state.items() if k not in ("is_robust", "is_rarely_negative")}
    rows = pa.table(tabulate(DAYS, draw_noise(1, 100)))
    assert Forecasting(SPEC).fit_state(rows, Forecasting(SPEC, earlier)).state["is_robust"]


def test_a_forecast_starts_with_an_incomplete_week():
    rows = tabulate(DAYS, draw_noise(3, 100))  # ends on a Tuesday
    rows.loc[len(rows)] = "new", DAYS[-1], 5.0
    result = fit(rows, replace(SPEC, horizon=2, frequency="W", aggregate="sum")).forecast(rows)
    assert result.t.tolist() == [DAYS[-2], DAYS[-2] + pd.Timedelta(weeks=1)] * 3
    np.testing.assert_allclose(result.prediction, 700, rtol=0.03)


@pytest.mark.long
@pytest.mark.usefixtures("without_spark")
def test_the_command_line_can_say_how_to_read_ambiguous_dates(tmp_path):
    days = pd.date_range("2024-01-01", periods=12).strftime("%d/%m/%Y")
    tabulate(days, draw_noise(5, 12)).to_csv(tmp_path / "sales.csv", index=False)
    options = ("--series", "id", "--time", "t", "--label", "y", "--horizon", 1, "--time-format", "day-first")
    require_success("train", "--data", tmp_path / "sales.csv", *options, "--output", tmp_path / "model")
    forecasts = sparkdl.load(tmp_path / "model").forecast(tmp_path / "sales.csv")
    assert str(forecasts["t"][0]).startswith("2024-01-13")
