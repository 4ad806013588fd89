"""Feature columns whose type is misleading, and strings in the format of the training data."""

from __future__ import annotations

import datetime as dt
import functools
import re
from dataclasses import replace
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import DataSpec, nn
from sparkdl.columns.kinds.base import TableColumn
from sparkdl.columns.kinds.numeric import NumberFeatureEncoder
from sparkdl.columns.text.detection import detect_text_or_sparse_vector
from sparkdl.data import Category, DataFiles, Number, Text, Time
from sparkdl.errors import ConfigError, DataError
from sparkdl.fitting.arguments.request import resolve_arguments
from sparkdl.fitting.arguments.settings import FitSettings
from sparkdl.fitting.run import verdict as _verdict
from sparkdl.fitting.shards.dataset import read_data
from sparkdl.lake.validation.statistics import classify_columns
from sparkdl.tuning import search

pytestmark = pytest.mark.usefixtures("one_core")

DAYS = pd.date_range("2018-01-07", periods=60, freq="5D")
AMOUNTS = 1000 + 125.5 * np.arange(60)
GERMAN = [f"{x:,.2f}".translate(str.maketrans(",.", ".,")) for x in AMOUNTS]


@pytest.fixture(autouse=True)
def _no_verdict_warnings(monkeypatch):
    """The labels here are arbitrary, so no model beats the baseline."""
    monkeypatch.setattr(_verdict.log, "disabled", True)


def add_label(columns):
    return pd.DataFrame(columns).assign(y=lambda rows: np.arange(len(rows)) % 2)


def read_encoder(columns, net="mlp", **spec):
    """Return the preprocessing that a fit on a dict of feature columns would use."""
    request = resolve_arguments(add_label(columns), DataSpec(list(columns), "y", **spec), FitSettings(net), workers=1)
    with read_data(request) as dataset:
        return dataset.shards.info.preprocess


def fit(data, net="mlp", weights=None, **spec):
    """Train for one step on a path, or on a dict of feature columns."""
    features = spec.pop("features", None) or list(data)
    if isinstance(data, dict):
        data = add_label(data)
    training = {"epochs": 1, "steps_per_epoch": 1}
    return sparkdl.fit(data, net, DataSpec(features, "y", **spec), training=training, workers=1, weights=weights)


def get_kinds(model):
    return model.data.preprocess.column_kinds


def test_identical_rows_with_a_missing_category():
    assert fit({"colour": [None] * 20 + [f"c{k}" for k in range(20)]}, valid_fraction=0.15).classes == (0, 1)


@pytest.mark.parametrize("net", ["mlp", "deepfm", "wide_deep", "dcn_v2", "dlrm", {"name": "mlp"}], ids=str)
@pytest.mark.quick_sample
def test_networks_for_tables_embed_integer_identifiers(net):
    with_gap = [None, *np.arange(59) % 5]  # pandas makes these floats
    kinds = get_kinds(fit({"user_id": np.arange(60) % 7, "itemId": with_gap, "x": AMOUNTS}, net))
    assert kinds == {"user_id": Category(), "itemId": Category(), "x": Number()}


def test_network_with_embedded_identifiers_still_predicts_from_an_array():
    rows = {"user_id": np.arange(60) % 7, "x": AMOUNTS}
    model = fit(rows)
    np.testing.assert_array_equal(model.predict(np.column_stack(list(rows.values()))), model.predict(rows))


def test_standardized_model_with_identifiers_can_be_fine_tuned(tmp_path):
    rows = {"user_id": np.arange(60) % 7, "x": AMOUNTS}
    fit(rows, standardize=True).save(tmp_path / "m")
    assert get_kinds(fit(rows, weights=tmp_path / "m", standardize=True))["user_id"] == Category()


def test_models_that_read_identifiers_as_numbers_warn_and_stay_so(tmp_path, caplog):
    rows = {"user_id": np.arange(60) % 7, "x": AMOUNTS}
    assert fit(rows, [nn.Dense(2)]).data.shape == (2,)
    assert "'user_id' is named like an identifier" in caplog.text
    fit(rows, columns={"user_id": "number"}).save(tmp_path / "m")
    assert fit(rows, weights=tmp_path / "m").data.shape == (2,)


