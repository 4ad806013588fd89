"""What Spark's connectors read after predictions were written to tables with particular features."""

import shutil

import deltalake
import pytest

from sparkdl._base.spark_settings import override_setting
from sparkdl.cli._output import PredictionOutputOptions
from sparkdl.cli.predicting import write_predictions
from sparkdl.errors import SparkdlError
from tests.support.commands import read_files, require_success, run_command
from tests.support.connectors import ROWS

EARLIER = f"SELECT *, 'earlier' prediction FROM ({ROWS})"
DELTALAKE = {"timeout": "60s"}  # a storage setting, which the connector cannot apply


def write(spark, query, out, partition_by=(), file_format="parquet", options=None):
    rows = spark.sql(query)
    output = PredictionOutputOptions(str(out), file_format, options or {}, partition_by=partition_by, overwrite=True)
    write_predictions(rows, [name for name in rows.columns if name != "prediction"], output)


def count_by_prediction(spark, table):
    return dict(spark.sql(f"SELECT prediction = 'earlier', count(*) FROM {table} GROUP BY 1").collect())


@pytest.mark.parametrize("writer", ["deltalake", "delta", "iceberg"])
def test_only_the_written_combinations_of_partition_values_are_replaced(spark, warehouse, writer):
    """The two times are 01:30 before and after New York's clocks go back."""
    times = "array(timestamp'2024-11-03 05:30:00Z', timestamp'2024-11-03 06:30:00Z')"
    grid = f"SELECT t, s FROM explode({times}) a(t), explode(array('it\\'s a/b%20', 'x', NULL)) b(s)"
    written = "(t = timestamp'2024-11-03 05:30:00Z') = (s <=> 'x')"
    out, table_format = warehouse / "grid" / writer, writer.removesuffix("lake")
    table = f"ice.grid.{writer}" if writer == "iceberg" else f"delta.`{out}`"
    earlier = f"SELECT *, 'earlier' prediction FROM ({grid})"
    with override_setting(spark, "spark.sql.session.timeZone", "UTC"):
        spark.sql(f"CREATE TABLE {table} USING {table_format} PARTITIONED BY (t, s) AS {earlier}")
    zone = "UTC" if writer == "delta" else "America/New_York"  # Delta's connector itself confuses the two times
    with override_setting(spark, "spark.sql.session.timeZone", zone):
        for _ in range(2):  # the second write replaces files of the first
            options = DELTALAKE if writer == "deltalake" else {}
            write(spark, f"SELECT *, 'new' prediction FROM ({grid}) WHERE {written}", out, ("t", "s"), options=options)
        rows = spark.sql(f"SELECT {written}, prediction FROM {table}").collect()
    assert sorted(map(tuple, rows)) == 3 * [(False, "earlier")] + 3 * [(True, "new")]


def test_deltalake_replaces_files_with_deletion_vectors_and_keeps_the_table_properties(spark, tmp_path):
    table = f"delta.`{tmp_path}`"
    properties = "delta.enableDeletionVectors = true, delta.enableChangeDataFeed = true, owner_team = 'risk'"
    spark.sql(f"CREATE TABLE {table} USING delta PARTITIONED BY (day) TBLPROPERTIES ({properties}) AS {EARLIER}")
    spark.sql(f"DELETE FROM {table} WHERE x < 30")
    before = spark.sql(f"DESCRIBE DETAIL {table}").select("id", "properties").first()
    new = f"SELECT x X, y, day, 'new' prediction, 1 added FROM ({ROWS}) WHERE day > 1"
    write(spark, new, tmp_path, ["day"], options=DELTALAKE)
    assert count_by_prediction(spark, table) == {True: 90, False: 200}
    assert spark.table(table).columns == ["x", "y", "day", "prediction", "added"]
    assert spark.sql(f"DESCRIBE DETAIL {table}").select("id", "properties").first() == before
    write(spark, new, tmp_path, options=DELTALAKE)
    assert count_by_prediction(spark, table) == {False: 200}


def test_deltalake_refuses_to_remove_a_file_whose_name_it_would_change(spark, tmp_path):
    query = "SELECT 'Köln' city, '{}' prediction"
    spark.sql(query.format("earlier")).write.partitionBy("city").save(str(tmp_path), "delta")
    for columns in (["city"], []):
        with pytest.raises(SparkdlError, match=r"cannot remove city=Köln.* connector"):
            write(spark, query.format("new"), tmp_path, columns, options=DELTALAKE)
    assert count_by_prediction(spark, f"delta.`{tmp_path}`") == {True: 1}


