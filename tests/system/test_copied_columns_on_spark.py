"""For any output format, partitioning and existing output, copied columns and untouched rows come back identical."""

import random
from datetime import date, datetime, timezone
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config import from_dict
from sparkdl.lake import retrain
from tests.conftest import DRAW
from tests.support.commands import read_files, require_success, run_command
from tests.support.copies import MODEL, PARTITIONS, check_two_writes, read_output

pytestmark = pytest.mark.usefixtures("spark")

SUFFIXES = [".csv", ".jsonl", ".xlsx", ".parquet"]
FORMATS = ["delta", "parquet", "csv", "json", "orc"]


@pytest.mark.parametrize("file_format", FORMATS)
def test_copied_columns_and_untouched_rows_are_identical(tmp_path, file_format):
    rng = random.Random(f"{DRAW}{file_format}")
    suffix = SUFFIXES[(DRAW + FORMATS.index(file_format)) % len(SUFFIXES)]
    # Only two columns give sets of partitions that no single condition of deltalake selects.
    partition_by = rng.sample(list(PARTITIONS), 2 if file_format == "delta" else rng.randint(0, 2))
    out = tmp_path / "out"

    def predict(data, *options):
        require_success("predict", MODEL, data, out, "--output-format", file_format, *options)

    check_two_writes(rng, tmp_path, suffix, partition_by, predict, lambda: read_output(out))


def test_existing_table_decides_the_types(tmp_path, caplog):
    out = tmp_path / "out"

    def predict(line):
        (tmp_path / "in.csv").write_text(f"day,a,b,price,version\n{line}\n")
        options = ("--output-format", "delta", "--partition-by", "day", "--overwrite")
        return run_command("predict", MODEL, tmp_path / "in.csv", out, *options).code

    assert [predict("1,0.5,0.5,1.25,1.10"), predict("2,1,1,1.50,2")] == [0, 0]
    rows = sorted((row["a"], row["price"], row["version"]) for row in read_output(out))
    assert rows == [(0.5, 1.25, "1.10"), (1.0, 1.5, "2")]
    assert "column 'price' as text" in caplog.text
    before = read_files(out)
    assert (predict("3,1,1,12E3,2"), read_files(out)) == (3, before)


def test_folder_names_keep_their_text_unless_the_output_has_numbers(tmp_path):
    def predict(month):
        folder = tmp_path / month / f"month={month}/shop=04"
        folder.mkdir(parents=True)
        pq.write_table(pa.table({"a": [1.0], "b": [2.0]}), folder / "rows.parquet")
        require_success("predict", MODEL, tmp_path / month, tmp_path / "out", "--partition-by", "month", "--overwrite")

    predict("1")
    predict("01")
    assert [(row["month"], row["shop"]) for row in read_output(tmp_path / "out")] == [("1", "04")]


@pytest.mark.parametrize("file_format", ["parquet", "delta"])
def test_typed_columns_are_identical(tmp_path, file_format, caplog):
    time = datetime(2024, 11, 3, 5, 30, 0, 123456)
    columns = {
        "a": [1.0, 2.0],
        "b": [1e-300, 0.1],
        "id": [2**63 - 1, None],
        "price": pa.array([Decimal("12345678901234567890.10"), None], pa.decimal128(30, 2)),
        "single": pa.array([0.1, float("inf")], pa.float32()),
        "local": [time, datetime(1500, 1, 1)],
        "instant": [time.replace(tzinfo=timezone.utc), None],
        "day": [date(9999, 12, 31), date(1500, 1, 1)],
        "bytes": [b"\x00\xff", b""],
        "words": ["", None],
        "nested": [{"tags": ["", None]}, None],
    }
    pq.write_table(pa.table(columns | {"part": ["", "x"]}), tmp_path / "in.parquet")
    options = ("--output-format", file_format, "--partition-by", "part")
    require_success("predict", MODEL, tmp_path / "in.parquet", tmp_path / "out", *options)
    actual = sorted(read_output(tmp_path / "out"), key=lambda row: row["a"])
    actual[0]["instant"] = actual[0]["instant"].replace(tzinfo=timezone.utc)  # Spark's INT96 has no zone
    assert [{name: row[name] for name in columns} for row in actual] == pa.table(columns).to_pylist()
    assert "'part' has empty strings" in caplog.text


def test_lake_of_csv_files_keeps_its_text(spark, tmp_path):
    for day in (1, 2):
        (tmp_path / f"lake/day={day}").mkdir(parents=True)
        lines = [f"{index}.5,{index % 2},1.{day}0" for index in range(20)]
        (tmp_path / f"lake/day={day}/rows.csv").write_text("\n".join(["x,y,version", *lines]))
    settings = {
        "data": {"features": ["x"], "label": "y"},
        "model": {"name": "mlp"},
        "training": {"epochs": 1, "workers": 1, "dashboard": False},
        "lake": {"path": str(tmp_path / "lake"), "format": "csv", "partition": "day", "type": "int"},
        "evaluation": {"holdout": 1},
        "registry": {"path": str(tmp_path / "registry"), "name": "m"},
    }
    retrain(from_dict(settings), "2", spark=spark)
    for day in (1, 2):
        require_success("predict", "--registry", tmp_path / "registry", "--name", "m", "--as-of", day, tmp_path / "out")
    assert {(row["day"], row["version"]) for row in read_output(tmp_path / "out")} == {("1", "1.10"), ("2", "1.20")}


def test_sparks_own_parser_keeps_the_text(tmp_path):
    (tmp_path / "in.csv").write_text("a,b,version,n\n# a comment\n1,2,1.10,7\n")
    require_success("predict", MODEL, tmp_path / "in.csv", tmp_path / "out", "--option", "comment=#")
    assert [(row["version"], row["n"]) for row in read_output(tmp_path / "out")] == [("1.10", 7)]


@pytest.mark.parametrize("output", [["out.csv"], ["out", "--partition-by", "a"]], ids=["file", "partitions"])
def test_relative_paths_follow_python_to_another_directory(tmp_path, monkeypatch, output):
    monkeypatch.chdir(tmp_path)
    pq.write_table(pa.table({"a": [1], "b": [2.0], "words": ["here"]}), "in.parquet")
    require_success("predict", MODEL, "in.parquet", *output)
    assert [row["words"] for row in read_output(tmp_path / output[0])] == ["here"]
