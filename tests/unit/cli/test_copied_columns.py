"""Without Spark, `predict` copies the input columns unchanged."""

import csv
import random
from datetime import UTC, date, datetime

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.conftest import DRAW
from tests.contract.rotation import in_rotation
from tests.support.commands import require_success, run_command
from tests.support.copies import FEATURES, MODEL, draw_rows, read_output, spell, write_input


@pytest.fixture(autouse=True)
def _without_spark(monkeypatch):
    monkeypatch.setattr("sparkdl.cli.commands.predict.is_spark_requested", lambda _: False)


def predict(data, out, *options):
    require_success("predict", MODEL, data, out, *options)
    return read_output(out)


@in_rotation(suffix=[".csv", ".jsonl", ".xlsx", ".parquet"], output=[".csv", ".jsonl", ".parquet"])
@pytest.mark.quick_sample
def test_text_comes_back_identical(tmp_path, suffix, output):
    rows = draw_rows(random.Random(f"{DRAW}{suffix}{output}"))
    actual = predict(write_input(rows, tmp_path / f"in{suffix}"), tmp_path / f"out{output}")
    expected = rows.to_pylist()
    if (suffix, output) == (".parquet", ".csv") or output != ".csv":
        assert [float(row["a"]) for row in actual] == [float(row["a"]) for row in expected]
    else:
        assert spell(actual, FEATURES) == spell(expected, FEATURES)
    assert spell(actual) == spell(expected)


def test_plain_values_keep_their_types(tmp_path):
    (tmp_path / "in.csv").write_text("a,b,n,x,flag,day\n0.50,1,1,2,True,2024-01-31\n1,2,,2.5,False,\n")
    row = predict(tmp_path / "in.csv", tmp_path / "out.parquet")[0]
    assert list(map(repr, row.values()))[:6] == list(map(repr, [0.5, 1, 1, 2.0, True, date(2024, 1, 31)]))


def test_cells_keep_their_types(tmp_path):
    workbook = openpyxl.Workbook()
    for row in (["a", "b", "number", "text", "mixed"], [1.234, 1, 1.234, "12", 1.1], [2, 1, 2, "13", "1.10"]):
        workbook.active.append(row)
    workbook.save(tmp_path / "in.xlsx")
    rows = predict(tmp_path / "in.xlsx", tmp_path / "out.parquet")
    assert [list(row.values())[:5] for row in rows] == [[1.234, 1, 1.234, "12", "1.1"], [2, 1, 2, "13", "1.10"]]
    predict(tmp_path / "in.xlsx", tmp_path / "out.csv")
    assert (tmp_path / "out.csv").read_text().splitlines()[1].startswith("1.234,1,1.234,12,1.1,")


def test_folder_names_keep_their_text(tmp_path):
    for shop in ("04", "4"):
        (tmp_path / f"in/year=2024/shop={shop}").mkdir(parents=True)
        pq.write_table(pa.table({"a": [1.0], "b": [2.0]}), tmp_path / f"in/year=2024/shop={shop}/rows.parquet")
    rows = predict(tmp_path / "in", tmp_path / "out.parquet")
    assert [(row["year"], row["shop"]) for row in rows] == [(2024, "04"), (2024, "4")]


def test_text_output_keeps_fractions_of_seconds_and_empty_strings(tmp_path):
    time = datetime(2024, 1, 31, 1, 2, 3, 456789, UTC)
    nanoseconds = pa.array([0, 1], pa.timestamp("ns"))
    rows = pa.table({"a": [1.0, 2.0], "b": [1.0, 2.0], "words": ["", None], "t": [time] * 2, "fine": nanoseconds})
    pq.write_table(rows, tmp_path / "in.parquet")
    assert [row["words"] for row in predict(tmp_path / "in.parquet", tmp_path / "out.csv")] == ["", None]
    with (tmp_path / "out.csv").open() as file:
        first, second = csv.DictReader(file)
    assert datetime.fromisoformat(first["t"].replace("Z", "+00:00")) == time
    assert second["fine"] == "1970-01-01T00:00:00.000000001"
    require_success("predict", MODEL, tmp_path / "in.parquet", tmp_path / "out.parquet")
    assert pq.read_table(tmp_path / "out.parquet")["fine"].chunk(0) == nanoseconds


def test_error_lists_only_the_columns_of_the_file(tmp_path):
    (tmp_path / "in.csv").write_text("a,c\n1,2\n")
    result = run_command("predict", MODEL, tmp_path / "in.csv", tmp_path / "out.csv")
    assert (result.code, "'b'" in result.text, "__sparkdl" in result.text) == (3, True, False), result.text
