"""Column names are resolved by Spark's rules, in every reader and entry point that works without Spark."""

import json
import logging

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from pyarrow import feather

import sparkdl
from sparkdl.__main__ import main
from sparkdl.data import read_path
from sparkdl.errors import DataError
from sparkdl.read.names import match_batch, match_row, resolve_names
from sparkdl.serve.models import load_version
from sparkdl.serve.protocol import Query
from sparkdl.tuning import search

pytestmark = pytest.mark.usefixtures("one_core")

QUICK = {"epochs": 1, "dashboard": False}
SCHEMA = pa.schema(
    {
        "Amount": pa.int8(),
        "a.b": pa.int8(),
        "a": pa.struct({"b": pa.int8(), "C": pa.struct({"d.e": pa.int8()})}),
        "p": pa.int8(),
        "P": pa.int8(),
    }
)


def make_table(rows=60):
    x, z = np.random.default_rng(0).normal(size=(2, rows))
    order = pa.StructArray.from_arrays([x, np.where(z > 0, "web", "shop")], ["Amount", "Channel"])
    return pa.table({"Order": order, "Z": z, "Label": (x > 0) * 1})


def flatten(table):
    return table.flatten().rename_columns(["order.amount", "order.channel", "z", "label"])


def fit(data):
    spec = sparkdl.DataSpec(["order.amount", "order.channel", "z"], "label")
    return sparkdl.fit(data, {"name": "tabular", "bags": 1, "hidden": 8}, spec, training=QUICK, workers=1)


@pytest.fixture(scope="module")
def model():
    return fit(flatten(make_table()))


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("AMOUNT", ("Amount",)),
        ("a.b", ("a.b",)),
        ("`a.b`", None),
        ("A.c.D.E", ("a", "C", "d.e")),
        ("a.C.`d.e`", ("a", "C", "d.e")),
        ("P", ("P",)),
        ("amount.x", ()),
        ("a.x", ()),
    ],
)
def test_a_name_resolves_to_its_path(name, path):
    if path is None:  # both the column "a.b" and the field of "a" fit
        with pytest.raises(DataError, match="2 columns"):
            resolve_names([name], SCHEMA)
    else:
        assert resolve_names([name], SCHEMA).get(name, ()) == path


def test_case_matters_if_the_session_says_so():
    assert resolve_names(["amount", "a.c.d.e", "a.C.d.e"], SCHEMA, True).keys() == {"a.C.d.e"}


def test_a_name_that_fits_two_columns_is_refused():
    with pytest.raises(DataError, match="2 columns are called 'ab'"):
        match_batch(pa.table({"Ab": [1], "AB": [2]}), ["ab"])


def test_a_column_does_not_also_stand_for_its_twin():
    assert match_batch(pa.table({"Y": [1]}), ["Y", "y"]).column_names == ["Y"]


def test_the_fields_of_a_null_struct_are_null():
    orders = pa.StructArray.from_arrays([pa.array([1, 2])], ["n"], mask=pa.array([False, True]))
    assert match_batch(pa.table({"order": orders}), ["order.n"])["order.n"].to_pylist() == [1, None]
    assert match_row({"order": None}, ["order.n"])["order.n"] is None


def write_json(table, path):
    path.write_text("\n".join(map(json.dumps, table.to_pylist())))


WRITERS = {"parquet": pq.write_table, "feather": feather.write_feather, "jsonl": write_json}


@pytest.mark.parametrize("form", ["arrow", "pandas", *WRITERS, "delta"])
@pytest.mark.quick_sample
def test_nested_and_respelled_columns_train_and_score_alike(form, model, tmp_path):
    table = make_table()
    data = {"arrow": table, "pandas": table.to_pandas()}.get(form, str(tmp_path / f"rows.{form}"))
    if form == "delta":
        pytest.importorskip("deltalake").write_deltalake(data, table)
    elif form in WRITERS:
        WRITERS[form](table, tmp_path / f"rows.{form}")
    np.testing.assert_array_equal(fit(data).params, model.params)
    np.testing.assert_allclose(model.predict(data), model.predict(flatten(table)), atol=1e-6)
    assert model.evaluate(data) == pytest.approx(model.evaluate(flatten(table)))


def test_dicts_and_requests_are_resolved_row_by_row(model):
    table = make_table(4)
    expected = model.predict(flatten(table))
    rows = [*table.to_pylist()[:2], *flatten(table).to_pylist()[2:]]
    np.testing.assert_allclose(model.predict(rows), expected, atol=1e-6)
    np.testing.assert_allclose(model.predict(rows[0]), expected[:1], atol=1e-6)
    served = load_version("1", model, allows_omitted=True)
    np.testing.assert_allclose(served.predict(Query(rows, {"probability": True})), expected, atol=1e-6)


