"""A guess merges no meanings and fails no later row, and a stored unit is converted or refused."""

from __future__ import annotations

import json

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.columns.labels.strings import split_numbers_and_words
from sparkdl.data import Category
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.pack import features_to_array
from sparkdl.errors import ConfigError, DataError
from sparkdl.read.io.quantities import split_affixes
from tests.support.commands import require_success

pytestmark = pytest.mark.usefixtures("one_core")

N = np.random.default_rng(0).integers(1, 900, 400)
BRIEFLY = {"epochs": 1, "batch_size": 200}


def fit(x, y=N, training=BRIEFLY, **options):
    """Fit on one column, on a dictionary of columns, or on a file."""
    columns = x if isinstance(x, dict) else {"x": x}
    spec = sparkdl.DataSpec(list(columns), "y", task="regression", **options)
    net = {"name": "tabular", "bags": 1, "hidden": 32}
    rows = x if isinstance(x, str) else pd.DataFrame(columns | {"y": y})
    return sparkdl.fit(rows, net, spec, training=training, workers=1)


def encode(model, *values):
    return encode_batch(model, pa.record_batch({"x": values}))


def encode_batch(model, batch):
    storage = model.data.match_training_column_types(resolve_column_storage(model.data.scoring_spec, batch.schema))
    return model.data.preprocess(features_to_array(batch, storage)[0])


@pytest.mark.parametrize(
    ("text", "number", "affix"),
    [
        ("$1.2B", 1.2, "$#B"),
        ("500", 500, "#"),
        ("1,000+", 1000, "#+"),
        ("-3.5 °F", -3.5, "#°F"),
        ("$-2k", -2, "$#k"),
        (".5 oz", 0.5, "#oz"),
        ("Rs.500", 500, "Rs.#"),
        ("5 ft 11 in", 5, "#ft 11 in"),
        ("10-20 years", 10, "#-20 years"),
        ("1.2.3", None, "1.2.3"),
        ("varies", None, "varies"),
        (None, None, None),
    ],
)
def test_a_string_splits_into_its_first_number_and_the_rest(text, number, affix):
    parts = split_affixes(pa.array([text], pa.string()), "decimal-point")
    assert [part[0].as_py() for part in parts] == [number, affix]


COMMON_AND_RARE = {
    "mostly_thousands": ("{}K", "{}"),
    "rarely_thousands": ("{}", "{}k"),
    "dollars": ("${}M", "${}B"),
    "mileage": ("{} kmpl", "{} km/kg"),
    "percent": ("{}%", "{}"),
    "currencies": ("{},5 €", "{},5 $"),
}


@pytest.fixture(scope="module")
def mixing(tmp_path_factory):
    columns = {
        name: [(common if i % 8 else rare).format(n) for i, n in enumerate(N)]
        for name, (common, rare) in COMMON_AND_RARE.items()
    }
    path = tmp_path_factory.mktemp("mixing") / "model"
    fit(columns).save(path)
    return sparkdl.load(path)


@pytest.mark.parametrize("column", COMMON_AND_RARE)
@pytest.mark.quick_sample
def test_units_stay_apart_and_new_amounts_keep_their_size(mixing, column):
    low, *_, high = sorted({*range(50, 850)} - {*N})
    row = {name: common.format(N[1]) for name, (common, _) in COMMON_AND_RARE.items()}
    rows = [row | {column: form.format(n)} for form in COMMON_AND_RARE[column] for n in (low, high)]
    assert len(np.unique(encode_batch(mixing, pa.RecordBatch.from_pylist(rows)), axis=0)) == 4
    single = [mixing.predict(each)[0] for each in rows]
    np.testing.assert_allclose(single, mixing.predict(rows), rtol=1e-4)


@pytest.mark.parametrize(("capital", "other"), [("5M", "5m"), ("60M", "1H"), ("1440M", "1D")])
@pytest.mark.quick_sample
def test_a_capital_m_is_not_guessed_to_mean_minutes(capital, other):
    model = fit([f"{n}{('M', other[-1], 'D')[i % 3]}" for i, n in enumerate(N)])
    assert len(np.unique(encode(model, capital, other), axis=0)) == 2


def test_a_model_learns_what_a_suffix_means():
    is_large = np.arange(len(N)) % 3 > 0
    model = fit(
        [f"{n}{'K' * k}" for n, k in zip(N, is_large.tolist(), strict=True)], N / 300 + 3 * is_large, {"epochs": 12}
    )
    predicted = model.predict({"x": ["150.5", "750.5", "150.5K", "750.5K"]}).ravel()
    np.testing.assert_allclose(predicted, [0.5, 2.5, 3.5, 5.5], atol=0.5)


