"""The same values have the same kind and meaning in a column, a struct, a field of events and one of several labels."""

import json
from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.columns.column_types import describe_parsing
from sparkdl.columns.events.fields import flatten_events
from sparkdl.columns.records import columns_to_structured_array
from sparkdl.data import Category, Number, Time
from sparkdl.data.stats.invalid_rows import InvalidRowCollector
from sparkdl.errors import DataError
from sparkdl.tracking.mlflow_pyfunc import MlflowModel
from tests.support.commands import require_success

pytestmark = pytest.mark.usefixtures("one_core")

ROWS = 120
SEEDS = [0, pytest.param(1, marks=pytest.mark.long), pytest.param(2, marks=pytest.mark.long)]
MARKERS = (None, "", "NA", "N/A", "null")
PLACES = ["weight", "member.weight", "history.weight"]
EPOCH = pd.Timestamp("1970-01-01")


class Spelling(NamedTuple):
    """How values are drawn and written. `rewrite` gives another spelling of a value, as later rows may have it."""

    kind: type
    draw: Callable
    write: Callable
    rewrite: Callable | None = None


def draw_amounts(rng):
    return rng.lognormal(6, 1.5, ROWS).round(2).tolist()


def draw_days(rng):
    return rng.integers(19_000, 19_700, ROWS).tolist()


def choose(*values):
    return lambda rng: rng.choice(values, ROWS).tolist()


def write_day(pattern):
    return lambda day: (EPOCH + pd.Timedelta(days=day)).strftime(pattern)


SPELLINGS = {
    "floats": Spelling(Number, draw_amounts, float, str),
    "plain": Spelling(Number, draw_amounts, "{:.2f}".format),
    "grouped": Spelling(Number, draw_amounts, " {:,.2f}".format, "{:.2f}".format),
    "comma": Spelling(Number, draw_amounts, lambda x: f"{x:,.2f}".translate(str.maketrans(",.", ".,"))),
    "dollars": Spelling(Number, draw_amounts, "${:,.2f}".format),
    "euros": Spelling(Number, draw_amounts, "{:.2f} EUR".format, "{:.2f} eur".format),
    "weight": Spelling(Number, draw_amounts, "{:.2f} kg".format, "{:.2f} Kg".format),
    "flag": Spelling(Number, choose(False, True), bool, int),
    "city": Spelling(Category, choose("Paris", "Oslo", "São Paulo"), "{} ".format, str.upper),
    "postal": Spelling(Category, choose("01067", "04109", "10115"), str),
    "coded": Spelling(Category, choose(30, 10, 20), int, str),
    "shop_id": Spelling(Category, choose(7, 812, 99), int, float),
    "iso": Spelling(Time, draw_days, write_day("%Y-%m-%d")),
    "european": Spelling(Time, draw_days, write_day("%d/%m/%Y"), write_day("%Y-%m-%d")),
    "wordy": Spelling(Time, draw_days, write_day("%d %b %Y"), lambda day: write_day("%d %b %Y")(day).upper()),
}
LABELS = [name for name, each in SPELLINGS.items() if each.kind is not Time and name != "shop_id"]


@cache
def draw_values(seed):
    """Return the true values of each spelling. A few are missing, except in Booleans and integers."""
    rng = np.random.default_rng(seed)
    values = {name: each.draw(rng) for name, each in SPELLINGS.items()}
    for name in (name for name in values if name not in ("flag", "coded", "shop_id")):
        for row in rng.choice(ROWS, 6, replace=False):
            values[name][row] = None
    return values


def write_values(seed):
    columns = {}
    for name, values in draw_values(seed).items():
        markers = (None,) if name == "floats" else MARKERS
        write = SPELLINGS[name].write
        columns[name] = pa.array([markers[i % len(markers)] if v is None else write(v) for i, v in enumerate(values)])
    return pa.table(columns | {"coded": columns["coded"].dictionary_encode()})


@cache
def make_table(seed):
    """Each value is a column, a member of a struct, and a field of the row's only event."""
    values = write_values(seed)
    structs = values.to_struct_array().combine_chunks()
    events = pa.ListArray.from_arrays(np.arange(ROWS + 1, dtype=np.int32), structs)
    return values.append_column("member", structs).append_column("history", events)


