"""For any output format, partitioning and existing output, copied columns and untouched rows come back identical."""

import random
import shutil
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl._base.spark_settings import override_setting
from sparkdl.config import from_dict
from sparkdl.errors import ConflictError
from sparkdl.lake import retrain
from sparkdl.read.spark.server_files import pin_input_on_server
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


def predict_day(folder, text, *options):
    (folder / "in.csv").write_text(text)
    return run_command(
        "predict", MODEL, folder / "in.csv", folder / "out", "--partition-by", "day", "--overwrite", *options
    )


def test_a_day_never_makes_the_folder_unreadable(spark, tmp_path):
    def predict(line, *options):
        return predict_day(tmp_path, f"day,a,b,amount\n{line}\n", *options)

    assert [predict("1,1,1,0.5").code, predict("1,1,1,text").code] == [0, 0]  # nothing of the old type remains
    shutil.rmtree(tmp_path / "out")
    assert [predict(line).code for line in ("1,1,1,20", "2,1,1,21.0", "3,1,1,")] == [0, 0, 0]
    assert predict_day(tmp_path, "day,a,b\n4,1,1\n").code == 0
    result = predict("5,1,1,19.99")
    assert (result.code, "'amount' has type double" in result.text) == (3, True), result.text
    result = predict("5,1,1,20", "--output-format", "json")
    assert (result.code, "--output-format parquet" in result.text) == (2, True), result.text
    rows = spark.read.parquet(str(tmp_path / "out"), mergeSchema=True).select("day", "amount")
    assert dict(rows.collect()) == {1: 20, 2: 21, 3: None, 4: None}


def test_partitions_of_csv_files_have_one_order_of_columns(spark, tmp_path):
    for text in ("day,a,b,id\n1,1,2,x\n", "id,b,day,a\nx,2,2,1\n", "day,new,a,b\n3,n,1,2\n"):
        assert predict_day(tmp_path, text, "--output-format", "csv").code == 0
    rows = spark.read.csv(str(tmp_path / "out"), header=True, escape='"').orderBy("day").collect()
    assert [(row.a, row.b, row.id) for row in rows] == [("1", "2", "x"), ("1", "2", "x"), ("1", "2", None)]
    assert len({row.prediction for row in rows}) == 1


@pytest.mark.parametrize("file_format", ["parquet", "delta"])
def test_a_column_that_the_new_rows_lack_is_not_emptied(tmp_path, file_format):
    def predict(text):
        return predict_day(tmp_path, text, "--output-format", file_format)

    assert predict("day,a,b,review\n1,1,1,approved\n2,1,1,\n").code == 0
    result = predict("day,a,b\n1,1,1\n")
    assert (result.code, "'review'" in result.text) == (2, True), result.text
    assert predict("day,a,b\n2,1,1\n").code == 0
    assert {row.get("review") for row in read_output(tmp_path / "out")} == {"approved", None}


def test_an_output_that_stores_instants_takes_the_times_that_exist_in_its_zone(spark, tmp_path):
    with override_setting(spark, "spark.sql.session.timeZone", "America/New_York"):
        times = ["2024-03-09 12:00:00Z", "2024-03-10 01:30:00", "2024-03-10 02:30:00"]
        codes = [predict_day(tmp_path, f"day,a,b,at\n{day},1,1,{at}\n").code for day, at in enumerate(times)]
        stored = spark.read.parquet(str(tmp_path / "out")).selectExpr("day", "string(at)").collect()
    assert (codes, dict(stored)) == ([0, 0, 3], {0: "2024-03-09 07:00:00", 1: times[1]})