def test_codes_stay_plain_categories():
    forms = {"shop": "shop {}", "cabin": "C{}", "mail": "user{}@example.org", "address": "10.0.{}.7"}
    model = fit({name: [form.format(n) for n in N] for name, form in forms.items()})
    assert model.data.preprocess.column_kinds == dict.fromkeys(forms, Category())


def test_a_quarter_is_not_its_first_month():
    model = fit([f"{2000 + n % 20}{'Q1' if n % 3 else '-01'}" for n in N])
    assert len(np.unique(encode(model, "2005Q1", "2005-01"), axis=0)) == 2


@pytest.mark.parametrize("width", [1, 2])
@pytest.mark.quick_sample
def test_a_clock_may_omit_zero_seconds(width):
    model = fit([f"{n % 24:0{width}}:{n % 59:02}:{n % 7:02}".removesuffix(":00") for n in N])
    np.testing.assert_array_equal(*encode(model, "22:15", "22:15:00"))


GUESSED = {
    "numbers": [f"{n}.5" for n in N],
    "amounts": [f"{n} kg" for n in N],
    "months": [f"{2000 + n % 20}-{1 + n % 11:02}" for n in N],
    "dates": [f"{1 + n % 28:02}/{1 + n % 11:02}/2024" for n in N],
}


@pytest.fixture(scope="module")
def guessing(tmp_path_factory):
    path = tmp_path_factory.mktemp("guessing") / "model"
    fit(GUESSED).save(path)
    return sparkdl.load(path)


@pytest.mark.parametrize("column", GUESSED)
@pytest.mark.quick_sample
def test_a_guess_fails_no_later_row(guessing, column, tmp_path, caplog):
    row = {name: values[0] for name, values in GUESSED.items()}
    odd = row | {column: "2010-20"}
    pd.DataFrame([odd, row]).to_csv(tmp_path / "rows.csv", index=False)
    expected = guessing.predict([row | {column: None}, row])
    assert not np.allclose(*expected, rtol=1e-4)
    np.testing.assert_allclose(guessing.predict(tmp_path / "rows.csv"), expected, rtol=1e-5)
    np.testing.assert_allclose(guessing.predict(odd), expected[:1], rtol=1e-5)
    assert "such as '2010-20', are read as missing" in caplog.text


@pytest.mark.parametrize("form", ["2024-{1:02}-{0:02}", "{0}/{1}/2024 8:15"])
@pytest.mark.quick_sample
def test_a_time_that_the_file_reader_guessed_fails_no_later_row(form, tmp_path, caplog):
    values = [form.format(1 + n % 28, 1 + n % 11) for n in N]
    pd.DataFrame({"x": values, "y": N}).to_csv(tmp_path / "train.csv", index=False)
    pd.DataFrame({"x": ["unknown", values[0]], "y": 0}).to_csv(tmp_path / "rows.csv", index=False)
    model = fit(str(tmp_path / "train.csv"))
    np.testing.assert_allclose(model.predict(tmp_path / "rows.csv"), model.predict({"x": [None, values[0]]}), rtol=1e-5)
    assert "such as 'unknown', are read as missing" in caplog.text
    with pytest.raises(DataError, match="unknown"):
        fit(str(tmp_path / "train.csv"), columns={"x": "time"}).predict(tmp_path / "rows.csv")


def test_a_number_without_the_guessed_unit_is_reported(caplog):
    model = fit([f"{n}%" for n in N])
    model.predict({"x": ["55%", "0"]})
    assert "without the unit" not in caplog.text
    with pytest.raises(DataError, match="without the unit"):
        model.predict({"x": 0.55})
    model.predict({"x": "0.55"})
    assert "such as '0.55', are read as missing (without the unit '%')" in caplog.text


def test_a_mostly_unreadable_column_is_refused():
    model = fit([f"{n} kg" for n in N])
    with pytest.raises(DataError, match="150 of 200 rows"):
        model.predict({"x": ["5 kg"] * 50 + ["heavy"] * 150})
    with pytest.raises(DataError, match="150 of 400 rows"):
        model.predict({"x": [None] * 250 + ["heavy"] * 150})
    assert np.isfinite(model.predict({"x": [None] * 360 + ["heavy"] * 40})).all()


def test_odd_values_are_missing_however_the_rows_are_divided(tmp_path):
    model = fit([f"{n} kg" for n in N])
    for name, values in {"a": ["5 kg"] * 200, "b": ["unknown"] * 10}.items():
        pd.DataFrame({"x": values}).to_parquet(tmp_path / f"{name}.parquet")
    np.testing.assert_allclose(model.predict(tmp_path), model.predict({"x": ["5 kg"] * 200 + [None] * 10}), 1e-5)
    pd.DataFrame({"x": ["unknown"] * 25}).to_parquet(tmp_path / "c.parquet")
    with pytest.raises(DataError, match=r"c\.parquet is unreadable in 25 of 25"):
        model.predict(tmp_path)


