"""Text files and time zones give the same results on Spark as without it."""

from __future__ import annotations

import csv
from datetime import UTC, datetime

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from pyspark.sql import functions as F

import sparkdl
from sparkdl import DataSpec
from sparkdl.api.sources import materialize_shards
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli.predicting import write_predictions
from sparkdl.data import read_path
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.read.io.zones import to_naive_local_time
from sparkdl.read.spark.files import get_saved_reader_settings
from tests.support.commands import require_success, run_command
from tests.support.text_files import REJECTED, ROWS, SPEC, VARIANTS


@pytest.fixture
def session(spark):
    """A session that splits even small files across several tasks."""
    session = spark.newSession()
    session.conf.set("spark.sql.files.maxPartitionBytes", 500)
    return session


@pytest.mark.versions
def test_files_of_different_layouts_are_joined_by_name(spark, tmp_path):
    names = (
        "reordered.csv",
        "excel-unicode.csv",
        "big-endian.csv",
        "backslashes.csv",
        "title.csv",
        "compressed.csv.gz",
    )
    for i, name in enumerate(names):
        (tmp_path / f"é b/value=0{i}").mkdir(parents=True)
        (tmp_path / f"é b/value=0{i}" / name).write_bytes(VARIANTS[name])
    rows = read_files(spark, tmp_path / "é b", spec=SPEC, text_columns=["value"]).toArrow().sort_by("value").to_pylist()
    assert rows == [row | {"value": f"0{i}"} for i in range(len(names)) for row in ROWS]


@pytest.mark.long
@pytest.mark.parametrize("name", ["german.csv", "excel-unicode.csv", "backslashes.csv", "markers.ndjson", "array.json"])
def test_split_files_give_the_same_rows(session, tmp_path, name):
    (tmp_path / name).write_bytes(VARIANTS[name])
    assert read_files(session, tmp_path, spec=SPEC).toArrow().to_pylist() == ROWS


@pytest.mark.long
def test_only_files_with_quoted_line_breaks_are_read_sequentially(session, tmp_path):
    lines = "id,note\n" + "".join(f'{i},"a, ""b"""\n' for i in range(70))
    (tmp_path / "a.csv").write_text(lines)
    rows = read_files(session, tmp_path)
    assert rows.select(F.spark_partition_id()).distinct().count() > 1
    note = "\n1,looks like a row" * 60  # covers a whole split
    (tmp_path / "b.csv").write_text(f'{lines}70,"{note}"\n')
    expected = [(i, 'a, "b"') for i in range(70)] * 2 + [(70, note)]
    rows = read_files(session, tmp_path, options={"multiLine": True})  # without it, such a field is ambiguous
    assert sorted(map(tuple, rows.collect())) == sorted(expected)


@pytest.mark.long
@pytest.mark.parametrize("name", ["cut.csv", "dates.csv", "russian.csv", "empty.csv", "broken.jsonl"])
def test_errors_match_those_without_spark(session, tmp_path, name):
    content, message = REJECTED[name]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(DataError, match=message):
        read_files(session, tmp_path / name)


@pytest.mark.long
def test_reader_choices_and_shards_match_those_without_spark(spark, tmp_path):
    (tmp_path / "a.csv").write_bytes(VARIANTS["german.csv"])
    with (
        materialize_shards(read_files(spark, tmp_path, spec=SPEC), SPEC, workers=1) as (_, on_spark),
        materialize_shards(tmp_path, SPEC, workers=1) as (_, local),
    ):
        assert on_spark.info.to_json() == local.info.to_json()
        assert local.info.detected["columns"]["amount"] == "decimal-comma"


@pytest.mark.long
def test_a_numeric_label_with_a_word_takes_the_format_of_the_other_columns(session, tmp_path):
    (tmp_path / "a.csv").write_text("x;price\n" + "".join(f"{i},5;1.{i}\n" for i in range(200, 300)) + "0,5;sold\n")
    spec = DataSpec(("x",), "price", task="regression", handle_invalid="skip")
    with (
        materialize_shards(read_files(session, tmp_path, spec=spec), spec, workers=1) as (_, on_spark),
        materialize_shards(tmp_path, spec, workers=1) as (_, local),
    ):
        assert on_spark.info.target_scale[0] == local.info.target_scale[0] == (1249.5,)


@pytest.mark.long
def test_dots_that_look_like_thousands_separators_are_refused_on_spark(spark, tmp_path):
    (tmp_path / "a.csv").write_text("n,price\n1,900\n2,1.490\n")
    with pytest.raises(DataError, match="option decimal"):
        read_files(spark, tmp_path)


