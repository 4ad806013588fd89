"""Equal values encode equally, whatever their physical type."""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from sparkdl import DataSpec
from sparkdl.api.sources import materialize_shards, read_rows
from sparkdl.columns.vocabulary import hash_categories
from sparkdl.data import Categories, Category, Number, Time
from sparkdl.data.schema import resolve_column_storage
from sparkdl.data.shards.pack import features_to_array
from sparkdl.errors import ConfigError, DataError

pytestmark = pytest.mark.usefixtures("one_core")

NOON = pa.array([datetime(2024, 7, 1, 16, tzinfo=UTC), None], pa.timestamp("us", "America/New_York"))
TEXT, LISTS = pa.array(["é b", None]), pa.array([["a", "b"], None])
ONES = [
    *(pa.array([1, None], t) for t in (pa.int8(), pa.uint64(), pa.float32(), pa.decimal256(20, 0))),
    *([value, None] for value in (True, "True", " 1 ", "1.0", Decimal("1.00"))),
    np.array([1, np.nan], np.float16),
]
# Name -> (kind, training column, equal columns). The second value is always missing.
CASES = {
    "number": (Number(missing="zero"), [1.0, None], ONES),
    "integer": (Category(), [1, None], ONES),
    "hashed": (Category(hash=1000), [1, None], ONES),
    "unsigned": (Category(), pa.array([1, None], pa.uint64()), [[1, None], [1.0, np.nan]]),
    "text": (
        Category(),
        TEXT,
        [TEXT.dictionary_encode(), pc.run_end_encode(TEXT), TEXT.cast(pa.string_view()), [" e\u0301\u00a0b", "NA"]],
    ),
    "lists": (
        Categories(length=3),
        LISTS,
        [pa.array([["a", "b"], []], t) for t in (pa.list_view(pa.string()), pa.list_(pa.dictionary(pa.int8(), "str")))],
    ),
    "time": (
        Time(),
        NOON,
        [
            NOON.cast(pa.timestamp("ns", "GMT+8")),
            [datetime(2024, 7, 1, 12), None],
            *([text, ""] for text in ("2024-07-01 12:00", "2024-07-01T16:00:00Z", "2024-07-01T18:00:00.000+02:00")),
        ],
    ),
}


def fit_info(values, kind, min_count=1):
    spec = DataSpec("c", "y", columns={} if kind is None else {"c": kind}, min_category_count=min_count)
    with materialize_shards(pa.table({"c": values, "y": [0, 1]}), spec, workers=1) as (_, shards):
        return shards.info


def encode(info, values):
    (batch,) = read_rows(values if isinstance(values, pd.DataFrame) else pa.table({"c": values}), info)
    return info.preprocess(
        features_to_array(
            batch, info.match_training_column_types(resolve_column_storage(info.scoring_spec, batch.schema))
        )[0]
    ).tolist()


@pytest.mark.parametrize("name", CASES)
@pytest.mark.quick_sample
def test_equal_values_encode_equally_in_scoring_and_evaluation(name):
    kind, original, others = CASES[name]
    info = fit_info(original, kind)
    expected = encode(info, original)
    assert expected[0] != expected[1]
    for values in others:
        assert encode(info, values) == expected, values
        table = pa.table({"c": values, "y": [0, 1]})
        with materialize_shards(table, info.evaluation_spec, preprocess=info.preprocess, workers=1) as (_, shards):
            assert shards.info.checksum == info.checksum
    for missing in (np.nan, None, pd.NA):
        assert encode(info, pd.DataFrame({"c": [missing]})) == expected[1:]


def test_a_column_whose_strings_were_all_too_rare_accepts_integers():
    info = fit_info(["7", "8"], Category(), min_count=3)
    assert encode(info, [7]) == encode(info, ["7"])


def test_numeric_model_accepts_numbers_as_strings():
    assert encode(fit_info([0.5, 1.0], None), ["1.5", "True"]) == [[1.5], [1.0]]


@pytest.mark.parametrize(
    ("kind", "original", "values", "message"),
    [
        (Category(), ["07", "8"], [7], "holds whole numbers, but the model was trained on strings"),
        (Category(), TEXT, [np.nan, 7.0], "a number instead of a string in 1"),
        (Category(), [1, 2], ["1", "1.5", "9" * 19], "not an integer in 2"),
        (Time(), NOON, ["2024-02-30", "2024-02-03", "01/02/2024"], "not an ISO 8601 time in 2"),
        (None, [0.5, 1.0], ["1", "x"], "not a number in 1"),
    ],
)
def test_values_without_an_exact_equivalent_are_rejected(kind, original, values, message):
    info = fit_info(original, kind)
    with pytest.raises(DataError, match=message):
        encode(info, values)


def test_long_text_has_the_same_hash_alone_and_in_a_large_batch():
    texts = ["é" * size + "x" * (size % 2) for size in (0, 4, 5, 100, 333)]
    assert [hash_categories(pa.array([text]))[0] for text in texts] == list(hash_categories(pa.array(texts * 100))[:5])


def test_data_spec_accepts_common_python_forms():
    expected = DataSpec(("a", "b"), "y", key=("id",), numbers=Number(scale="quantile"), task="regression")
    for features in (pd.Index(["a", "y", "b"]).drop("y"), np.array(["a", "b"]), {"b", "a"}, iter("ab")):
        assert DataSpec(features, "y", key="id", numbers={"scale": "quantile"}, task="regression") == expected
    assert replace(expected, task="classification").target == expected.with_target("classes").target == "classes"
    assert replace(expected, task="classification").target == "classes"
    with pytest.raises(ConfigError, match=r"data\.label .* one column"):
        DataSpec("a", pd.Series([0, 1]))
