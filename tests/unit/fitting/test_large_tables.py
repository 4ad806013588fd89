"""The defaults that follow a large table: chosen target statistics, their budget, and the validation share."""

from __future__ import annotations

import copy
from contextlib import closing
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, DataSpec
from sparkdl.api.sources import materialize_shards
from sparkdl.apps.tabular import _statistic_groups
from sparkdl.apps.tabular import defaults as tabular
from sparkdl.columns.category_dropout import CategoryDropout
from sparkdl.columns.target_statistics import COUNT_SCALE
from sparkdl.data import Number, ShardReader, Time
from sparkdl.data.info import get_statistics
from sparkdl.errors import ConfigError
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.defaults import holdout
from sparkdl.fitting.defaults.components import FitComponents
from sparkdl.fitting.defaults.large_batch import scale_to_large_batches
from sparkdl.fitting.shards.dataset import read_data
from tests.support.lakes import Nights
from tests.support.scoring import predict_with_onnx

pytestmark = pytest.mark.usefixtures("one_core")

FEATURES = ["when", "site", "line", "noise"]
START = pd.Timestamp("2024-03-01")
DAILY = np.random.default_rng(1).normal(size=(60, 12))
TIMETABLE = np.random.default_rng(2).normal(size=(24, 12, 3))
BRIEF = {"epochs": 1, "batch_size": 2048}
ONE_STEP = {"epochs": 1, "steps_per_epoch": 1, "batch_size": 32}
ONE_BAG = {"name": "tabular", "bags": 1}
TINY = ONE_BAG | {"members": 1, "hidden": 8, "dim": 2}


@pytest.fixture(scope="module", autouse=True)
def _count_few_rows_as_many():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sparkdl.fitting.defaults.columns.LARGE_TABLE_ROWS", 5000)
        patch.setattr(_statistic_groups, "MIN_PROBES", 1000)
        yield