@pytest.mark.long
def test_units_and_totals_are_skipped_in_a_file_of_several_splits(spark, tmp_path):
    (tmp_path / "a.csv").write_text("id,weight\n,kg\n" + "1,2\n" * 500 + "Total,1000\n")
    session = spark.newSession()
    session.conf.set("spark.sql.files.maxPartitionBytes", 800)
    assert list(map(tuple, read_files(session, tmp_path).collect())) == [(1, 2)] * 500


@pytest.mark.long
def test_spark_only_options_use_sparks_parser(spark, tmp_path):
    (tmp_path / "a.csv").write_text('code||x||y\n07||NA||"a""b"\n08||1||c\n')
    rows = read_files(spark, tmp_path, options={"sep": "||"}, spec=DataSpec(("code", "x"), "y", text="code"))
    assert list(map(tuple, rows.collect())) == [("07", None, 'a"b'), ("08", 1, "c")]


@pytest.mark.long
def test_csv_written_by_spark_is_read_back(spark, tmp_path):
    for folder, texts in {"a": ['15" disk', "a\\b", "a\\,b", '"', 'x",y', "é,\\"], "b": ['15"', "b"]}.items():
        frame = spark.createDataFrame(list(enumerate(texts)), "id int, text string").coalesce(1)
        frame.write.csv(str(tmp_path / folder), header=True)
        assert pa.Table.from_batches(read_path(tmp_path / folder))["text"].to_pylist() == texts


@pytest.mark.versions
def test_csv_output_round_trips_and_has_no_formulas(spark, tmp_path):
    plain = ['15" disk', '"', " padded ", "a\nb", "a\rb", "a,\\", "", "-1.5", "-", "#x", "é"]
    formulas, path = ["=1+1", "+A1", "-1+1", "@SUM(1)", "\t=1"], tmp_path / "out.csv"
    frame = spark.createDataFrame([(text, -1) for text in plain + formulas], "text string, n int")
    for options, prefix in (({}, "'"), ({"escapeFormulas": False}, "")):
        write_predictions(
            frame, ["text"], PredictionOutputOptions(str(path), "csv", options, overwrite=True, single_file=True)
        )
        with path.open(newline="", encoding="utf-8") as file:
            assert list(csv.reader(file))[1:] == [[text, "-1"] for text in plain + [prefix + f for f in formulas]]
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.long
def test_every_java_time_zone_gives_sparks_local_time(spark):
    zone_id = spark._jvm.java.time.ZoneId
    zones = [
        z
        for ids in (zone_id.getAvailableZoneIds(), zone_id.SHORT_IDS.keySet())
        for z in ids.toString()[1:-1].split(", ")
    ]
    zones += ["Z", "UT", "+8", "-08", "+0530", "+5:30", "+05:3", "-01:02:03", "GMT+8", "UTC-03:30", "UT+1"]
    instants = [datetime(2019, month, 20, tzinfo=UTC) for month in (1, 4, 7, 10)]
    local = F.array(*(F.unix_micros(F.from_utc_timestamp(F.lit(t), F.col("zone"))) for t in instants))
    expected = dict(spark.createDataFrame([(zone,) for zone in zones], "zone string").select("zone", local).collect())
    assert {zone: to_naive_local_time(pa.array(instants), zone).cast("int64").to_pylist() for zone in zones} == expected


@pytest.mark.long
def test_files_written_by_spark_keep_the_training_time_zone(spark, tmp_path):
    session = spark.newSession()
    session.conf.set("spark.sql.session.timeZone", "PST")
    frame = session.range(0, 48, 1, 1).selectExpr("timestamp_seconds(1700000000 + id * 3600) t", "id % 24 < 9 y")
    model = sparkdl.fit(frame, "mlp", DataSpec("t", "y"), training=sparkdl.Training(epochs=1), workers=1)
    expected = model.evaluate(frame)
    for file_format in ("parquet", "csv", "json"):
        frame.write.save(str(tmp_path / file_format), file_format, header=True)
        assert model.evaluate(tmp_path / file_format) == pytest.approx(expected)


@pytest.mark.long
def test_data_text_keeps_leading_zeros_in_csv_columns_and_parquet_folders(spark, tmp_path):
    spec = DataSpec("zip", "y", text="zip")
    (tmp_path / "a.csv").write_text("zip,y\n01067,1\n")
    read_files(spark, tmp_path / "a.csv", spec=spec).write.partitionBy("zip").parquet(str(tmp_path / "table"))
    assert read_files(spark, tmp_path / "table", spec=spec).toArrow().to_pylist() == [{"zip": "01067", "y": 1}]