def test_deltalake_writes_times_without_a_zone_only_where_spark_can_read_them(spark, tmp_path):
    new = f"SELECT *, timestamp_ntz'2024-01-01' t FROM ({EARLIER})"
    write(spark, new, tmp_path / "new", file_format="delta", options=DELTALAKE)
    assert spark.read.load(str(tmp_path / "new"), "delta").where("year(t) = 2024").count() == 300
    spark.sql(EARLIER).write.save(str(tmp_path / "old"), "delta")
    with pytest.raises(SparkdlError, match="timestampNtz"):
        write(spark, new, tmp_path / "old", options=DELTALAKE)


@pytest.mark.parametrize("options", [{}, DELTALAKE], ids=["connector", "deltalake"])
@pytest.mark.parametrize("columns", [[], ["y"], ["day", "y"]], ids=str)
def test_delta_table_with_other_partition_columns_is_left_alone(spark, tmp_path, columns, options):
    spark.sql(EARLIER).write.partitionBy(*columns).save(str(tmp_path), "delta")
    with pytest.raises(SparkdlError, match=r"(?i)partition"):
        write(spark, f"{EARLIER} WHERE day = 2", tmp_path, ["day"], options=options)
    assert count_by_prediction(spark, f"delta.`{tmp_path}`") == {True: 300}


def test_iceberg_table_whose_partitioning_changed_keeps_its_other_days(spark, warehouse):
    spark.sql(f"CREATE TABLE ice.db.evolved USING iceberg PARTITIONED BY (day) AS {EARLIER}")
    spark.sql("ALTER TABLE ice.db.evolved DROP PARTITION FIELD day")
    new = f"SELECT *, 'new' prediction FROM ({ROWS}) WHERE day = 2"
    write(spark, new, warehouse / "db/evolved", ["day"])
    assert count_by_prediction(spark, "ice.db.evolved") == {True: 200, False: 100}
    spark.sql(f"INSERT INTO ice.db.evolved {EARLIER}")  # files that mix the days
    with pytest.raises(SparkdlError, match="some, but not all"):
        write(spark, new, warehouse / "db/evolved", ["day"])
    assert count_by_prediction(spark, "ice.db.evolved") == {True: 500, False: 100}


@pytest.mark.parametrize(("name", "provider"), [("ice.db.scores", "iceberg"), ("default.scores", "delta")])
def test_catalog_table_is_written_by_name(spark, workspace, name, provider):
    earlier = f"SELECT *, true prediction, 7 note FROM ({ROWS})"
    spark.sql(f"CREATE TABLE {name} USING {provider} PARTITIONED BY (day) AS {earlier}")
    assert run_command(*workspace.predict(name)).code == 2
    command = workspace.predict(name, "--partition-by", "day", "--overwrite")
    assert "have values in column 'note'" in run_command(*command).text
    spark.sql(f"UPDATE {name} SET note = NULL WHERE day = 2")
    if provider == "iceberg":
        assert "ADD COLUMNS (probability array<double>)" in run_command(*command).text
        spark.sql(f"ALTER TABLE {name} ADD COLUMN probability array<double>")
    require_success(*command)
    assert dict(spark.sql(f"SELECT note, count(*) FROM {name} GROUP BY 1").collect()) == {7: 200, None: 100}


def test_a_generated_column_is_computed_again(spark, workspace, tmp_path):
    twice = deltalake.Field("twice", "double", metadata={"delta.generationExpression": "x * 2"})
    deltalake.DeltaTable.create(tmp_path, deltalake.Schema([deltalake.Field("x", "double"), twice]))
    for _ in range(2):
        require_success(*workspace.predict(tmp_path, "--overwrite"))
    assert spark.read.load(str(tmp_path), "delta").where("twice = 2 * x").count() == 100


def test_values_are_not_rounded_to_fit_a_column(spark):
    spark.sql("CREATE TABLE ice.db.whole USING iceberg AS SELECT 1 prediction")
    with pytest.raises(SparkdlError, match="prediction"):
        write(spark, "SELECT 0.7d prediction", "ice.db.whole")
    assert spark.table("ice.db.whole").first().prediction == 1