def test_the_server_notices_a_changed_input_file(spark, tmp_path):
    (tmp_path / "a.csv").write_text("x\n1\n")
    verify = pin_input_on_server(spark, str(tmp_path), {})
    (tmp_path / "b.csv").write_text("x\n2\n")
    verify()
    (tmp_path / "a.csv").write_text("x\n10\n")
    with pytest.raises(ConflictError, match=r"a\.csv was replaced"):
        verify()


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
def test_typed_columns_are_identical(tmp_path, file_format):
    time = datetime(2024, 11, 3, 5, 30, 0, 123456)
    columns = {
        "a": [1.0, 2.0],
        "b": [1e-300, 0.1],
        "id": [2**63 - 1, None],
        "price": pa.array([Decimal("12345678901234567890.10"), None], pa.decimal128(30, 2)),
        "single": pa.array([0.1, float("inf")], pa.float32()),
        "local": [time, datetime(1500, 1, 1)],
        "instant": [time.replace(tzinfo=UTC), None],
        "day": [date(9999, 12, 31), date(1500, 1, 1)],
        "bytes": [b"\x00\xff", b""],
        "words": ["", None],
        "nested": [{"tags": ["", None]}, None],
    }
    pq.write_table(pa.table(columns | {"part": [None, "x"]}), tmp_path / "in.parquet")
    options = ("--output-format", file_format, "--partition-by")
    refused = run_command("predict", MODEL, tmp_path / "in.parquet", tmp_path / "out", *options, "words")
    assert (refused.code, "'words' has empty strings" in refused.text) == (3, True), refused.text
    require_success("predict", MODEL, tmp_path / "in.parquet", tmp_path / "out", *options, "part")
    actual = sorted(read_output(tmp_path / "out"), key=lambda row: row["a"])
    actual[0]["instant"] = actual[0]["instant"].replace(tzinfo=UTC)  # Spark's INT96 has no zone
    assert [{name: row[name] for name in columns} for row in actual] == pa.table(columns).to_pylist()


def test_lake_of_csv_files_keeps_its_text(spark, tmp_path):
    for day in (1, 2):
        (tmp_path / f"lake/day={day}").mkdir(parents=True)
        lines = [f"{index}.5,{index % 2},1.{day}0,{20 / day**4:g}" for index in range(20)]
        (tmp_path / f"lake/day={day}/rows.csv").write_text("\n".join(["x,y,version,amount", *lines]))
    settings = {
        "data": {"features": ["x"], "label": "y"},
        "model": {"name": "mlp"},
        "training": {"epochs": 1, "workers": 1, "dashboard": False},
        "lake": {"path": str(tmp_path / "lake"), "format": "csv", "partition": "day", "type": "int"},
        "evaluation": {"holdout": 1},
        "registry": {"path": str(tmp_path / "registry"), "name": "m"},
    }
    retrain(from_dict(settings), "2", spark=spark)
    command = ("predict", "--registry", tmp_path / "registry", "--name", "m", "--as-of")
    require_success(*command, 1, tmp_path / "integers")
    result = run_command(*command, 2, tmp_path / "integers")
    assert (result.code, "'amount' has type double" in result.text) == (3, True), result.text
    for day in (2, 1):
        require_success(*command, day, tmp_path / "out")
    assert {row.amount for row in spark.read.parquet(str(tmp_path / "out")).collect()} == {20, 1.25}
    assert {(row["day"], row["version"]) for row in read_output(tmp_path / "out")} == {("1", "1.10"), ("2", "1.20")}


def test_sparks_own_parser_keeps_the_text(spark, tmp_path):
    (tmp_path / "in.csv").write_text("a,b,version,n,at\n# a comment\n1,2,1.10,7,2024-01-31 22:00:00\n")
    require_success("predict", MODEL, tmp_path / "in.csv", tmp_path / "out", "--option", "comment=#")
    assert [(row["version"], row["n"]) for row in read_output(tmp_path / "out")] == [("1.10", 7)]
    assert dict(spark.read.parquet(str(tmp_path / "out")).dtypes)["at"] == "timestamp_ntz"


@pytest.mark.parametrize("output", [["out.csv"], ["out", "--partition-by", "a"]], ids=["file", "partitions"])
def test_relative_paths_follow_python_to_another_directory(tmp_path, monkeypatch, output):
    monkeypatch.chdir(tmp_path)
    pq.write_table(pa.table({"a": [1], "b": [2.0], "words": ["here"]}), "in.parquet")
    require_success("predict", MODEL, "in.parquet", *output)
    assert [row["words"] for row in read_output(tmp_path / output[0])] == ["here"]
