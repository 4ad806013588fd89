"""The commands on a plain Spark: tables through deltalake, Hive tables, and folders that must not be replaced."""

import shutil
import subprocess
import sys

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config.retraining import LakeConfig
from sparkdl.data.spark.files import read_files as read_data
from sparkdl.errors import ConfigError
from sparkdl.lake.sources.factory import open_source
from sparkdl.read.tables.session_settings import resolve_for_deltalake
from tests.support.commands import read_files, require_success, run_command
from tests.support.releases import GOLDEN, make_rows
from tests.support.spark_processes import environment

pytestmark = pytest.mark.usefixtures("spark")

MODEL = GOLDEN / "aff6cf51/classification/model"


@pytest.fixture
def rows(tmp_path):
    pq.write_table(make_rows(), tmp_path / "rows.parquet")
    return tmp_path / "rows.parquet"


def count_colors(path):
    return pa.table(deltalake.DeltaTable(path).scan()).to_pandas()["color"].value_counts().to_dict()


@pytest.mark.versions
def test_delta_table_is_read_and_only_its_written_partitions_are_replaced(tmp_path):
    data, out = tmp_path / "data", tmp_path / "out"
    deltalake.write_deltalake(data, make_rows())
    require_success("predict", MODEL, data, out, "--output-format", "delta", "--partition-by", "color")
    deltalake.DeltaTable(data).delete("color = 'blue' OR label = 'no'")
    require_success("predict", MODEL, data, out, "--partition-by", "color", "--overwrite")
    assert count_colors(out) == count_colors(data) | {"blue": 16}
    require_success("predict", MODEL, data, out, "--overwrite")
    assert count_colors(out) == count_colors(data)


def test_iceberg_output_requires_the_connector(rows, tmp_path):
    result = run_command("predict", MODEL, rows, tmp_path / "out", "--output-format", "iceberg")
    assert (result.code, "connector" in result.text, (tmp_path / "out").exists()) == (2, True, False)


@pytest.mark.parametrize(
    "options",
    [
        ["--output-format", "csv"],
        ["--output-format", "csv", "--output-option", "header=false"],
        ["--output-format", "json", "--output-option", "compression=gzip", "--prediction", "guess"],
        ["--output-format", "orc", "--partition-by", "prediction"],
    ],
    ids=" ".join,
)
def test_earlier_predictions_are_replaced_but_not_a_file_beside_them(rows, tmp_path, options):
    out = tmp_path / "out"
    require_success("predict", MODEL, rows, out, *options)
    first = read_files(out)
    (out / "READY").touch()
    (next(out.rglob("part-*")).parent / "_DONE").touch()
    require_success("predict", MODEL, rows, out, *options, "--overwrite")
    assert {name for name in read_files(out) if "part-" in name}.isdisjoint(first)
    (next(out.rglob("part-*")).parent / "notes.txt").write_text("the only copy")
    before = read_files(out)
    result = run_command("predict", MODEL, rows, out, *options, "--overwrite")
    assert (result.code, "notes.txt" in result.text, read_files(out) == before) == (2, True, True)


def test_folder_with_the_name_of_a_file_is_not_replaced(spark, rows, tmp_path):
    spark.range(3).write.parquet(str(tmp_path / "sales.parquet"))
    assert run_command("predict", MODEL, rows, tmp_path / "sales.parquet", "--overwrite").code == 2
    assert pq.read_table(tmp_path / "sales.parquet").num_rows == 3


def test_folder_can_be_scored_in_place(rows, tmp_path):
    (tmp_path / "data").mkdir()
    shutil.copy(rows, tmp_path / "data")
    assert run_command("predict", MODEL, tmp_path / "data", tmp_path / "data", "--overwrite", "--keep", "a").code == 2
    require_success("predict", MODEL, tmp_path / "data", tmp_path / "data", "--overwrite")
    assert pq.read_table(tmp_path / "data").column_names == [
        *make_rows().column_names,
        "prediction",
        "probability",
        "prediction_probability",
    ]