def fit(rows, **options):
    quiet = {"training": {"dashboard": False}, "callbacks": [sparkdl.Progress(quiet=True)]}
    return sparkdl.fit(rows, {"name": "tabular", "bags": 1}, epochs=1, workers=1, **quiet, **options)


@cache
def fit_features(seed):
    y = np.random.default_rng(seed).normal(size=ROWS)
    return fit(make_table(seed).append_column("y", [y]), label="y")


@cache
def fit_labels(seed):
    return fit(add_feature(write_values(seed)), label=LABELS, features=["x"])


def add_feature(rows):
    return rows.append_column("x", [np.sin(np.arange(ROWS))])


def assert_same_values(found, expected, kind):
    """Categories are equal if they group the rows alike."""
    expected = pd.Series(expected)
    assert np.isnan(found).tolist() == expected.isna().tolist()
    if kind is Category:
        assert pd.factorize(found)[0].tolist() == pd.factorize(expected)[0].tolist()
    else:
        np.testing.assert_allclose(found, expected.astype(float))


@pytest.mark.parametrize("name", SPELLINGS)
@pytest.mark.parametrize("seed", SEEDS)
def test_training_gives_each_place_the_same_kind_and_values(seed, name):
    model, kind = fit_features(seed), SPELLINGS[name].kind
    columns = {column.name: column for column in model.data.preprocess.columns}
    missing = model.data.spec.missing
    field = columns["history"].kind.get_field(name, missing)
    assert name in columns["history"].kind.fields
    assert type(columns[name].kind) is type(columns[f"member.{name}"].kind) is type(field.kind) is kind
    assert describe_parsing(columns[f"member.{name}"].kind) == describe_parsing(columns[name].kind)
    assert describe_parsing(field.kind) == describe_parsing(columns[name].kind)

    problems = InvalidRowCollector(ROWS)
    x = columns_to_structured_array([columns[name]], write_values(seed).to_batches()[0], missing, problems)[0]["f0"]
    x = np.where(columns[name].kind.find_missing(x), np.nan, x / 86_400e6 if kind is Time else x)
    assert_same_values(x, draw_values(seed)[name], kind)
    read = {Number: field.read_numbers, Category: field.read_codes, Time: field.read_days}[kind]
    events, _ = flatten_events(make_table(seed)["history"].combine_chunks())
    assert_same_values(read(events[name], problems), draw_values(seed)[name], kind)
    assert not problems.found


@pytest.mark.parametrize("seed", SEEDS)
def test_each_of_several_labels_has_the_kind_and_the_values_of_a_column(seed):
    model = fit_labels(seed)
    for name in LABELS:
        classes = model.data.spec.label_classes.get(name)
        has_classes = SPELLINGS[name].kind is Category or name == "flag"
        assert (classes and set(classes)) == ({*draw_values(seed)[name]} - {None} if has_classes else None), name
    expected = model.evaluate(add_feature(pa.table(draw_values(seed))))
    assert model.evaluate(add_feature(write_values(seed))) == pytest.approx(expected, nan_ok=True)
    rewritten = pa.Table.from_pylist([rewrite_row(seed, i) for i in range(ROWS)])
    assert model.evaluate(add_feature(rewritten)) == pytest.approx(expected, nan_ok=True)


def rewrite_row(seed, i):
    """Return a row with other spellings of its values, and with its names in capitals."""
    values = {name: each[i] for name, each in draw_values(seed).items()}
    writers = {name: each.rewrite or each.write for name, each in SPELLINGS.items()}
    return {name.upper(): None if value is None else writers[name](value) for name, value in values.items()}


def rewrite_rows(seed, count):
    return [row | {"MEMBER": row, "History": [row]} for row in (rewrite_row(seed, i) for i in range(count))]


def ask_server(model, rows):
    pytest.importorskip("starlette")
    from sparkdl.serve.app import Limits, ScoringApp
    from sparkdl.serve.board import Board
    from sparkdl.serve.follower import ModelFollower
    from sparkdl.serve.protocol import JSON

    app = ScoringApp(ModelFollower(lambda: ("1", model)), None, Limits(1 << 20, 1, 1), None, None, Board())
    return json.loads(app._score(json.dumps({"dataframe_records": rows}).encode(), JSON).body)["predictions"]


