"""A forecaster guesses and parses its targets and covariates as a table does its columns."""

import numpy as np
import pandas as pd
import pytest

import sparkdl
from sparkdl.apps.forecasting.task import Forecasting
from sparkdl.errors import DataError

STORES, DAYS = 24, 40
SPEC = sparkdl.TimeSeries("store", "day", "sales", horizon=3, static=["area", "region"], future=["price"])


def make_rows():
    rng = np.random.default_rng(0)
    store = np.arange(STORES).repeat(DAYS)
    rows = pd.DataFrame({"store": store, "day": np.tile(pd.date_range("2024-01-01", periods=DAYS), STORES)})
    price, sales = rng.uniform(900, 1100, (2, len(rows))).round(2)
    return rows.assign(sales=sales, area=50.5 + store, region=np.array(["North", "South"])[store % 2], price=price)


def write_as_text(rows):
    formats = {"sales": "${:,.2f}", "area": "{} kg", "price": "{:,.2f} EUR"}
    return rows.assign(**{name: rows[name].map(each.format, na_action="ignore") for name, each in formats.items()})


def fit_task(rows, spec=SPEC):
    task = Forecasting(spec)
    return task.fit_state(task.open_frame(rows), None)


def cut_examples(task, rows):
    return task.make_training_examples(task.open_frame(rows))


@pytest.mark.parametrize("options", [{}, {"aggregate": "mean", "frequency": "2D"}])
def test_amounts_as_text_give_the_examples_of_numbers(options):
    rows = make_rows()
    spec = sparkdl.TimeSeries("store", "day", "sales", 3, static=SPEC.static, future=SPEC.future, **options)
    texts = write_as_text(rows)
    expected = cut_examples(fit_task(rows, spec), rows)["window"]
    task = fit_task(texts, spec)
    assert cut_examples(task, texts)["window"].equals(expected)
    assert cut_examples(task, rows.assign(region=rows.region.str.upper() + " "))["window"].equals(expected)


@pytest.mark.parametrize(
    ("name", "write", "keys"),
    [
        ("group_id", lambda store: store % 3, {"values"}),
        ("group", lambda store: pd.Categorical(store % 3), {"values"}),
        ("group", lambda store: store % 3, {"mean", "std"}),
        ("group", lambda store: (5 + 40 * store).astype(str), {"values", "amounts", "mean", "std"}),
        ("opened", lambda store: pd.to_datetime(store, unit="D"), {"mean", "std"}),
        ("opened", lambda store: (store + 1).astype(str) + "/01/2020", {"mean", "std"}),
    ],
)
def test_a_covariate_has_the_kind_of_a_column(name, write, keys):
    rows = make_rows()
    rows[name] = write(rows.store)
    task = fit_task(rows, sparkdl.TimeSeries("store", "day", "sales", 3, static=[name]))
    assert task.state["encodings"][name].keys() == keys
    assert len(cut_examples(task, rows))


def test_an_unreadable_covariate_is_refused():
    rows = make_rows()
    with pytest.raises(DataError, match="'price' must hold numbers; got 'much'"):
        cut_examples(fit_task(rows), rows.assign(price="much"))


def test_a_run_that_read_amounts_as_categories_keeps_its_encodings():
    task = fit_task(write_as_text(make_rows()).assign(sales=1.5))
    encodings = task.state["encodings"] | {"area": {"values": []}, "price": {"values": []}}
    saved = {key: value for key, value in task.state.items() if key != "kinds"} | {"encodings": encodings}
    assert task.limit_state({"state": saved}).state == saved


@pytest.mark.long
def test_files_and_spark_frames_of_text_give_the_forecasts_of_numbers(spark, tmp_path):
    rows = make_rows()
    is_later = rows.day > rows.day.max() - pd.Timedelta(days=3)
    past, future = rows[~is_later], rows[is_later]
    texts = spark.createDataFrame(write_as_text(past))
    assert fit_task(texts).state["kinds"] == fit_task(write_as_text(past)).state["kinds"]
    sparkdl.fit(write_as_text(past), "forecaster", SPEC, epochs=1, workers=1).save(tmp_path / "model")
    model = sparkdl.load(tmp_path / "model")
    expected = model.forecast(past, future=future).prediction
    write_as_text(past).to_csv(tmp_path / "past.csv", index=False)
    write_as_text(future).to_csv(tmp_path / "future.csv", index=False)
    from_files = model.forecast(str(tmp_path / "past.csv"), future=str(tmp_path / "future.csv"))
    np.testing.assert_allclose(np.sort(from_files["prediction"]), np.sort(expected), rtol=1e-5)  # ids sort as text
    on_spark = model.forecast(texts, future=spark.createDataFrame(future)).toPandas().sort_values(["store", "day"])
    np.testing.assert_allclose(on_spark.prediction, expected, rtol=1e-5)