@pytest.mark.versions
def test_option_that_selects_rows_is_never_ignored(spark, rows, tmp_path):
    assert read_data(spark, rows, options={"mergeSchema": True, "pathGlobFilter": "*", "fs.any": 1}).count() == 48
    (tmp_path / "a.csv").write_text("x\n1\n")
    for read in (
        lambda options: read_data(spark, rows, options=options),
        lambda options: read_data(spark, tmp_path / "a.csv", options=options),
        lambda options: open_source(spark, LakeConfig("day", path=str(tmp_path), options=options)),
        lambda options: open_source(spark, LakeConfig("day", sql="SELECT 1 day", options=options)),
    ):
        with pytest.raises(ConfigError, match="'branch'"):
            read({"branch": "b"})
    result = run_command("predict", MODEL, rows, tmp_path / "out", "--output-option", "replaceWhere=day = 2")
    assert (result.code, "'replaceWhere'" in result.text) == (2, True)


@pytest.mark.versions
def test_option_that_cannot_change_the_rows_is_ignored_with_a_warning(spark, rows, tmp_path, caplog):
    deltalake.write_deltalake(tmp_path / "delta", make_rows())
    make_rows().select(["a"]).to_pandas().to_csv(tmp_path / "a.csv", index=False)
    for path in (rows, tmp_path / "delta", tmp_path / "a.csv"):
        assert read_data(spark, path, options={"header": True, "inferSchema": True}).count() == 48
        for name in (
            "owner",
            "versionAsOf1",
            "snapshot-id",
            "readChangeFeed",
            "pathGlobFiltr" if path.is_file() else "brnach",
        ):
            with pytest.raises(ConfigError, match=f"'{name}'"):
                read_data(spark, path, options={name: "1"})
    assert "does not need the option 'header'" in caplog.text
    for name in ("parquet", "delta"):
        command = ("predict", MODEL, rows, tmp_path / f"{name}-out", "--output-format", name, "--output-option")
        assert run_command(*command, "mode=append").code == 2
        require_success(*command, "header=true", "--output-option", "mode=overwrite", "--option", "sep=;")


def test_deltalake_receives_the_hdfs_settings_of_the_session(spark):
    session = spark.newSession()
    session.conf.set("dfs.replication", "2")
    session.conf.set("fs.defaultFS", "hdfs://localhost:8020")
    url, settings = resolve_for_deltalake(session, "hdfs:///sales")
    assert (url, settings["dfs.replication"], settings["fs.defaultFS"]) == (
        "hdfs:///sales",
        "2",
        "hdfs://localhost:8020",
    )
    session.conf.set("hadoop.security.authentication", "kerberos")  # no connection is made
    assert resolve_for_deltalake(session, "hdfs:///sales")[0] == "hdfs://127.0.0.1:8020/sales"
    assert resolve_for_deltalake(session, "s3://bucket/sales") == ("s3://bucket/sales", {})


CREATE_HIVE_TABLE_AND_RUN = """
import sys
from pyspark import SparkConf, SparkContext
from pyspark.sql import SparkSession
from sparkdl.__main__ import main

SparkContext._ensure_initialized()  # a JVM that the builder starts would keep its settings for later sessions
spark = SparkSession.builder.master("local[1]").enableHiveSupport().getOrCreate()
spark.read.parquet("rows.parquet").write.saveAsTable("orders")
spark.stop()
assert not SparkConf().contains("spark.sql.catalogImplementation")
sys.exit(main(sys.argv[1:]))
"""


def test_commands_see_the_hive_metastore(rows, tmp_path):
    predict = ["predict", str(MODEL), "orders", "out.parquet", "--master", "local[1]"]
    command = [sys.executable, "-c", CREATE_HIVE_TABLE_AND_RUN, *predict]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, timeout=800)
    assert done.returncode == 0, done.stderr[-3000:]
    assert pq.read_table(tmp_path / "out.parquet").num_rows == 48
