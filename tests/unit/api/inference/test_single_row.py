"""Predicting on a small request gives the same bits and the same errors as the batch path."""

from __future__ import annotations

import pickle
from dataclasses import replace
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyspark.sql import Row

import sparkdl
from sparkdl.api.inference import predictor
from sparkdl.api.inference.inputs import convert_prediction_input
from sparkdl.api.inference.single_row import RowEncoder
from sparkdl.data import Categories, Category, Number
from sparkdl.errors import DataError
from tests.support.task_rows import fit_quickly, make_rows

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = make_rows(100).assign(when=pd.date_range("2024-01-01", periods=100, freq="31h"), constant=1.0)
NUMBERS = [
    None,
    np.nan,
    np.inf,
    pd.NA,
    1,
    True,
    1.0,
    -0.25,
    1e9,
    2**60,
    2**70,
    np.float32(0.1),
    np.int64(3),
    Decimal(2),
]
WORDS = ["", "NA", " a ", "cafe\u0301", "new", "3", ["up", "new"]]
TIMES = [
    *("2024-02-30", "2024-02-03", "2024-02-03 04:05:06.5", "2024-02-03T04:05:06+02:00"),
    *(date(2024, 2, 3), datetime(2024, 2, 3, 4), datetime(2024, 2, 3, tzinfo=UTC)),
]
VALUES = [*NUMBERS, *WORDS, *TIMES]
# One column of each kind gets all values, and its variants get those that they treat differently.
COLUMNS = [
    ("x", Number(scale="bins"), VALUES),
    *(("x", Number(scale=scale), NUMBERS) for scale in ("standard", "quantile", "none")),
    ("constant", Number(scale="bins"), NUMBERS),
    ("shop", Category(), VALUES),
    *((name, Category(), NUMBERS + WORDS) for name in ("size", "up")),
    ("shop", Category(hash=8), NUMBERS + WORDS),
    ("tags", Categories(length=3), VALUES),
    ("when", None, VALUES),
    ("x", None, VALUES),
]


def predict_or_fail(model, rows, *, in_batches=False):
    try:
        return model.scorer.predict(convert_prediction_input(rows, model.data)) if in_batches else model.predict(rows)
    except DataError as error:
        return str(error)


@pytest.mark.parametrize(("name", "kind", "values"), COLUMNS)
@pytest.mark.quick_sample
def test_one_dict_equals_the_batch_path(name, kind, values):
    data = {"features": [name, "big"], "columns": {name: kind} if kind else {}}
    model = fit_quickly(ROWS, "amount", data, net={"name": "mlp", "hidden": [8]}, loss="mse", training={"epochs": 1})
    typical = ROWS[name][:3].tolist()
    assert RowEncoder(model.data).encode({name: typical[0], "big": 1}) is not None
    for value in [*typical, *values]:
        row = {name: value, "big": 1}
        expected = predict_or_fail(model, pd.DataFrame([row], dtype=object), in_batches=True)
        for _ in range(2):  # the second call may be cached
            np.testing.assert_equal(predict_or_fail(model, row), expected, err_msg=repr(value))
        for other in (typical[0], None):
            rows = [{name: other, "big": 0}, row]
            for request in (rows, pd.DataFrame(rows, dtype=object)):
                expected = predict_or_fail(model, request, in_batches=True)
                np.testing.assert_equal(predict_or_fail(model, request), expected, err_msg=repr(rows))
    assert "not in the data" in predict_or_fail(pickle.loads(pickle.dumps(model)), {"big": 1})


@pytest.fixture(scope="module")
def table_model():
    data = {"features": ["x", "shop", "size", "up", "when"]}
    return fit_quickly(ROWS, "amount", data, net={"name": "mlp", "hidden": [8]}, loss="mse", training={"epochs": 1})


@pytest.mark.parametrize(
    "convert",
    [
        lambda rows: rows,
        lambda rows: rows.astype({"shop": "category", "size": "Int64"}),
        lambda rows: rows.to_dict("records"),
        lambda rows: rows.to_dict("list"),
        pa.Table.from_pandas,
    ],
)
def test_small_requests_skip_the_batch_path(table_model, monkeypatch, convert):
    request = convert(ROWS[:30])
    expected = predict_or_fail(table_model, request, in_batches=True)
    monkeypatch.setattr(predictor, "convert_prediction_input", lambda *_: pytest.fail("the batch path was taken"))
    for _ in range(3):  # the values are new, preloaded and cached
        np.testing.assert_allclose(table_model.predict(request), expected, rtol=1e-6)


@pytest.mark.parametrize(
    "request_",
    [
        ROWS[:2].astype({"x": "Sparse[float]"}),
        ROWS[:2].assign(x=pd.NaT),
        pa.Table.from_pandas(ROWS[:2].assign(x=pd.NaT)),
    ],
    ids=["sparse", "empty times", "empty Arrow times"],
)
def test_small_frames_are_refused_for_their_types(table_model, request_):
    message = predict_or_fail(table_model, request_)
    assert isinstance(message, str)
    assert message == predict_or_fail(table_model, request_, in_batches=True)


def test_the_first_request_finds_known_strings_unless_cleaning_changes_them(table_model):
    row = ROWS.iloc[0].to_dict()
    for missing, misses in (((), 0), ((row["shop"],), 1)):
        model = replace(
            table_model, data=replace(table_model.data, spec=replace(table_model.data.spec, missing=missing))
        )
        np.testing.assert_equal(model.predict(row), predict_or_fail(model, row, in_batches=True))
        assert model._predictor.encoder._columns[1].misses == misses


def test_times_of_a_request_keep_their_zones(table_model):
    zones = (UTC, timezone(timedelta(hours=5)))
    rows = [ROWS.iloc[0].to_dict() | {"when": datetime(2024, 2, 3, tzinfo=zone)} for zone in zones]
    np.testing.assert_equal(table_model.predict(rows), predict_or_fail(table_model, rows, in_batches=True))


def test_small_requests_warn_of_unseen_categories_and_empty_columns(table_model, caplog):
    table_model.predict(ROWS[:2].assign(shop=[ROWS.shop[0], "new"]))
    assert "'shop' 50.0%" in caplog.text
    table_model.predict(ROWS[:20].assign(x=np.nan))
    assert "'x' have no value" in caplog.text


@pytest.mark.long
def test_single_rows_supply_the_fields_of_structs() -> None:
    orders = [{"amount": i / 4, "kind": "ab"[i % 2], "unused": [1, "a"]} for i in range(8)]
    rows = pd.DataFrame({"order": orders, "y": [0, 1] * 4})
    spec = sparkdl.DataSpec(["order.amount", "order.kind"], "y")
    model = sparkdl.fit(rows, "mlp", spec, training={"epochs": 1}, workers=1)
    expected = model.predict({"order.amount": [0.25, None], "order.kind": ["b", None]})
    assert model._predictor.encoder.encode({"order": orders[1]}) is not None
    for order, position in ((orders[1], 0), (Row(**orders[1]), 0), (None, 1)):
        for row in ({"order": order}, Row(order=order), [Row(order=order)], pd.DataFrame([{"order": order}])):
            np.testing.assert_allclose(model.predict(row)[0], expected[position], atol=1e-6)
    with pytest.raises(DataError, match=r"order\.kind"):
        model.predict({"order": {"amount": 1.0}})