def write_json(rows, folder):
    (path := folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
    return path


def write_parquet(rows, folder):
    pq.write_table(pa.Table.from_pylist(rows), path := folder / "rows.parquet")
    return path


def run_predict(model, rows, folder):
    model.save(folder / "model")
    require_success("predict", folder / "model", write_json(rows, folder), folder / "out.parquet")
    return pq.read_table(folder / "out.parquet")["prediction"]


WAYS = {
    "frame": lambda model, rows, folder: model.predict(pd.DataFrame(rows)),
    "table": lambda model, rows, folder: model.predict(pa.Table.from_pylist(rows)),
    "dicts": lambda model, rows, folder: model.predict(rows),
    "single rows": lambda model, rows, folder: [model.predict(row) for row in rows[:3]],
    "json": lambda model, rows, folder: model.predict(write_json(rows, folder)),
    "parquet": lambda model, rows, folder: model.predict(write_parquet(rows, folder)),
    "command": run_predict,
    "mlflow": lambda model, rows, folder: MlflowModel(model).predict(pd.DataFrame(rows)),
    "server": lambda model, rows, folder: ask_server(model, rows),
}


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("seed", SEEDS)
def test_every_way_to_score_reads_each_place_as_training_does(seed, way, tmp_path_factory):
    model, table = fit_features(seed), make_table(seed)[:12]
    expected = model.predict(table).ravel()
    for rows in (table.to_pylist(), rewrite_rows(seed, len(table))):
        found = np.ravel(WAYS[way](model, rows, tmp_path_factory.mktemp("rows")))
        np.testing.assert_allclose(found, expected[: 3 if way == "single rows" else None], atol=1e-5)


def add_predictions(model, rows, seed):
    """Label the rows with the predictions of their training form, so that reading them alike gives no error."""
    return pa.Table.from_pylist(rows).append_column("y", [model.predict(make_table(seed)[: len(rows)]).ravel()])


@pytest.mark.parametrize("seed", SEEDS)
def test_evaluation_reads_each_place_as_training_does(seed):
    model = fit_features(seed)
    assert model.evaluate(add_predictions(model, rewrite_rows(seed, 12), seed), 1)["mae"] < 1e-5


def spoil(place):
    """Return rows in which a third of the weights in one place have an unknown unit."""
    rows = make_table(0)[:60].to_pylist()
    for i, row in enumerate(rows[::3]):
        holders = dict(zip(PLACES, (row, row["member"], row["history"][0]), strict=True))
        holders[place]["weight"] = f"{i} lb"
    return rows


@pytest.mark.quick_sample
@pytest.mark.parametrize("place", PLACES)
def test_every_way_to_score_refuses_unreadable_values_in_each_place(place, tmp_path_factory):
    model, rows = fit_features(0), spoil(place)
    refusal = rf"'{place}' of .* is unreadable in 20 of 60"
    for way in WAYS.keys() - {"single rows"}:
        with pytest.raises(AssertionError if way == "command" else DataError, match=refusal):
            WAYS[way](model, rows, tmp_path_factory.mktemp("rows"))
    with pytest.raises(DataError, match=refusal):
        model.evaluate(add_predictions(model, rows, 0))


@pytest.mark.parametrize("seed", SEEDS)
def test_the_server_reads_a_request_that_mixes_types_in_each_place(seed):
    model, table = fit_features(seed), make_table(seed)[:12]
    mixed = [*table[:6].to_pylist(), *rewrite_rows(seed, 12)[6:]]
    np.testing.assert_allclose(np.ravel(ask_server(model, mixed)), model.predict(table).ravel(), atol=1e-5)


@pytest.mark.long
def test_spark_reads_each_place_as_training_does(spark):
    from pyspark.sql import functions as F

    model, table = fit_features(0), make_table(0)
    expected = model.predict(table).ravel()
    for rows in (table.to_pylist(), rewrite_rows(0, ROWS)):
        df = spark.createDataFrame(add_predictions(model, rows, 0)).coalesce(1)
        scored = model.transform(df).select("prediction", model.predict_udf()(F.struct(*df.columns)))
        np.testing.assert_allclose(scored.collect(), np.column_stack([expected, expected]), atol=1e-5)
    assert model.evaluate(df, 1)["mae"] < 1e-5
    for place in PLACES:
        with pytest.raises(DataError, match=rf"'{place}' of the input is unreadable in 20 of 60"):
            model.transform(spark.createDataFrame(pa.Table.from_pylist(spoil(place))))