def draw(seed, rows=12_000, days=range(30)):
    """Draw a label that depends on the day at a site, and on the hour of the day at a site's line."""
    rng = np.random.default_rng(seed)
    day = rng.choice(days, rows)
    minute, site, line, noise = rng.integers([1440, 12, 3, 5], size=(rows, 4)).T
    when = START + pd.to_timedelta(1440 * day + minute, "min")
    y = DAILY[day, site] + TIMETABLE[minute // 60, site, line] + rng.normal(0, 0.3, rows)
    return pd.DataFrame({"when": when, "site": site.astype(str), "line": line, "noise": noise, "y": y})


ROWS = draw(0)
NEW = draw(1, 1000)
LATER = draw(2, 1000, range(45, 60))


def build_spec(changes):
    columns = dict.fromkeys(FEATURES[1:], "category")
    return DataSpec(**{"features": FEATURES, "label": "y", "task": "regression", "columns": columns, **dict(changes)})


def read(rows, spec=(), valid=None, workers=1):
    """Return the description of the data that a fit would train on."""
    request = resolve_arguments(rows, build_spec(spec), FitSettings("tabular"), valid=valid, workers=workers)
    with read_data(request) as dataset:
        return dataset.shards.info


def fit(rows, spec=(), net=ONE_BAG, **options):
    options = {"training": {"epochs": 3, "batch_size": 256}, "workers": 1, **options}
    return sparkdl.fit(rows, net, build_spec(spec), **options)


def fit_inputs(rows, spec=(), **options):
    """Fit a tiny network for one step, for tests that only look at its inputs."""
    return fit(rows, spec, TINY, training=ONE_STEP, **options)


def list_groups(info):
    statistics = get_statistics(info)
    return [] if statistics is None else statistics.describe_groups()


def has_periods(info):
    return bool(get_statistics(info).columns_with_periods)


def encode(model, rows):
    return model.scorer.apply_to_preprocessed_rows(lambda x: x, pa.table(rows).to_batches())


def measure(model, rows):
    return np.mean((model.predict(rows).ravel() - rows["y"]) ** 2)


@pytest.fixture(scope="module")
def model():
    return fit(ROWS)


@pytest.mark.long
def test_the_combinations_that_predict_the_label_are_chosen(model):
    assert set(list_groups(model.data)[:2]) == {"site x when by 1 d", "site x line x when by 1 h of the day"}
    assert measure(model, NEW) < 0.5 * measure(fit(ROWS, {"target_statistics": False}), NEW)


def test_a_row_reads_the_rows_of_its_day_and_site(model):
    statistics = get_statistics(model.data)
    x = encode(model, NEW)
    group = list_groups(model.data).index("site x when by 1 d")
    counts = np.expm1(x[:, 2 * (group - len(statistics.groups))] / COUNT_SCALE).round()
    everything = ROWS.groupby([ROWS.when.dt.date, "site"]).size()[list(zip(NEW.when.dt.date, NEW.site, strict=True))]
    assert (counts <= everything).all()
    assert counts.sum() / everything.sum() == pytest.approx(model.data.train_rows / len(ROWS), abs=0.01)


def test_later_times_fall_back_to_the_calendar(model):
    assert measure(model, LATER) < 1.5  # the days' effects have the variance 1, and so have the hours'


def test_training_marks_some_rows_as_later_and_hides_their_periods_and_their_season(model):
    x = encode(model, NEW)
    changed = x.copy()
    CategoryDropout(model.data, 0).apply(changed, np.arange(len(x)), 0)
    is_blurred = changed[:, 4] != x[:, 4]
    assert is_blurred.mean() == pytest.approx(0.06, abs=0.02)
    assert changed[is_blurred, 6].all()
    np.testing.assert_array_equal(changed[~is_blurred, :8], x[~is_blurred, :8])
    np.testing.assert_array_equal(changed[:, :4], x[:, :4])
    assert np.ptp(changed[is_blurred, 5]) > 1.5  # a month of rows says nothing about the season
    group = list_groups(model.data).index("site x when by 1 d") - len(list_groups(model.data))
    assert not changed[is_blurred, 2 * group].any()


def test_without_the_mark_training_hides_the_periods_and_the_date_of_a_quarter_of_the_rows(monkeypatch):
    monkeypatch.setattr("sparkdl.fitting.shards.later_rows.MIN_ROWS", np.inf)
    model = fit_inputs(ROWS)
    x = encode(model, NEW)
    changed = x.copy()
    CategoryDropout(model.data, 0).apply(changed, np.arange(len(x)), 0)
    is_blurred = changed[:, 4] != x[:, 4]  # the sine of the day of the year
    assert is_blurred.mean() == pytest.approx(0.25, abs=0.05)
    np.testing.assert_array_equal(changed[:, :4], x[:, :4])  # the hour and the weekday
    days = (np.arctan2(changed[:, 4], changed[:, 5]) - np.arctan2(x[:, 4], x[:, 5])) * 365.25 / (2 * np.pi)
    assert np.abs(days).max() == pytest.approx(30 / 2, abs=0.5)
    group = list_groups(model.data).index("site x when by 1 d") - len(list_groups(model.data))
    assert not changed[is_blurred, 2 * group].any()


def test_several_times_look_later_in_the_same_rows():
    rows = ROWS.assign(end=ROWS.when + pd.Timedelta(hours=2))
    trained = fit_inputs(rows, {"features": ["when", "end", "site"], "columns": {}})
    x = encode(trained, rows[:1000])
    changed = x.copy()
    CategoryDropout(trained.data, 0).apply(changed, np.arange(len(x)), 0)
    assert (changed[:, 4] != x[:, 4]).any()
    np.testing.assert_array_equal(changed[:, 4] != x[:, 4], changed[:, 11] != x[:, 11])


def test_large_collinear_numbers_do_not_break_the_choice():
    big = 1e9 + ROWS.noise * 1e8
    spec = {"features": [*FEATURES, "a", "b"], "numbers": Number(scale="none")}
    info = read(ROWS.assign(a=big, b=big), spec)
    assert "site x when by 1 d" in list_groups(info)


def test_an_encoder_that_was_pickled_without_frequencies_is_saved(model):
    encoder = copy.copy(model.data.preprocess)
    del vars(encoder)["frequencies"]
    assert "frequencies" not in replace(encoder).to_json()


def test_a_time_of_day_that_only_names_a_visit_is_not_trusted():
    def draw_visits(seed, days):
        visits = draw(seed, 1500, days)
        visits["site"] = np.random.default_rng(seed).integers(200, size=len(visits)).astype(str)
        return pd.concat([visits.assign(noise=item) for item in range(5)], ignore_index=True)

    info = read(draw_visits(0, range(30)), {"period_statistics": False, "target_statistics": True})
    assert "site x when by 10 min of the day" not in list_groups(info)


def test_the_rows_of_a_fit_learn_the_time_of_day_from_other_days(model):
    def read_inputs(rows):
        shards = materialize_shards(rows, model.data.evaluation_spec, preprocess=model.data.preprocess, workers=1)
        with shards as (_, written), closing(ShardReader(written.handles[0], model.data)) as reader:
            return next(reader.iter_training_batches(len(rows)))

    statistics = get_statistics(model.data)
    batch = read_inputs(draw(7, 3000, [3]))
    statistics.with_totals(statistics.count([batch])).refresh(batch[0])
    counts = batch[0][:, -2 * len(statistics.groups) :: 2]
    assert not counts[:, list_groups(model.data).index("site x line x when by 1 h of the day")].any()
    assert counts[:, list_groups(model.data).index("site x when by 1 d")].all()


@pytest.mark.long
def test_periods_are_left_out_if_they_cannot_help_or_are_unwanted():
    later = read(ROWS, valid=draw(3, 2000, range(45, 60)))
    unwanted = read(ROWS, {"period_statistics": False})
    timeless = read(ROWS, {"columns": {"when": Time(trend=False), "line": "category"}})
    too_fine = read(ROWS, {"statistics_budget_mb": 0.01})
    assert not any(map(has_periods, (later, unwanted, timeless)))
    assert "site x when by 1 d" not in list_groups(too_fine)


@pytest.mark.parametrize("valid_fraction", [0.0, pytest.param(0.4, marks=pytest.mark.long)])
def test_random_labels_get_no_statistics(valid_fraction):
    rows = draw(4, 60_000)
    rows["y"] = np.random.default_rng(0).normal(size=len(rows))
    assert not list_groups(read(rows, {"valid_fraction": valid_fraction}))


def test_a_pair_is_found_among_identifiers_with_more_values():
    rng = np.random.default_rng(0)
    rows = pd.DataFrame({f"c{i}": rng.integers(3000 if i > 1 else 15, size=8000) for i in range(10)})
    names = list(rows)
    rows["y"] = rng.normal(size=(15, 15))[rows.c0, rows.c1]
    spec = {"features": names, "columns": dict.fromkeys(names, "category")}
    assert list_groups(read(rows, spec))[0] == "c0 x c1"


def test_groups_beyond_the_budget_are_named(caplog):
    info = read(ROWS, {"statistics_budget_mb": 0.05, "period_statistics": False})
    totals = get_statistics(info).totals
    assert 0 < 16 * len(totals.cells) <= 50_000
    assert "site x line x when by 1 h of the day" in caplog.text
    assert "data.statistics_budget_mb = 0.05" in caplog.text
    with pytest.raises(ConfigError, match=r"data\.statistics_budget_mb must be"):
        DataSpec(FEATURES, "y", statistics_budget_mb=0)


def test_all_ways_of_scoring_agree(model, tmp_path):
    odd = [None, "1969-12-31 23:30", "1700-01-01 08:00", "2200-01-01 08:00", "2024-03-02"]
    rows = pd.concat([NEW[:50], LATER[:5], NEW[:5].assign(when=pd.to_datetime(odd, format="ISO8601"))])
    table = pa.table(rows.astype({"when": "datetime64[us]"}))
    expected = model.predict(table)
    model.save(tmp_path / "model")
    np.testing.assert_array_equal(sparkdl.load(tmp_path / "model").predict(table), expected)
    for row, y in zip(table.to_pylist(), expected, strict=True):
        assert model._predictor.encoder.encode(row) is not None
        np.testing.assert_allclose(model.predict(row).ravel(), y, atol=1e-4)
    model.save_onnx(tmp_path / "model.onnx")
    np.testing.assert_allclose(predict_with_onnx(tmp_path / "model.onnx", table), expected, atol=1e-3)


def test_explanations_credit_the_time(model):
    baseline = NEW[FEATURES].iloc[0].to_dict()
    rows = pd.DataFrame([baseline | {"when": START + pd.Timedelta(hours=77)}])
    found = model.explain(rows, baseline=baseline)
    np.testing.assert_allclose(found.values[0, 0] + found.baseline, model.predict(rows).ravel(), atol=1e-4)
    np.testing.assert_allclose(found.values[0, 1:], 0, atol=1e-4)


def test_the_choice_and_the_sums_do_not_depend_on_the_workers_or_the_jobs(model, monkeypatch):
    monkeypatch.setattr("sparkdl.fitting.shards.label_sums.JOB_VALUES", 70_000)
    monkeypatch.setattr(sparkdl.columns.target_statistics, "TABLE_CHUNK", 100)
    other = fit_inputs(ROWS[::-1], workers=3)
    np.testing.assert_array_equal(encode(other, NEW), encode(model, NEW))
    assert get_statistics(other.data).to_json() == get_statistics(model.data).to_json()


def test_fine_tuning_learns_later_periods(model, tmp_path):
    model.save(tmp_path / "model")
    tuned = fit(draw(5, 6000, range(45, 60)), weights=tmp_path / "model")
    assert measure(tuned, LATER) < 0.5 * measure(model, LATER)


@pytest.mark.parametrize(
    ("rows", "members", "hidden", "batch_size"),
    [(10**6, 2, 128, 8192), (3 * 10**6, 1, 160, 16_384), (10**7, 1, 224, 32_768), (10**9, 1, 256, 131_072)],
)
def test_the_network_and_the_updates_follow_the_rows(model, rows, members, hidden, batch_size):
    info = replace(model.data, train_counts=(rows,))
    sizes = tabular.select_hyperparameters(info)
    assert (sizes.members, sizes.hidden) == (members, hidden)
    given = FitComponents(None, None, None, sparkdl.Training(), ())
    chosen = tabular.fill_components(info, given)
    scaled = scale_to_large_batches(
        chosen, given, info, model.model, tabular.choose_batch_rule(info), is_warm_start=False
    )
    assert scaled.training.batch_size == batch_size


def test_a_small_model_with_dropout_is_fine_tuned_on_many_rows(monkeypatch, tmp_path):
    rows = ROWS.assign(y=ROWS.y > 0)[:1200]
    spec = {"features": FEATURES[1:], "task": "classification"}
    small = fit(rows[:600], spec, training=BRIEF)
    small.save(tmp_path / "model")
    monkeypatch.setattr(tabular, "GROWTH_ROWS", 800)
    assert fit(rows, spec, training=BRIEF).model.net != small.model.net
    assert fit(rows, spec, training=BRIEF, weights=tmp_path / "model").model.net == small.model.net


def test_the_validation_share_is_capped_also_in_a_resumed_fit(monkeypatch, tmp_path):
    class Stop(Callback):
        def epoch_end(self, run, logs):
            run.stop("interrupted")

    monkeypatch.setattr(holdout, "MAX_ROWS", 250)
    rows = ROWS[:6000]
    options = {"net": TINY, "training": ONE_STEP | {"epochs": 2}}
    whole = fit(rows, **options)
    assert whole.data.spec.valid_fraction == 0.042
    assert whole.data.train_rows + whole.data.valid_rows == len(rows)
    fit(rows, checkpoints=tmp_path, callbacks=[Stop()], **options)
    np.testing.assert_array_equal(fit(rows, checkpoints=tmp_path, **options).predict(NEW), whole.predict(NEW))


@pytest.mark.parametrize("spec", [{"valid_fraction": 0.15}, {"key": "when"}, {"handle_invalid": "skip"}], ids=str)
def test_a_share_that_is_set_or_whose_rows_cannot_be_counted_is_not_capped(spec, monkeypatch):
    monkeypatch.setattr(holdout, "MAX_ROWS", 10)
    assert read(ROWS[:200], spec).spec.valid_fraction == 0.15


@pytest.mark.long
def test_retraining_keeps_only_statistics_that_later_rows_find(tmp_path):
    days = {day: pa.table(draw(day, 6000, range(15 * day - 15, 15 * day))) for day in (1, 2, 3)}
    data = {"features": FEATURES, "columns": dict.fromkeys(FEATURES[1:], "category")}
    nights = Nights(tmp_path, days, data=data, model={"members": 1, "hidden": 32}, training=BRIEF)
    for day in (2, 3):
        nights.run(day, force=True)
        assert "site x line x when by 1 h of the day" in list_groups(nights.production.data)
        assert not has_periods(nights.production.data)


def test_spark_chooses_the_same_statistics_and_split(spark, monkeypatch):
    monkeypatch.setattr(holdout, "MAX_ROWS", 1200)
    df = spark.createDataFrame(ROWS).selectExpr("cast(`when` AS timestamp_ntz) `when`", "site", "line", "noise", "y")
    on_spark, local = (fit(rows, workers=2, training=BRIEF) for rows in (df, ROWS))
    assert on_spark.data.spec.valid_fraction == 0.1
    assert get_statistics(on_spark.data).to_json() == get_statistics(local.data).to_json()
