"""`predict` into the tables of Spark's connectors, with another writer between two of its phases."""

import itertools

import pytest

from tests.support.commands import require_success, run_command
from tests.support.connectors import ALLOW_CODE, ROWS
from tests.support.other_writers import is_conflict, other_writer

PINNED = "after sparkdl.cli._output:pin_input"
CHECKED = "before sparkdl.lake.output.tables:TableOutput._write_delta_path"
NUMBERS = itertools.count()


@pytest.fixture(params=["delta", "delta-path", "iceberg"])
def table(request, spark, tmp_path):
    """The format of a table that does not exist yet, its name in SQL, and its name in a command."""
    if request.param == "delta-path":
        return "delta", f"delta.`{tmp_path}/table`", tmp_path / "table"
    name = f"{'ice.' * (request.param == 'iceberg')}default.live{next(NUMBERS)}"
    return request.param, name, name


def append(spark, name):
    spark.table(name).limit(1).writeTo(name).append()


def delete(spark, name):
    spark.sql(f"DELETE FROM {name} WHERE x < 10")


@pytest.mark.parametrize(
    ("table", "action", "count"),
    [("delta", append, 301), ("delta-path", delete, 290), ("iceberg", delete, 290)],
    ids=["delta", "delta-path", "iceberg"],
    indirect=["table"],
)
def test_scoring_in_place_keeps_the_other_writers_commit(spark, workspace, table, monkeypatch, action, count):
    form, name, out = table
    monkeypatch.setattr(
        "sparkdl.api.inference.row_cost.EXPENSIVE_OPERATIONS", 0
    )  # so that the rows are read long before
    spark.sql(f"CREATE TABLE {name} USING {form} AS {ROWS}")
    command = ["predict", workspace.model, out, out, "--overwrite", "--probability", "", *ALLOW_CODE]
    if form == "iceberg":
        spark.sql(f"ALTER TABLE {name} SET TBLPROPERTIES ('write.spark.accept-any-schema' = true)")
        command += ["--output-option", "merge-schema=true"]
    with other_writer(lambda: action(spark, name), CHECKED):
        assert is_conflict(run_command(*command))
    assert spark.table(name).count() == count
    require_success(*command)
    assert spark.table(name).where("prediction IS NOT NULL").count() == spark.table(name).count() == count


def test_only_the_written_partitions_conflict(spark, workspace, table):
    form, name, out = table
    command = workspace.predict(out, "--output-format", form, "--partition-by", "day", "--overwrite")

    def copy_a_row_to(day):
        columns = [f"int({day}) day" if column == "day" else column for column in spark.table(name).columns]
        return lambda: spark.table(name).limit(1).selectExpr(*columns).writeTo(name).append()

    with other_writer(lambda: require_success(*command), CHECKED):  # a retry creates the table first
        assert is_conflict(run_command(*command))
    with other_writer(copy_a_row_to(2), PINNED):
        assert is_conflict(run_command(*command))
    assert spark.table(name).count() == 101
    with other_writer(copy_a_row_to(2), CHECKED):
        assert is_conflict(run_command(*command))
    assert spark.table(name).count() == 102
    with other_writer(copy_a_row_to(3), CHECKED):
        require_success(*command)
    assert dict(spark.table(name).groupBy("day").count().collect()) == {2: 100, 3: 1}


def test_a_night_and_its_retry_write_a_partition_once(spark, workspace, table):
    form, name, out = table
    command = workspace.predict_from_registry(out, "--output-format", form)
    require_success(*command)
    delete(spark, name)
    with other_writer(lambda: require_success(*command), "before sparkdl.lake.serving:_write_table"):
        assert is_conflict(run_command(*command))
    assert spark.table(name).count() == 100
