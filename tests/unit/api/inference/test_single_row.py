"""Predicting on one dict gives the same bits and the same errors as the batch path."""

from __future__ import annotations

import pickle
from datetime import date, datetime, timezone
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
from pyspark.sql import Row

import sparkdl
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
    *(date(2024, 2, 3), datetime(2024, 2, 3, 4), datetime(2024, 2, 3, tzinfo=timezone.utc)),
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


def predict_or_fail(model, rows):
    try:
        return model.predict(rows)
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
        expected = predict_or_fail(model, pd.DataFrame([row], dtype=object))
        for _ in range(2):  # the second call may be cached
            np.testing.assert_equal(predict_or_fail(model, row), expected, err_msg=repr(value))
    assert "not in the data" in predict_or_fail(pickle.loads(pickle.dumps(model)), {"big": 1})


@pytest.mark.long
def test_single_rows_supply_the_fields_of_structs() -> None:
    orders = [{"amount": i / 4, "kind": "ab"[i % 2], "unused": [1, "a"]} for i in range(8)]
    rows = pd.DataFrame({"order": orders, "y": [0, 1] * 4})
    spec = sparkdl.DataSpec(["order.amount", "order.kind"], "y")
    model = sparkdl.fit(rows, "mlp", spec, training={"epochs": 1}, workers=1)
    expected = model.predict({"order.amount": [0.25, None], "order.kind": ["b", None]})
    assert model._row_encoder.encode({"order": orders[1]}) is not None
    for order, position in ((orders[1], 0), (Row(**orders[1]), 0), (None, 1)):
        for row in ({"order": order}, Row(order=order), [Row(order=order)], pd.DataFrame([{"order": order}])):
            np.testing.assert_allclose(model.predict(row)[0], expected[position], atol=1e-6)
    with pytest.raises(DataError, match=r"order\.kind"):
        model.predict({"order": {"amount": 1.0}})
