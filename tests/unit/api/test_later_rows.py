"""The table model on rows after its training period, and validation by time."""

import logging
import signal
import threading
from dataclasses import replace

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import Callback, EarlyStopping
from sparkdl.apps.tabular import backtest, bags
from sparkdl.data.info import find_ordering_time, get_statistics
from sparkdl.data.stats import time_split
from sparkdl.errors import ConfigError, DataError, SparkdlError
from sparkdl.fitting.run import refit
from sparkdl.train import TimeBudget
from sparkdl.train.interrupt import INTERRUPTED
from sparkdl.tuning import fit_ensemble, search

pytestmark = pytest.mark.usefixtures("one_core")

ONE = {"name": "tabular", "bags": 1, "hidden": 32, "members": 1}
SPEC = sparkdl.DataSpec(["x", "date"], "y", task="regression")
BY_TIME = replace(SPEC, valid_time="date")


def make_rows(days=100, per_day=20):
    """The label is x plus a level that each four days draw again, so only rows of those days can learn the level."""
    rng = np.random.default_rng(0)
    day = np.repeat(np.arange(days), per_day)
    x = rng.normal(size=len(day))
    y = x + rng.normal(size=days)[day // 4]
    return pd.DataFrame({"x": x, "date": pd.Timestamp("2024-01-01") + pd.to_timedelta(day, "D"), "y": y})


ROWS = make_rows()


def fit(rows=ROWS, spec=SPEC, net=ONE, epochs=2, **options):
    training = {"epochs": epochs, **options.pop("training", {})}
    return sparkdl.fit(rows, net, spec, training=training, workers=1, **options)


def fit_one_step(*arguments, **options):
    return fit(*arguments, epochs=1, training={"batch_size": len(ROWS)}, **options)


@pytest.fixture(scope="module")
def model():
    return fit(net=ONE | {"hidden": 64}, epochs=12)


@pytest.mark.long
def test_later_rows_get_no_level_of_a_single_day():
    model = fit(net={"name": "tabular", "bags": 1}, epochs=25)
    days = pd.Timestamp("2024-04-10") + pd.to_timedelta(np.arange(120), "D")
    later = model.predict(pd.DataFrame({"x": 0.0, "date": days}))
    known = model.predict(ROWS.assign(x=0.0))
    assert np.sqrt(np.mean(later**2)) < 0.6 < known.std()


def test_the_verdict_estimates_the_loss_on_later_rows_and_names_the_setting(model, tmp_path):
    verdict = model.verdict
    assert (verdict.time_column, verdict.is_by_time) == ("date", False)
    assert verdict.later_metrics["mse"] > 1.5 * verdict.metrics["mse"]
    assert verdict.later_metrics["mse"] < verdict.later_baseline["mse"]
    assert "data.valid_time = 'date'" in verdict.warnings[-1]
    assert "latest rows by 'date'" in str(verdict).splitlines()[0]
    days = [point[0] for point in verdict.later_curve]
    assert len(days) > 5
    assert 0 < days[0] < days[-1] < 17
    model.save(tmp_path / "model")
    loaded = sparkdl.load(tmp_path / "model")
    assert loaded.verdict == verdict
    assert loaded.report().fits[0]["verdict"]["later_curve"]
    later = ROWS[:3].assign(date=pd.Timestamp("2025-01-01"))
    np.testing.assert_allclose(loaded.predict(later), model.predict(later), rtol=1e-5)


@pytest.mark.long
def test_onnx_marks_later_rows_from_the_trend_of_its_sidecar(model, tmp_path):
    import onnxruntime

    model.save_onnx(tmp_path / "model.onnx")
    feature, _ = find_ordering_time(model.data)
    trend = feature.describe_onnx_input()["trend"]
    dates = np.array(["2024-02-01", "2024-04-09", "2024-04-09T00:00:01", "2030-01-01"], "datetime64[us]")
    times = dates.view("i8")
    cycles = feature.encode(times)[:, :-2]
    inputs = {"x": np.zeros((4, 1)), "date": np.column_stack([cycles, np.interp(times, *trend.values())])}
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    (exported,) = session.run(None, {name: values.astype(np.float32) for name, values in inputs.items()})
    assert feature.encode(times)[:, -2].tolist() == [0, 0, 1, 1]
    np.testing.assert_allclose(
        exported.ravel(), model.predict(pd.DataFrame({"x": 0.0, "date": dates})).ravel(), atol=1e-4
    )


@pytest.mark.long
@pytest.mark.parametrize("is_marked", [False, True])
def test_a_bare_file_of_weights_is_fine_tuned_with_the_inputs_that_it_has(is_marked, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sparkdl.fitting.shards.later_rows.MIN_ROWS", 0 if is_marked else np.inf)
        fit(epochs=1).save(tmp_path / "model")
    tuned = fit(weights=tmp_path / "model" / "weights.safetensors", epochs=1)
    assert (find_ordering_time(tuned.data) is not None) == is_marked


def test_two_years_keep_the_season_of_later_rows_but_not_their_year():
    feature, _ = find_ordering_time(fit_one_step(make_rows(days=1200, per_day=1)).data)
    values = np.repeat(feature.encode(np.array(["2025-08-01"], "datetime64[us]").view("i8")), 500, axis=0)
    blurred = feature.blur_dates(values, np.random.default_rng(0).uniform(-1, 1, 500))
    assert np.ptp(feature.estimate_times(blurred)) > 700 * 86_400e6
    assert 0.1 < np.abs(blurred - values)[:, 4:6].max() < 2 * np.pi * 22 / 365


@pytest.mark.long
def test_a_label_that_does_not_depend_on_the_time_gets_no_warning():
    rows = ROWS.assign(y=ROWS.x + np.random.default_rng(1).normal(size=len(ROWS)))
    verdict = fit(rows, epochs=5).verdict
    assert verdict.later_metrics["mse"] == pytest.approx(1, abs=0.25)
    assert not verdict.warnings


def test_the_latest_time_orders_the_rows_and_a_birth_date_never_does():
    rows = ROWS.assign(joined=ROWS.date - pd.Timedelta(days=400), birthDate=ROWS.date + pd.Timedelta(days=1))
    assert fit_one_step(rows, replace(SPEC, features=["joined", "date", "birthDate"])).verdict.time_column == "date"
    verdict = fit_one_step(rows, replace(SPEC, features=["x", "birthDate"])).verdict
    assert (verdict.time_column, verdict.later_metrics) == (None, {})


def test_neither_a_future_time_nor_a_rare_one_orders_the_rows():
    renewal = ROWS.date + pd.Timedelta(days=365 * 60)
    rows = ROWS.assign(renewal=renewal, closed=ROWS.date.where(ROWS.date > "2024-03-28"))
    assert fit_one_step(rows, replace(SPEC, features=["renewal", "closed", "date"])).verdict.time_column == "date"


@pytest.mark.parametrize("placeholders", [1, 400])
@pytest.mark.quick_sample
def test_a_placeholder_is_not_the_end_of_the_period(placeholders):
    rows = ROWS.astype({"date": "datetime64[us]"})
    rows.loc[rows.sample(placeholders, random_state=0).index, "date"] = np.datetime64("9999-12-31")
    model = fit_one_step(rows)
    times = np.array(["2024-04-01", "2024-06-01"], "datetime64[us]").view("i8")
    assert find_ordering_time(model.data)[0].encode(times)[:, -2].tolist() == [0, 1]
    assert 10 < model.verdict.later_curve[-1][0] < 17
    assert fit_one_step(rows, BY_TIME).verdict.rows == pytest.approx(0.15 * (len(rows) - placeholders), abs=15)


def test_later_validation_rows_are_their_own_estimate():
    verdict = fit_one_step(ROWS[:1700], valid=ROWS[1700:]).verdict
    assert (verdict.later_metrics, verdict.later_rows) == (verdict.metrics, 300)
    assert "valid_time" not in "".join(verdict.warnings)


def test_the_backtest_trains_no_longer_than_the_model(monkeypatch):
    networks = []
    train = backtest.train_network
    monkeypatch.setattr(backtest, "train_network", lambda *args: networks.append(train(*args)) or networks[0])
    model = fit(epochs=5, training={"steps_per_epoch": 2, "batch_size": 32})
    assert 0 < networks[0].updates <= model.updates


def test_rows_whose_labels_have_not_arrived_are_not_the_latest():
    rows = ROWS.assign(y=ROWS.y.where(ROWS.index < 1600))
    assert fit_one_step(rows, replace(BY_TIME, handle_invalid="skip")).verdict.rows == 240


@pytest.mark.parametrize("times", [ROWS.date, ROWS.date.dt.day_of_year], ids=["timestamps", "numbers"])
def test_the_gap_is_left_out_of_the_first_stage_only(times, monkeypatch):
    stages = []
    combine = refit.combine_stages
    monkeypatch.setattr(refit, "combine_stages", lambda *models: stages.extend(models) or combine(*models))
    model = fit_one_step(ROWS.assign(date=times), replace(BY_TIME, valid_gap=10))
    assert [(each.data.train_rows, each.data.valid_rows) for each in stages] == [(75 * 20, 15 * 20), (100 * 20, 0)]
    assert np.isfinite(model.predict(ROWS.assign(date=times)[:2])).all()


@pytest.mark.parametrize("options", [{"valid_gap": 85}, {"valid_gap": -1}, {"valid_gap": 1, "valid_time": None}])
def test_an_impossible_gap_is_refused(options):
    with pytest.raises(SparkdlError, match=f"valid_gap.*{options['valid_gap']}"):
        fit(spec=replace(BY_TIME, **options))


def test_a_gap_before_a_validation_set_is_refused():
    with pytest.raises(ConfigError, match="valid_gap = 5 applies to"):
        fit_one_step(ROWS[:1700], replace(BY_TIME, valid_gap=5), valid=ROWS[1700:])


@pytest.mark.long
def test_a_time_budget_leaves_one_network_in_both_stages():
    options = {"workers": 1, "callbacks": [TimeBudget(1e6)]}
    budgeted = sparkdl.fit(ROWS[:600], {"name": "tabular", "hidden": 8}, BY_TIME, **options)
    assert budgeted.verdict.is_refitted
    assert not any(name.startswith("concat") for name in budgeted.model.layout.shapes())


@pytest.mark.long
def test_both_stages_start_from_the_weights_of_a_module():
    import torch

    module = torch.nn.Linear(1, 1)
    spec = replace(BY_TIME, features=["x"], standardize_target=False)
    model = fit(spec=spec, net=module, epochs=1, optimizer={"name": "sgd", "lr": 1e-9})
    np.testing.assert_allclose(
        model.predict(ROWS[:5]).ravel(), module.weight.item() * ROWS.x[:5] + module.bias.item(), atol=1e-4
    )


def test_fine_tuning_gets_no_estimate(model, tmp_path):
    model.save(tmp_path / "model")
    tuned = fit_one_step(net="tabular", weights=tmp_path / "model")
    assert find_ordering_time(tuned.data) is not None
    assert not tuned.verdict.later_metrics


def test_fine_tuning_validates_only_on_a_period_that_is_new_to_the_parent():
    parent = fit_one_step(ROWS[:1600], BY_TIME)
    splits = [fit_one_step(rows, BY_TIME, "tabular", weights=parent).verdict.split for rows in (ROWS[:1600], ROWS)]
    assert splits == ["train", "valid"]


def test_the_latest_rows_validate_and_the_final_model_learns_from_them():
    is_latest = ROWS.date >= "2024-03-26"
    rows = ROWS.assign(shop=np.where(is_latest, "new", "old"), y=ROWS.x + 3.0 * is_latest)
    model = fit(rows, replace(BY_TIME, features=["x", "shop"]), epochs=8, training={"ema_decay": 0.0})
    verdict = model.verdict
    assert (verdict.rows, verdict.is_by_time, verdict.is_refitted) == (is_latest.sum(), True, True)
    assert verdict.later_metrics == verdict.metrics
    assert verdict.metrics["mse"] > 5
    assert model.evaluate(rows[is_latest].drop(columns="date"))["mse"] < 1
    assert (model.data.train_rows, model.data.valid_rows) == (len(rows), 0)
    assert model.data.spec.valid_fraction == 0.15
    assert model.settings["data.valid_time"].value == "date"
    assert "trained again on all rows" in str(verdict)


@pytest.mark.long
def test_all_bags_train_for_the_validated_epochs():
    model = fit(spec=BY_TIME, net=ONE | {"bags": 2}, epochs=3)
    single = fit(spec=BY_TIME, epochs=3)
    assert model.params.size == 2 * single.params.size
    steps = len(ROWS) // model.settings["training.batch_size"].value
    assert model.updates - model.history[-1]["step"] in (model.saved_epoch * steps, model.saved_epoch * (steps + 1))


@pytest.mark.parametrize("form", ["date", "zoned", "text", "number", "csv"])
@pytest.mark.quick_sample
def test_any_network_validates_by_any_form_of_a_time(form, tmp_path):
    rows = ROWS[:400].sample(frac=1, random_state=0)
    times = {
        "date": rows.date.dt.date,
        "zoned": rows.date.dt.tz_localize("Asia/Tokyo"),
        "number": rows.date.dt.day_of_year,
    }
    rows = rows.assign(date=times.get(form, rows.date.dt.strftime("%Y-%m-%d")))
    rows.loc[ROWS.index[:3], "date"] = None
    if form == "csv":
        rows.to_csv(tmp_path / "rows.csv", index=False)
    spec = replace(BY_TIME, features=["x"], valid_fraction=0.25)
    assert fit_one_step(tmp_path / "rows.csv" if form == "csv" else rows, spec, "mlp").verdict.rows == 100


def test_the_cutoff_of_many_times_does_not_depend_on_their_order():
    times = np.random.default_rng(0).permutation(50_000)

    def choose(batches):
        counted = time_split.count_times(BY_TIME, (pa.record_batch({"date": batch}) for batch in batches))
        pairs = [(row["time"], row["rows"]) for found in counted for row in found.to_pylist()]
        return time_split.choose_cutoff(replace(BY_TIME, valid_fraction=0.2), pairs, pa.float64())

    assert choose(np.split(times, 5)) == choose([np.sort(times)]) == pytest.approx(40_000, abs=600)


def test_quantiles_keep_the_calibration_of_the_latest_rows():
    spec = replace(BY_TIME, task="quantile")
    model = fit_one_step(spec=spec)
    marked = ROWS.assign(is_valid=ROWS.date >= "2024-03-26")
    assert model.model.loss == fit_one_step(marked, replace(spec, valid_time=None, valid_column="is_valid")).model.loss
    assert model.data.valid_rows == 0


def test_the_final_model_keeps_the_chosen_statistics_and_counts_all_rows():
    ids = np.arange(len(ROWS)) % 200
    rows = ROWS.assign(user=[f"u{i}" for i in ids], y=ids % 7)
    statistics = get_statistics(
        fit_one_step(rows, replace(BY_TIME, features=["x", "user"], target_statistics=True)).data
    )
    assert statistics.describe_groups() == ["user"]
    assert statistics.totals.sums[:, 0].sum() == len(rows)


@pytest.mark.long
def test_a_repeated_call_resumes_both_stages(tmp_path):
    first, again = (fit(spec=BY_TIME, checkpoints=tmp_path) for _ in range(2))
    assert again.updates == 0
    np.testing.assert_array_equal(first.params, again.params)
    assert fit(spec=BY_TIME, checkpoints=tmp_path, epochs=3).verdict.is_refitted


def test_a_stopped_fit_says_that_it_lacks_the_latest_rows(caplog):
    class Stop(Callback):
        def epoch_end(self, run, logs):
            run.stop("enough")

    with caplog.at_level(logging.WARNING):
        model = fit(spec=BY_TIME, callbacks=[Stop()])
    assert "has not trained on the latest rows" in caplog.text
    assert not model.verdict.is_refitted


def test_an_interrupt_of_the_second_stage_keeps_the_first_model(monkeypatch):
    def interrupt(request, dataset):
        signal.raise_signal(signal.SIGINT)
        return plan_training(request, dataset)

    plan_training = refit.plan_training
    monkeypatch.setattr(refit, "plan_training", interrupt)
    model = fit_one_step(spec=BY_TIME, on_interrupt="return")
    assert (model.stop_reason, model.data.valid_rows) == (INTERRUPTED, 300)


@pytest.mark.long
def test_a_search_compares_on_the_latest_rows_and_trains_its_winner_on_all():
    result = search(ROWS, ONE, BY_TIME, {"optimizer.lr": [0.01, 0.02]}, training={"epochs": 1})
    assert result.model.verdict.is_refitted
    assert (result.model.verdict.rows, result.model.data.train_rows) == (300, len(ROWS))


@pytest.mark.long
def test_the_members_of_an_ensemble_train_on_the_latest_rows():
    rows = ROWS.assign(y=ROWS.x + 5 * (ROWS.date > "2024-03-27"))
    model = fit_ensemble(rows, ONE, BY_TIME, members=2, training={"epochs": 4})
    assert (model.verdict.is_refitted, model.data.train_rows) == (True, len(rows))
    assert model.evaluate(rows[-200:])["mse"] < 0.2 * model.verdict.metrics["mse"]


@pytest.mark.parametrize(
    ("rows", "options", "error", "message"),
    [
        (ROWS.assign(date=True), {}, DataError, "valid_time.*'date' has type bool"),
        (ROWS.assign(date=ROWS.date[0]), {}, DataError, "two different times"),
        (ROWS.drop(columns="date"), {}, DataError, "'date'"),
        (ROWS.assign(date=["soon", *ROWS.date[1:].astype(str)]), {}, DataError, "'date'.*ISO 8601"),
        (ROWS, {"valid": ROWS}, ConfigError, "valid_time"),
        (ROWS, {"schedule": {"name": "on_plateau"}}, ConfigError, "valid_time.*val_loss"),
    ],
    ids=["type", "constant", "missing", "unreadable", "valid", "schedule"],
)
def test_unusable_times_and_settings_are_refused(rows, options, error, message):
    with pytest.raises(error, match=message):
        fit(rows, replace(BY_TIME, features=["x"]), **options)


def test_spark_and_its_estimator_find_the_same_latest_rows(spark):
    from sparkdl.ml import NeuralNetworkRegressor

    rows = spark.createDataFrame(ROWS).repartition(3)
    estimator = NeuralNetworkRegressor(featuresCol=["x", "date"], labelCol="y", network=ONE, maxIter=1)
    verdict = estimator.setParams(data={"valid_time": "date"}).fit(rows).trained.verdict
    assert (verdict.rows, verdict.is_refitted) == (300, True)
    assert fit(rows, epochs=1).verdict.later_metrics


@pytest.mark.long
@pytest.mark.parametrize("kept_epoch", [2, 1])
def test_the_backtest_of_a_large_table_runs_beside_the_ranks_with_the_same_result(monkeypatch, kept_epoch):
    """If the fit keeps an earlier epoch than the last, the backtest is repeated with that length."""
    monkeypatch.setattr(bags, "is_large_table", lambda info: True)
    run_backtest = backtest._run_backtest
    calls = []

    def record(planned, freeze, stored, epochs, signals):
        calls.append((threading.current_thread() is threading.main_thread(), epochs))
        return run_backtest(planned, freeze, stored, epochs, signals)

    monkeypatch.setattr(backtest, "_run_backtest", record)
    best = EarlyStopping("epoch", patience=5, mode="max" if kept_epoch == 2 else "min", restore_best=True)
    beside = fit(backend="processes", strategy="allreduce", callbacks=[best])
    assert beside.saved_epoch == kept_epoch
    assert calls == [(False, 2), (True, 1)][: 3 - kept_epoch]
    after = fit(strategy="allreduce", callbacks=[replace(best)])
    assert calls[-1] == (True, kept_epoch)
    assert beside.verdict.later_metrics == pytest.approx(after.verdict.later_metrics, rel=1e-4)


@pytest.mark.long
def test_a_fit_goes_on_if_the_rows_of_an_early_backtest_cannot_be_read(monkeypatch, caplog):
    def fail(*arguments):
        raise TimeoutError("no rows")

    monkeypatch.setattr(bags, "is_large_table", lambda info: True)
    monkeypatch.setattr(backtest, "_read_sample", fail)
    model = fit(epochs=1, backend="processes", strategy="allreduce")
    assert not model.verdict.later_metrics
    assert "was not tested on later rows: TimeoutError: no rows" in caplog.text