TYPED = {
    "gaps": [np.nan, np.nan, *AMOUNTS[2:]],
    "amounts": AMOUNTS,
    "dates": DAYS.date,
    "times": DAYS,
    "instants": DAYS.tz_localize("UTC"),
}


@functools.cache
def learn_encoding(typed):
    return read_encoder({"c": TYPED[typed]}, numbers=Number()).to_json()["table"][0]["learnt"]


@pytest.mark.parametrize(
    ("strings", "typed"),
    [
        ([" ", "n/a", *map(str, AMOUNTS[2:])], "gaps"),
        ([f"{x:,.2f}" for x in AMOUNTS], "amounts"),
        (GERMAN, "amounts"),
        ([f"{day.day}-{day:%b-%y}" for day in DAYS], "dates"),
        *(
            (DAYS.strftime(pattern), "dates")
            for pattern in ("%Y-%m-%d", "%d/%m/%Y", "%m/%d/%y", "%d%b%Y", "%b-%d-%Y", "%A, %B %dth, %Y", "%Y-%b-%d")
        ),
        (DAYS.strftime("%d.%m.%Y %H:%M"), "times"),
        (DAYS.strftime("%a, %d %b %Y %H:%M:%S GMT"), "instants"),
        (DAYS.strftime("%d/%b/%Y:%H:%M:%S +0000"), "instants"),
    ],
    ids=lambda value: value if isinstance(value, str) else value[2],
)
@pytest.mark.quick_sample
def test_strings_are_encoded_like_the_numbers_and_times_that_they_spell(strings, typed, caplog):
    model = fit({"c": strings})
    assert not caplog.text
    assert model.data.preprocess.to_json()["table"][0]["learnt"] == learn_encoding(typed)
    expected = model.predict(pd.DataFrame({"c": TYPED[typed]}))
    np.testing.assert_array_equal(model.predict(pd.DataFrame({"c": strings})), expected)
    np.testing.assert_allclose(model.predict({"c": strings[2]}), expected[2:3], rtol=1e-5)


@pytest.mark.parametrize(
    ("strings", "kind", "warning"),
    [
        ([str(k % 20) for k in range(60)], Category, ""),
        ([str(k % 21) for k in range(60)], Number, "integers as strings"),
        ([f"{k:03}" for k in range(60)], Category, ""),
        ([str(100 + k) for k in range(60)], Number, "integers as strings"),
        ([str(1000 + k) for k in range(60)], Category, ""),
        ([f"10.0.0.{k}" for k in range(60)], Category, ""),
        (pd.Categorical(AMOUNTS.astype(str)), Category, ""),
        ([f"{k % 9}.5" for k in range(1100)] + ["on request"], Number, "'on request' as missing .1 of 1,101"),
        ([str(1000 + k) for k in range(30)] + ["on request"] * 30, Number, "'on request' as missing"),
        ([f"{k}.5" for k in range(30)] + [">30"] * 10, Category, ""),
        (["1", "2", "3"] * 20 + ["more"], Category, ""),
        ([f"{k}.5" for k in range(30)] + [*"abcd"], Category, ""),
        (["900", "1.000", "1.490"] * 9, Number, "separates thousands"),
        (["900", "1.000", "1.234.567"] * 9, Number, ""),
        ([f"{k}.5" for k in range(59)] + ["inf"], Number, "'inf' as missing"),
        ([f"1,{k}00" for k in range(10)], Category, ""),
        (["01/02/2024", "03/04/2024"] * 550 + ["13/04/2024"], Time, ""),
    ],
    ids=lambda value: value if isinstance(value, str) else getattr(value, "__name__", None) or value[-1],
)
def test_all_rows_decide_the_kind_of_a_string_column(strings, kind, warning, caplog):
    assert type(read_encoder({"c": strings}).column_kinds["c"]) is kind
    has_rare_word = (
        "as missing" in warning and strings.count(strings[-1]) < 3
    )  # the model does not store it, so reading it warns too
    assert len(caplog.messages) == bool(warning) + has_rare_word
    assert re.search(warning, caplog.text)