def test_a_label_keeps_its_unit(tmp_path):
    rows = pd.DataFrame({"x": N, "y": [f"${100 * n:,}" for n in N]})
    rows.to_csv(tmp_path / "rows.csv", index=False)
    options = ["--label", "y", "--output", tmp_path / "model", "--set", "training.epochs=1"]
    require_success("train", "--data", tmp_path / "rows.csv", *options, "--set", "training.backend=threads")
    model = sparkdl.load(tmp_path / "model")
    assert model.evaluate(rows)["mae"] == pytest.approx(np.abs(model.predict(rows).ravel() - 100 * N).mean(), 1e-4)
    with pytest.raises(DataError, match=r"in the unit '\$'"):
        model.evaluate(rows.assign(y="€5"))
    with pytest.raises(DataError, match="without the unit 'K'"):
        fit(N, [f"{n}{'K' * bool(n % 4)}" for n in N])


def test_the_sidecar_names_the_units(tmp_path):
    pytest.importorskip("onnx")
    fit([f"{n} min" for n in N], [f"{n} kg" for n in N]).save_onnx(tmp_path / "model.onnx")
    sidecar = json.loads((tmp_path / "model.onnx.json").read_text())
    assert (sidecar["inputs"]["x"]["unit"], sidecar["label_unit"]) == ("min", "kg")


@pytest.mark.long
def test_intervals_in_the_files_of_spark_are_converted(spark, tmp_path):
    rows = pd.DataFrame({"x": pd.to_timedelta(N, "s").as_unit("ns"), "y": N})
    path = str(tmp_path / "rows")
    spark.createDataFrame(rows).coalesce(1).write.parquet(path)
    for model in (fit(rows.x), fit(path)):
        for data in (path, pq.read_table(path)):
            np.testing.assert_allclose(model.predict(data), model.predict(rows), rtol=1e-5)
    without_unit = fit(N * 10**6)
    np.testing.assert_allclose(without_unit.predict(path), without_unit.predict({"x": N * 10**6}), rtol=1e-5)


def test_repeated_amounts_keep_their_size_and_only_a_new_unit_is_unseen(caplog):
    degrees = np.tile(np.arange(40), 30)
    model = fit([f"{n}{' °F' * (i != 7)}" for i, n in enumerate(degrees)], degrees, {"epochs": 5})
    caplog.clear()
    np.testing.assert_allclose(model.predict({"x": ["5.5 °F", "33.5 °F"]}).ravel(), [5.5, 33.5], atol=3)
    model.predict({"x": "5.5 °F"})
    assert not caplog.text
    assert model.measure_unseen_categories(pd.DataFrame({"x": ["5.5 °F", "5.5 °C"]})) == {"x:affix": 0.5}


@pytest.mark.parametrize(("minutes", "longest"), [(60, "72:00:05"), (20, "0:12:01"), (30, "01:02:01"), (9, "1:02:10")])
@pytest.mark.quick_sample
def test_durations_may_omit_zero_hours(minutes, longest):
    times = [f"{n % minutes}:{n % 59:02}" if n % 9 else longest for n in N]
    is_ambiguous = longest == "72:00:05"
    if is_ambiguous:
        with pytest.raises(DataError, match='"unit": "s"'):
            fit(times)
    model = fit(times, columns={"x": {"kind": "number", "unit": "s"}}) if is_ambiguous else fit(times)
    np.testing.assert_array_equal(*encode(model, "12:10", "0:12:10"))


def test_labels_with_one_letter_are_codes():
    assert split_numbers_and_words([f"{n}A" for n in range(13, 60)]) is None
    assert split_numbers_and_words([f"{n} A" for n in range(13, 60)]) is not None


def test_declared_amounts_need_a_second_reading():
    with pytest.raises(ConfigError, match=r"data\.ambiguous"):
        fit([f"{n}K" for n in N], columns={"x": Category(amounts="decimal-point")})


def test_codes_of_one_length_with_a_letter_are_no_amounts():
    assert not fit([f"{85000 + n}{'A' * bool(n % 5 == 0)}" for n in N]).data.preprocess.column_kinds["x"].amounts


@pytest.mark.parametrize("dtype", ["category", "interval"])
def test_intervals_are_categories_and_empty_lists_are_no_loss(dtype):
    bins = pd.Series(pd.cut(N, [0, 300, 600, 900])).astype(dtype)
    rows = pd.DataFrame({"x": bins, "orders": [[[{"id": 1}]]] + [[]] * (len(N) - 1), "y": N})
    model = sparkdl.fit(rows, label="y", effort="fast", epochs=1, workers=1)
    assert model.data.preprocess.column_kinds == {"x": Category()}
    interval = model.predict(pd.DataFrame({"x": [pd.Interval(0, 300), None]}))
    np.testing.assert_array_equal(interval, model.predict({"x": ["(0, 300]", None]}))
    assert interval[0] != interval[1]
