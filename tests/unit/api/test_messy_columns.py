"""Messy feature and label columns give a model or one of sparkdl's own errors, and usable ones give the right model.

`SPARKDL_DRAW` draws other tables.
"""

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
from sparkdl.data import Category, Number, Time
from sparkdl.errors import SparkdlError
from tests.conftest import DRAW
from tests.support.commands import require_success, run_command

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
    "zoned timestamp": lambda k: (START + dt.timedelta(hours=k)).replace(tzinfo=dt.UTC),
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
# What `sparkdl train` must make of a style in a CSV file: the kind of a feature, and the task of a label.
KINDS = {
    **dict.fromkeys(("integer", "float", "decimal", "number as text", "decimal comma"), Number),
    **dict.fromkeys(("date", "timestamp", "date as text", "slashed date"), Time),
    "word": Category,
}
TASKS = {
    **dict.fromkeys(("float", "number as text", "decimal comma"), "regression"),
    **dict.fromkeys(("boolean", "word"), "classification"),
    "tags as text": "multilabel",
}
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
@settings(max_examples=60, phases=[Phase.generate], database=None)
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


def list_train_arguments(table, folder):
    """Write a table as CSV, and return the command that trains on it without Spark."""
    table.to_csv(folder / "rows.csv", index=False, escapechar="\\")
    settings = ("training.epochs=1", "training.backend=threads", "training.workers=1", "data.handle_invalid=skip")
    options = [part for setting in settings for part in ("--set", setting)]
    return ["train", "--data", folder / "rows.csv", "--label", "y", "--output", folder / "model", *options]


@pytest.mark.long
@seed(DRAW)
@settings(max_examples=12, phases=[Phase.generate], database=None)
@given(table=draw_table())
def test_the_command_line_trains_or_rejects_the_data(tmp_path_factory, table):
    result = run_command(*list_train_arguments(table, tmp_path_factory.mktemp("messy")))
    assert result.code in (0, 2, 3), result.text  # 1 is the code of an unexpected exception


@pytest.mark.long
@pytest.mark.parametrize("label", TASKS)
def test_usable_columns_with_a_blemish_give_the_right_model(tmp_path, label):
    rng = np.random.default_rng([DRAW, list(TASKS).index(label)])
    table = pd.DataFrame({name: [*map(STYLES[name], range(60))] for name in KINDS}, dtype=object)
    for name, kind in KINDS.items():
        table.loc[rng.integers(60), name] = rng.choice(["", "NA", "n/a", "-", *["on request"] * 4 * (kind is Number)])
    is_regression = TASKS[label] == "regression"
    table["y"] = [STYLES[label](k if is_regression else k % 3) for k in range(59)] + ["sold" if is_regression else None]
    require_success(*list_train_arguments(table, tmp_path))
    model = sparkdl.load(tmp_path / "model")
    assert {name: type(kind) for name, kind in model.data.preprocess.column_kinds.items()} == KINDS
    assert model.scorer.bound_task.name == TASKS[label]
    assert model.data.train_rows + model.data.valid_rows >= 59
    assert np.isfinite(model.predict(tmp_path / "rows.csv")).all()
    assert np.isfinite(model.evaluate(tmp_path / "rows.csv")["loss"])