@pytest.mark.parametrize("dates", [["01/02/2024", "03/04/2024"], ["01-02-24", "23-04-24"]], ids=str)
def test_ambiguous_dates_are_refused(dates):
    with pytest.raises(DataError, match="ambiguous format"):
        read_encoder({"c": dates * 9})


@pytest.mark.long
@pytest.mark.parametrize("strings", [GERMAN, [*map(str, AMOUNTS)], [f"{x:,.2f}" for x in AMOUNTS]], ids=lambda s: s[1])
@pytest.mark.parametrize("is_file", [True, False])
def test_words_among_numbers_are_missing_values_of_that_column(tmp_path, strings, is_file, caplog):
    data = pd.DataFrame({"c": [" on request", *strings[1:]], "kind": ["on request", "a"] * 30, "y": [0, 1] * 30})
    numbers = data.assign(c=[np.nan, *AMOUNTS[1:]])
    if is_file:
        data.to_csv(tmp_path / "a.csv", index=False)
        data = tmp_path / "a.csv"
    fit(data, features=["c", "kind"], min_category_count=1).save(tmp_path / "m")
    assert ["'on request'" in message for message in caplog.messages] == [True]
    model = sparkdl.load(tmp_path / "m")
    reference = fit(numbers, features=["c", "kind"], min_category_count=1)
    (number, *_), (plain, _) = (each.data.preprocess.features for each in (model, reference))
    assert number.export_fitted_state() == plain.export_fitted_state()
    assert fit(data, features=["c", "kind"], weights=tmp_path / "m").data.checksum == model.data.checksum
    expected = model.predict(numbers)
    np.testing.assert_array_equal(model.predict(data), expected)
    np.testing.assert_allclose(model.predict({"c": "on request", "kind": "on request"}), expected[:1], rtol=1e-5)
    np.testing.assert_array_equal(*(model.predict({"c": value, "kind": "a"}) for value in ("$5", None)))
    assert "such as '$5', are read as missing" in caplog.text
    more = replace(get_kinds(model)["c"], markers=("ask", "on request"))
    with pytest.raises(ConfigError, match="cannot change a column's encoding"):
        fit(data, features=["c", "kind"], weights=tmp_path / "m", columns={"c": more})


def test_listed_text_keeps_categories():
    assert read_encoder({"c": GERMAN}, text=["c"]).column_kinds == {"c": Category()}


@pytest.mark.parametrize("suffix", ["", ".csv"])
def test_spreadsheet_day_numbers_are_dates(suffix, tmp_path):
    days = 45_292 + 3 * np.arange(60)  # from 1 January 2024
    amounts = ("candidate_income", "sales_to_date", "CONSOLIDATED_INCOME", "liquidated_damages", "accommodates")
    rows = add_label(dict.fromkeys((*amounts, "OrderDate"), days))
    rows.to_csv(tmp_path / "a.csv", index=False)
    model = sparkdl.fit(tmp_path / "a.csv" if suffix else rows, label="y", effort="fast", epochs=1, workers=1)
    assert model.data.spec.columns == {"OrderDate": Time(("weekday", "yearday"), format="serial")}
    forms = (45_295, 45_295.0, "45295", "2024-01-04", dt.date(2024, 1, 4), 45_296)
    *same, other = (model.predict(rows[:1].assign(OrderDate=[day])).tolist() for day in forms)
    assert same == [same[0]] * 5
    assert other != same[0]


@pytest.mark.parametrize(
    "form", ["%A %dth of %B %Y", "%B %dth, %Y at 9:30 AM", "%A, %B %d, %Y at 9:30 PM CET", "%a, %d %b %Y 10:00:00 EST"]
)
def test_wordy_dates_are_times(form):
    assert isinstance(read_encoder({"c": DAYS.strftime(form)}).column_kinds["c"], Time)
    assert read_encoder({"c": DAYS.strftime(f"{form} the pump was replaced")}).column_kinds["c"].noun == Text.noun