@pytest.mark.parametrize("suffix", ["parquet", "feather", "csv"])
@pytest.mark.parametrize("columns", [None, ["AMOUNT"]])
def test_files_that_spell_a_column_differently_lose_no_value(suffix, columns, tmp_path):
    for i, name in enumerate(["Amount", "amount"]):
        rows = pd.DataFrame({name: [i, i + 10], "z": 0})
        getattr(rows, f"to_{suffix}")(tmp_path / f"{i}.{suffix}", **({"index": False} if suffix == "csv" else {}))
    table = pa.Table.from_batches(read_path(tmp_path, columns))
    assert table.column_names == (columns or ["Amount", "z"])
    assert table[0].to_pylist() == [0, 10, 1, 11]


def test_json_lines_that_spell_a_key_differently_lose_no_value(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"c": 1, "p": 1, "P": 2}\n{"C": 2.5, "P": 3}\n')
    assert pa.Table.from_batches(read_path(tmp_path, ["c", "p"])).to_pydict() == {"c": [1, 2.5], "p": [1, None]}


def test_lists_of_several_lengths_ask_for_a_kind():
    rows = pa.table({"x": [[1], [1, 2]] * 9, "z": range(18), "y": [0, 1] * 9})
    with pytest.raises(DataError, match='kind="categories"'):
        sparkdl.fit(rows, "tabular", sparkdl.DataSpec(["x", "z"], "y"), workers=1)


def test_files_that_spell_a_field_differently_lose_no_value(tmp_path):
    for i, name in enumerate(["Amount", "amount"]):
        pq.write_table(pa.table({"order": [{name: i}]}), tmp_path / f"{i}.parquet")
    assert pa.Table.from_batches(read_path(tmp_path, ["order.amount"]))[0].to_pylist() == [0, 1]


def test_a_column_without_values_takes_the_type_of_the_other_files(tmp_path):
    pd.DataFrame({"note": [np.nan]}).to_parquet(tmp_path / "0.parquet")
    pd.DataFrame({"note": ["a"]}).to_parquet(tmp_path / "1.parquet")
    assert pa.Table.from_batches(read_path(tmp_path))["note"].to_pylist() == [None, "a"]
    pd.DataFrame({"note": [1.5]}).to_parquet(tmp_path / "0.parquet")
    with pytest.raises(DataError, match=r"'note' is double in .*0\.parquet"):
        list(read_path(tmp_path))


def test_a_label_in_another_case_is_no_feature_of_the_command(tmp_path):
    flatten(make_table()).to_pandas().to_parquet(tmp_path / "a.parquet")
    quick = ["--set", "model.bags=1", "--set", "training.epochs=1", "--set", "training.dashboard=false"]
    data = ["--data", f"{tmp_path}/a.parquet", "--test", f"{tmp_path}/a.parquet", "--label", "LABEL", "--exclude", "Z"]
    assert main(["train", *data, *quick, "--output", f"{tmp_path}/model"]) == 0
    assert sparkdl.load(tmp_path / "model").data.spec.features == ("order.amount", "order.channel")


def test_the_command_keeps_the_columns_of_its_input(model, tmp_path):
    model.save(tmp_path / "model")
    pq.write_table(make_table(), tmp_path / "a.parquet")
    assert main(["predict", f"{tmp_path}/model", f"{tmp_path}/a.parquet", f"{tmp_path}/out.parquet"]) == 0
    scored = pq.read_table(tmp_path / "out.parquet")
    assert scored.column_names[:4] == ["Order", "Z", "Label", "prediction"]
    np.testing.assert_allclose(scored["probability"].to_pylist(), model.predict(flatten(make_table())), atol=1e-6)


@pytest.mark.parametrize("method", ["predict", "evaluate"])
@pytest.mark.parametrize(("name", "value"), [("z", np.nan), ("order.channel", "?"), ("order.channel", None)])
def test_an_empty_feature_gets_a_warning(method, name, value, model, caplog):
    rows = flatten(make_table()).to_pandas()
    with caplog.at_level(logging.WARNING, "sparkdl"):
        getattr(model, method)(rows.assign(**{name: [rows[name][0]] + [value] * 59}))
        getattr(model, method)(rows[:3].assign(**{name: value}))
        assert "have no value" not in caplog.text
        getattr(model, method)(rows.assign(**{name: value}))
    assert f"{name!r} have no value in any of 60" in caplog.text


def test_a_search_takes_one_pattern_to_freeze():
    rows = flatten(make_table()).select(["z", "label"])
    spec = sparkdl.DataSpec(["z"], "label", valid_fraction=0.3)
    options = {"space": {"optimizer.lr": [0.1]}, "sampler": "grid", "training": QUICK, "on_trial": lambda _: None}
    one, listed = (search(rows, "mlp", spec, freeze=f, **options).model for f in ("dense_1", ["dense_1"]))
    np.testing.assert_array_equal(one.params, listed.params)
