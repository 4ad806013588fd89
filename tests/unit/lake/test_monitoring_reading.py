"""Monitoring reads stored inputs as the model does."""

from collections import Counter

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl.data import Category, Number, Time
from sparkdl.lake.monitoring.inputs import MISSING, UNREAD, ColumnReference
from sparkdl.lake.monitoring.reading import create_reader
from sparkdl.lake.validation.distribution import CategoryCounts, NumericHistogram

LAKE = {
    "flag": [True, False],
    "code": [10, 20],
    "digits": ["10", "20"],
    "padded": ["007", "010"],
    "city": ["Köln", "New York"],
    "price": ["1.234,5", "2,5"],
    "when": ["2024-01-31", "2024-02-01"],
}
KINDS = dict.fromkeys(("code", "digits", "padded", "city"), Category())
KINDS |= {"price": Number(format="decimal-comma", markers=("free",)), "when": Time()}
PRESENT = NumericHistogram((), (40.0,), 0)


def fit(features, network="tabular", **settings):
    rows = pa.table({name: 20 * values for name, values in features.items()} | {"y": np.arange(40.0)})
    spec = sparkdl.DataSpec(tuple(features), "y", **settings)
    return sparkdl.fit(rows, network, spec, loss="mse", training={"epochs": 1, "dashboard": False}, workers=1).data


@pytest.fixture(scope="module")
def data():
    return fit(LAKE, columns=KINDS, missing=("", "gone"), ambiguous=("digits",))


def describe(data, name, histogram):
    return ColumnReference.from_histogram(histogram, create_reader(data, name, histogram), None)


@pytest.mark.parametrize(
    ("name", "known", "unseen"),
    [
        ("flag", ["true", "1", "1.0", " TRUE "], "2"),
        ("code", ["10", "10.0", " 10", "+10"], "30"),
        ("digits", ["10", "10.0", "10\t"], "30"),
        ("padded", ["007", " 007"], "7"),
        ("city", ["Köln", "Ko\u0308ln", "\u00a0Köln\n"], "KÖLN"),
    ],
)
def test_spellings_that_the_model_reads_alike_are_one_category(data, name, known, unseen):
    texts = pa.array(LAKE[name]).cast(pa.string()).to_pylist()
    column = describe(data, name, CategoryCounts(Counter(texts), 0))
    stored = pa.array([*known, unseen, " gone", None])
    encoded = column.encode(stored)
    assert encoded.is_unknown.tolist() == [False] * len(known) + [True, False, False]
    assert encoded.buckets[-2:].tolist() == [MISSING, MISSING]
    assert column.name_slices(stored).to_pylist() == [texts[0]] * len(known) + [unseen, None, None]


@pytest.mark.parametrize(("name", "value"), [("flag", 1.0), ("code", 10.0), ("digits", 10.0)])
def test_floats_with_nan_are_codes_with_gaps(data, name, value):
    column = describe(data, name, CategoryCounts(Counter(pa.array(LAKE[name]).cast(pa.string()).to_pylist()), 0))
    assert column.encode(pa.array([value, np.nan])).buckets.tolist() == [0, MISSING]


def test_spellings_in_the_training_data_are_merged(data):
    column = describe(data, "code", CategoryCounts({"20": 4, "10.0": 3, "10": 2, "NaN": 1}, 0))
    assert column.histogram == CategoryCounts({"10.0": 5, "20": 4}, 1)


def test_large_codes_match_although_spark_prints_them_with_an_exponent(data):
    column = describe(data, "code", CategoryCounts({"1.2345678E7": 4}, 0))
    assert column.encode(pa.array(["12345678"])).buckets.tolist() == [0]


def test_formats_and_markers_are_those_of_the_model(data):
    price = describe(data, "price", PRESENT).encode(pa.array(["1.234,5", "free", "gone"]))
    assert (price.buckets.tolist(), price.logs[0]) == ([0, UNREAD, MISSING], pytest.approx(np.log(1234.5)))
    when = describe(data, "when", PRESENT).encode(pa.array(["2024-01-31T10:00:00Z", "NaT", "soon"]))
    assert (when.buckets.tolist(), np.isnan(when.logs).all()) == ([0, UNREAD, UNREAD], True)


@pytest.mark.parametrize(
    ("name", "values", "has_drifted"),
    [("price", ["2,5", "free"], False), ("when", ["2024-01-31", "NaT"], False), ("price", ["2,5", "gone"], True)],
)
def test_markers_that_the_training_statistics_count_as_present_are_no_drift(data, name, values, has_drifted):
    column = describe(data, name, PRESENT)
    measured = column.measure(column.encode(pa.array(20 * values)).add_up(np.arange(40)))
    assert (measured.drift > 0.01, measured.missing) == (has_drifted, 0.5)


@pytest.mark.parametrize("categories", [500, 1000, 3000, 10**9])
def test_categories_that_are_too_rare_to_store_are_expected_to_be_unseen(data, categories):
    old, new = np.random.default_rng(0).integers(categories, size=(2, 3000)).astype(str).tolist()
    column = describe(data, "city", CategoryCounts({}, 0).plus(CategoryCounts(Counter(old), 0)).drop_rare(3))
    measured = column.measure(column.encode(pa.array(new)).add_up(np.arange(3000)))
    assert measured.unknown == pytest.approx(column.expected_shares["unknown"], abs=0.04)
    assert measured.drift < 0.1


def test_a_model_without_column_kinds_reads_booleans_and_short_decimals():
    data = fit({"flag": [True, False], "x": [0.1, 0.7]}, "mlp")
    flag = describe(data, "flag", CategoryCounts({"true": 20, "false": 20}, 0))
    assert flag.encode(pa.array(["1", "0.0"])).buckets.tolist() == [0, 1]
    low, high = np.float32([0.1, 0.7]).tolist()
    x = describe(data, "x", NumericHistogram((low,), (20, 20), 0, low, high)).encode(pa.array(["0.1", "0.7", "true"]))
    assert (x.buckets.tolist(), x.is_unknown.tolist()) == ([0, 1, 1], [False, False, True])