def test_declared_format_settles_ambiguous_dates(tmp_path):
    rows = pd.DataFrame({"c": ["01/02/24", "03/04/24"] * 9, "y": [0, 1] * 9})
    rows.to_csv(tmp_path / "a.csv", index=False)
    for data in (rows, tmp_path / "a.csv"):
        model = fit(data, features=["c"], columns={"c": {"kind": "time", "format": "dd/MM/yy"}})
        np.testing.assert_array_equal(model.predict({"c": "01/02/24"}), model.predict({"c": "2024-02-01"}))
    with pytest.raises(ValueError, match=r"format='soon'"):
        Time(format="soon")


@pytest.mark.parametrize("features", [["amount"], ["amount", "day"]], ids=["array", "table"])
@pytest.mark.quick_sample
def test_strings_are_read_in_the_formats_of_the_training_file(tmp_path, features):
    rows = pd.DataFrame({"amount": GERMAN, "day": DAYS.strftime("%d.%m.%Y"), "y": [0, 1] * 30})
    rows.to_csv(tmp_path / "a.csv", sep=";", index=False)
    fit(tmp_path / "a.csv", features=features, standardize=len(features) == 1).save(tmp_path / "m")
    model = sparkdl.load(tmp_path / "m")
    day = dt.date(2018, 2, 1)
    for text, number in (("5.000", 5000), ("1,250", 1.25), ("5.5", 5.5)):
        expected = model.predict({"amount": number, "day": day})
        np.testing.assert_allclose(model.predict({"amount": text, "day": "01.02.2018"}), expected, rtol=1e-6)
    np.testing.assert_array_equal(model.predict(rows), model.predict(tmp_path / "a.csv"))
    with pytest.raises(DataError, match=r"'amount': ambiguous.*5\.125"):
        model.predict({"amount": ["5.5", "5.125"], "day": [day, day]})
    # A column with an invalid value reaches the model as strings, which must not be read a second time.
    for sep, text in ((";", "1,250"), (",", "1.250")):
        pd.DataFrame({"amount": [text, "many"], "day": day}).to_csv(tmp_path / "b.csv", sep=sep, index=False)
        predicted = model.with_invalid_rows_allowed().predict(DataFiles(tmp_path / "b.csv"))
        np.testing.assert_allclose(predicted[:1], model.predict({"amount": 1.25, "day": day}), rtol=1e-6)


@pytest.mark.parametrize(("stock_rows", "kind"), [(0, Text), (50, Text), (180, Text), (181, Category)])
def test_a_stock_answer_does_not_hide_free_text(stock_rows, kind):
    texts = ["no comment"] * stock_rows + [f"my card {k} has not arrived" for k in range(200 - stock_rows)]
    assert type(detect_text_or_sparse_vector(pa.chunked_array([texts])) or Category()) is kind


@pytest.mark.parametrize(
    ("trained", "others"),
    [(DAYS.date, {}), (DAYS, {"x": 1.0}), (DAYS.tz_localize("Asia/Tokyo"), {})],
    ids=["dates", "naive, beside a number", "zone"],
)
@pytest.mark.quick_sample
def test_one_row_accepts_every_type_of_time(trained, others):
    model = fit({"t": trained, **others})
    moment = dt.datetime(2018, 3, 4)
    aware = moment.replace(tzinfo=ZoneInfo("Asia/Tokyo"))
    same = [moment, aware, pd.Timestamp(moment), pd.Timestamp(aware), "2018-03-04", aware.isoformat()]
    same += [np.datetime64(moment, unit) for unit in ("ns", "s", "m", "h")] + [np.str_("2018-03-04 00:00")]
    same += [moment.date(), np.datetime64(moment, "D")]
    missing = [None, np.nan, pd.NaT, pd.NA, np.datetime64("NaT", "ns"), ""]
    for values, column in ((same, [moment]), (missing, pd.to_datetime([None]))):
        expected = model.predict(pd.DataFrame({"t": column, **others}))
        for value in values:
            np.testing.assert_allclose(model.predict({"t": value, **others}), expected, rtol=1e-5, err_msg=repr(value))
            np.testing.assert_allclose(model.predict([{"t": value, **others}] * 2)[1:], expected, rtol=1e-5)
        together = model.predict([{"t": value, **others} for value in values])
        np.testing.assert_allclose(together, expected.repeat(len(values), axis=0), rtol=1e-5)