@pytest.mark.long
def test_backup_files_are_not_data(spark, tmp_path, caplog):
    for name in ("a.csv", "a.csv.bak", "a.csv~", "#a.csv#", "~$a.csv", "é b.tmp"):
        (tmp_path / name).write_text("x,y\n1,2\n")
    assert read_files(spark, tmp_path).count() == 1
    assert "skipping 5 backup or temporary" in caplog.text
    assert read_files(spark, tmp_path / "a.csv.bak", "csv").count() == 1
    with pytest.raises(DataError, match="pathGlobFilter"):
        read_files(spark, tmp_path, options={"comment": "%"})
    assert read_files(spark, tmp_path, options={"comment": "%", "pathGlobFilter": "a*.csv"}).count() == 1


def test_parquet_backup_files_are_not_data(spark, tmp_path):
    for name in ("a.parquet", "a.parquet.bak"):
        pd.DataFrame({"x": np.arange(8.0), "y": [0, 1] * 4}).to_parquet(tmp_path / name)
    with pytest.raises(DataError, match=r"a\.parquet\.bak .*pathGlobFilter"):
        read_files(spark, tmp_path)
    assert read_files(spark, tmp_path, options={"pathGlobFilter": "*.parquet"}).count() == 8
    fits = []
    sparkdl.fit(
        tmp_path, "mlp", {"features": ["x"], "label": "y"}, workers=1, training={"epochs": 1}, on_start=fits.append
    )
    assert fits[0].info.train_rows + fits[0].info.valid_rows == 8


@pytest.mark.long
def test_readme_and_deleted_delta_rows_are_not_data(spark, tmp_path):
    (tmp_path / "a.csv").write_bytes(VARIANTS["appended.csv"])
    (tmp_path / "README.md").write_text("# Sales\nExported daily\n")
    assert read_files(spark, tmp_path, spec=SPEC).toArrow().to_pylist() == ROWS
    pytest.importorskip("deltalake").write_deltalake(tmp_path / "delta", pa.table({"x": [1]}))
    with pytest.raises(DataError, match="files of the Delta table"):
        read_files(spark, tmp_path / "delta/*.parquet")
    assert read_files(spark, tmp_path / "delta/*.parquet", "parquet").columns == ["x"]


@pytest.mark.long
def test_a_byte_order_mark_overrides_the_encoding_on_spark(session, tmp_path):
    for encoding in ("cp1250", "utf-8-sig"):
        (tmp_path / f"{encoding}.csv").write_text("city\n" + "Łódź\n" * 200, encoding)
    rows = read_files(session, tmp_path, options={"encoding": "cp1250"})
    assert rows.toArrow().to_pydict() == {"city": ["Łódź"] * 400}


@pytest.mark.long
def test_documents_need_their_encoding_on_spark(spark, tmp_path):
    for name in "01":
        (tmp_path / f"{name}.txt").write_text("We went to Łódź.", "cp1250")
    with pytest.raises(DataError, match=r'\.txt: .*encoding = "cp1252"'), translate_spark_errors():
        read_files(spark, tmp_path).collect()
    rows = read_files(spark, tmp_path, options={"encoding": "cp1250"})
    assert [row.text for row in rows.collect()] == ["We went to Łódź."] * 2
    assert get_saved_reader_settings(rows).options == {"encoding": "cp1250"}


@pytest.mark.long
def test_a_registry_is_updated_after_the_encoding_is_set(spark, tmp_path):
    def add_day(day, encoding):
        folder = tmp_path / f"lake/day={day}"
        folder.mkdir(parents=True)
        rows = "".join(f"Łódź,{i}.{day},a\nGdańsk,{i}.{day},b\n" for i in range(100))
        (folder / "a.csv").write_text(f"city,x,y\n{rows}", encoding)

    config = tmp_path / "retrain.toml"
    settings = (
        'data = {features = ["city", "x"], label = "y"}\nregistry = {path = "registry", name = "m"}\n'
        'training = {epochs = 3}\n[lake]\npath = "lake"\npartition = "day"\nformat = "csv"\ntype = "int"\n'
    )
    config.write_text(settings)
    add_day(1, "utf-8-sig")
    require_success("retrain", config, "--as-of", 1)
    add_day(2, "cp1250")
    assert 'encoding = "cp1252" under [lake.options]' in run_command("retrain", config, "--as-of", 2).text
    config.write_text(f'{settings}[lake.options]\nencoding = "cp1250"\n')
    assert "version 000002" in require_success("retrain", config, "--as-of", 2)