@pytest.mark.parametrize("provider", ["delta", "iceberg"])
def test_table_of_other_data_is_not_replaced(spark, warehouse, workspace, provider):
    out = warehouse / "customers" / provider
    name = f"delta.`{out}`" if provider == "delta" else "ice.customers.iceberg"
    spark.sql(f"CREATE TABLE {name} USING {provider} AS SELECT 'Ulm' city")
    before = read_files(out)
    result = run_command(*workspace.predict(out, "--overwrite"))
    assert (result.code, "other data" in result.text, read_files(out) == before) == (2, True, True), result.text


def test_input_table_is_replaced_only_by_all_its_rows_and_columns(spark, workspace, tmp_path):
    spark.sql(f"{ROWS} WHERE id < 100").write.save(str(tmp_path), "delta")
    spark.sql(f"{ROWS} WHERE id >= 100").write.save(str(tmp_path), "delta", "append")
    command = workspace.predict(tmp_path, "--overwrite", data=tmp_path)
    for options in (["--option", "versionAsOf=0"], ["--keep", "x"]):
        assert run_command(*command, *options).code == 2
    require_success(*command)
    assert spark.read.load(str(tmp_path), "delta").select("x", "y", "prediction").dropna().count() == 300


def test_new_table_is_created_by_name_and_an_empty_partition_value_is_replaced(spark, workspace):
    assert "no table default.fresh" in run_command(*workspace.predict("default.fresh")).text
    for _ in range(2):
        write(spark, "SELECT explode(array('', 'a')) region, 1 prediction", "default.fresh", ["region"], "delta")
    assert dict(spark.sql("SELECT region, count(*) FROM default.fresh GROUP BY 1").collect()) == {None: 1, "a": 1}


def test_copy_of_an_iceberg_table_is_not_written(spark, warehouse, tmp_path):
    spark.sql(f"CREATE TABLE ice.db.original USING iceberg AS {EARLIER}")
    copy = shutil.copytree(warehouse / "db/original", tmp_path / "copy")
    with pytest.raises(SparkdlError, match=r"copy of .*db/original"):
        write(spark, EARLIER, copy)


def test_a_session_with_dynamic_overwrite_does_not_keep_stale_partitions(spark, tmp_path):
    table = f"delta.`{tmp_path / 'out'}`"
    spark.sql(f"CREATE TABLE {table} USING delta PARTITIONED BY (day) AS {EARLIER}")
    with override_setting(spark, "spark.sql.sources.partitionOverwriteMode", "dynamic"):
        write(spark, f"SELECT *, 'new' prediction FROM ({ROWS}) WHERE day = 1", tmp_path / "out")
    assert count_by_prediction(spark, table) == {False: 100}


def test_delta_partitions_are_replaced_where_dynamic_overwrite_is_disabled(spark, tmp_path):
    table = f"delta.`{tmp_path / 'out'}`"
    with override_setting(spark, "spark.databricks.delta.dynamicPartitionOverwrite.enabled", "false"):
        write(spark, EARLIER, tmp_path / "out", ["day"], "delta")
        write(spark, f"SELECT *, 'new' prediction FROM ({ROWS}) WHERE day = 1", tmp_path / "out", ["day"])
    assert count_by_prediction(spark, table) == {True: 200, False: 100}


def test_a_refused_dynamic_option_does_not_replace_the_whole_table(spark, tmp_path):
    table = f"delta.`{tmp_path / 'out'}`"
    spark.sql(f"CREATE TABLE {table} USING delta PARTITIONED BY (day) AS {EARLIER}")
    query = f"SELECT *, 'new' prediction FROM ({ROWS}) WHERE day = 1"
    with (
        override_setting(spark, "spark.databricks.delta.dynamicPartitionOverwrite.enabled", "false"),
        pytest.raises(SparkdlError),
    ):
        write(spark, query, tmp_path / "out", options={"partitionOverwriteMode": "dynamic"})
    assert count_by_prediction(spark, table) == {True: 300}


def test_types_are_checked_where_the_assignment_policy_is_fixed(spark, monkeypatch):
    monkeypatch.setattr("sparkdl._base.spark_settings.change_setting", lambda *_: False)
    spark.sql("CREATE TABLE fixed_policy USING delta AS SELECT 1L x, 1 prediction")
    with pytest.raises(SparkdlError, match="'prediction' has type double, and the table stores int"):
        write(spark, "SELECT 2 x, 0.5D prediction", "default.fixed_policy")
    write(spark, "SELECT 2 x, 3 prediction", "default.fixed_policy")
    assert [tuple(row) for row in spark.table("default.fixed_policy").collect()] == [(2, 3)]