@pytest.mark.parametrize(
    ("words", "distinct", "rows", "is_text"),
    [
        *((4, 80, 100, True), (4, 79, 100, False), (3, 100, 100, False)),
        *((8, 30, 100, True), (8, 29, 100, False), (7, 30, 100, False)),
        *((4, 20, 20, True), (4, 19, 19, False)),
    ],
)
def test_thresholds_of_free_text_are_inclusive(words, distinct, rows, is_text):
    texts = [f"w{k % distinct}" + " word" * (words - 1) for k in range(rows)]
    assert (detect_text_or_sparse_vector(pa.chunked_array([texts])) == Text()) is is_text


@pytest.mark.parametrize(("distinct", "kept"), [(100, 100), (101, 1)])
def test_rare_categories_are_dropped_only_above_100_values(distinct, kept):
    values = ["ten"] * 10 + ["nine"] * 9 + [f"v{k}" for k in range(distinct - 2)] * 3
    (feature,) = read_encoder({"c": values}, min_category_count=10).features
    assert len(feature.vocabulary.values) == kept


@pytest.mark.parametrize(("distinct", "rows", "bins"), [(257, 25_700, 256), (257, 25_699, 32), (258, 25_800, 32)])
def test_a_bin_per_value_needs_at_most_257_values_of_100_rows(distinct, rows, bins):
    column = TableColumn("c", Number(scale="bins", adaptive=True), "number")
    assert NumberFeatureEncoder.fit(column, 0.0, 1.0, np.arange(float(rows)) % distinct).input_spec.bins == bins


def test_rows_without_a_usable_feature():
    model = fit({"huge": [2.0**70] * 60, "c": ["a", "b", "c"] * 20}, numbers=Number(scale="bins"))
    for row in ({"huge": 2.0**70, "c": None}, {"huge": None, "c": None}):
        assert np.isfinite(model.predict([row, row])).all()
    for rows in ({}, [{}]):
        with pytest.raises(DataError, match="'huge' is not in the data"):
            model.predict(rows)


@pytest.mark.long
def test_search_infers_the_same_kinds_and_resumes(tmp_path):
    rows = pd.DataFrame({"user_id": np.arange(60) % 7, "x": AMOUNTS, "y": [0, 1] * 30})
    spec = DataSpec(["user_id", "x"], "y", valid_fraction=0.3)
    options = {"sampler": "grid", "training": {"epochs": 1}, "folder": str(tmp_path)}
    for _ in range(2):
        result = search(rows, "mlp", spec, {"optimizer.lr": [0.1, 0.01]}, **options)
        assert get_kinds(result.model)["user_id"] == Category()


def test_spark_infers_and_profiles_the_same_kinds(spark):
    columns = {"amount": GERMAN, "day": DAYS.strftime("%d/%m/%Y"), "shop_id": [1.0, 2.0, np.nan] * 20}
    rows = pd.DataFrame({**columns, "code": ["01", "02"] * 30, "y": [0, 1] * 30})
    df = spark.createDataFrame(rows)
    features = [*columns, "code"]
    model = fit(df, features=features)
    assert get_kinds(model) == get_kinds(fit(rows, features=features))
    assert [type(kind) for kind in get_kinds(model).values()] == [Number, Time, Category, Category]
    for declared in ({}, {"day": "time", "amount": Number(decimal=",")}):
        groups = classify_columns(df, DataSpec(features, "y", columns=declared), "classes", has_tags=False)[0]
        assert groups.others == ("amount", "day")
