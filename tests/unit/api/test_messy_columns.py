"""Messy feature and label columns give a model or one of sparkdl's own errors. `SPARKDL_DRAW` draws other tables."""

from __future__ import annotations

import datetime as dt
from contextlib import suppress
from decimal import Decimal

import numpy as np
import pandas as pd
import pytest
from hypothesis import Phase, given, seed, settings
from hypothesis import strategies as st

import sparkdl
from sparkdl.errors import SparkdlError
from tests.conftest import DRAW

START = dt.datetime(2018, 1, 7)
# Each function maps a small integer to a value of one style of column.
STYLES = {
    "integer": lambda k: k,
    "large integer": lambda k: 2**62 + k,
    "oversized integer": lambda k: 2**70 + k,
    "float": lambda k: k / 3,
    "huge float": lambda k: 1e300 * k,
    "tiny float": lambda k: 1e-310 * k,
    "decimal": lambda k: Decimal(k) / 4,
    "boolean": lambda k: k % 2 == 0,
    "word": lambda k: f"wörd {k}",
    "sentence": lambda k: f"my card number {k} has not arrived yet",
    "digits": lambda k: str(k),
    "code": lambda k: f"{k:03}",
    "number as text": lambda k: f"{k}.5",
    "decimal comma": lambda k: f"{k + 1}.250,5",
    "price": lambda k: f"${k}",
    "date": lambda k: (START + dt.timedelta(k)).date(),
    "timestamp": lambda k: START + dt.timedelta(hours=k),
    "zoned timestamp": lambda k: (START + dt.timedelta(hours=k)).replace(tzinfo=dt.timezone.utc),
    "date as text": lambda k: f"{START + dt.timedelta(k):%d-%b-%y}",
    "slashed date": lambda k: f"{START + dt.timedelta(k):%d/%m/%Y}",
    "offset time": lambda k: f"{START + dt.timedelta(k):%Y-%m-%dT%H:%M}+01:00",
    "duration": lambda k: dt.timedelta(k),
    "bytes": lambda k: bytes([k]),
    "tags": lambda k: [f"t{i}" for i in range(k % 3)],
    "tags as text": lambda k: str([f"t{i}" for i in range(k % 3)]),
    "numbers": lambda k: [k / 2, 1.0],
}
COMMON = ("integer", "float", "word", "number as text")
BLEMISHES = (None, np.nan, np.inf, "", " ", "NA", "n/a", "-", "on request", "1e999", "31/02/2018", "\x00", -1, 0.5, [])


@st.composite
def draw_column(draw, rows):
    style = STYLES[draw(st.sampled_from(COMMON) | st.sampled_from(list(STYLES)))]
    distinct = draw(st.sampled_from([2, 5, 60, 1]))
    values = [style(k % distinct) for k in range(rows)]
    blemish = draw(st.none() | st.sampled_from(BLEMISHES))
    count = min(rows, draw(st.sampled_from([0, 0, 1, rows // 2, rows])))
    values[:count] = [blemish] * count
    column = pd.Series(values, dtype=object)
    with suppress(OverflowError, TypeError):
        column = column.infer_objects()
        column = column.astype("category") if draw(st.integers(0, 7)) == 7 else column
    return column


@st.composite
def draw_table(draw):
    rows = draw(st.sampled_from([60, 60, 25, 3, 1]))
    names = draw(st.lists(st.sampled_from(["a", "user_id", "order date"]), min_size=1, unique=True))
    return pd.DataFrame({name: draw(draw_column(rows)) for name in [*names, "y"]})


@pytest.mark.long
@seed(DRAW)
@settings(max_examples=120, phases=[Phase.generate], database=None)
@given(
    table=draw_table(),
    is_file=st.booleans(),
    net=st.sampled_from(["tabular", "mlp", "deepfm"]),
    task=st.sampled_from([None, "regression"]),
    handle_invalid=st.sampled_from(["skip", "error"]),
)
def test_no_raw_exception_escapes(tmp_path_factory, table, is_file, net, task, handle_invalid):
    data = table
    if is_file:
        data = tmp_path_factory.mktemp("messy") / "rows.csv"
        table.to_csv(data, index=False, escapechar="\\")
    features = list(table.columns[:-1])
    spec = sparkdl.DataSpec(features, "y", task=task, handle_invalid=handle_invalid)
    try:
        model = sparkdl.fit(data, net, spec, training={"epochs": 1}, workers=1)
    except SparkdlError:
        return
    # A model can score the rows that it was trained on.
    assert len(model.predict(data)) >= model.data.train_rows
    with suppress(SparkdlError):
        model.evaluate(data)
    for row in (table[features].iloc[0].to_dict(), table[features].iloc[-1].to_dict(), dict.fromkeys(features)):
        with suppress(SparkdlError):
            assert len(model.predict([row])) == 1
