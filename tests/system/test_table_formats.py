"""Delta and Iceberg tables from real writers give exactly the rows that were written."""

import json
import random
from datetime import UTC, date, datetime

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest

from sparkdl._base.spark_settings import override_setting
from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.expressions import build_partition_filter
from sparkdl.lake.sources.factory import open_source
from tests.conftest import DRAW

deltalake = pytest.importorskip("deltalake")
catalogs = pytest.importorskip("pyiceberg.catalog")
types = pytest.importorskip("pyiceberg.types")
transforms = pytest.importorskip("pyiceberg.transforms")

pytestmark = pytest.mark.long

LAST = {"int": "999", "date": "2999-01-01", "timestamp": "2999-01-01", "string": "~"}
# New York skips 02:30 on this day, and is still on the previous day at 02:30 UTC.
TIMES = [datetime(2024, 3, day, hour, 30, tzinfo=UTC) for day, hour in ((9, 23), (10, 2), (10, 20))]


def sort_rows(rows):
    return sorted(rows, key=lambda row: str(sorted(row.items())))


def read(spark, lake, values=None):
    source = open_source(spark, lake)
    manifest = source.list_partitions(LAST[lake.type])
    values = manifest.partition_values if values is None else values
    return sort_rows(
        source.read(manifest, values)
        .where(build_partition_filter(lake.partition, values, lake.type))
        .toArrow()
        .to_pylist()
    )


OPEN_CATALOGS = []


@pytest.fixture(autouse=True)
def _close_catalogs():
    yield
    while OPEN_CATALOGS:
        OPEN_CATALOGS.pop().close()


def create_iceberg(folder, schema, column="day", transform=None):
    catalog = catalogs.load_catalog("lake", type="sql", uri="sqlite:///:memory:", warehouse=folder.as_uri())
    OPEN_CATALOGS.append(catalog)
    catalog.create_namespace("shop")
    table = catalog.create_table("shop.orders", schema=schema)
    with table.update_spec() as spec:
        spec.add_field(column, transform or transforms.IdentityTransform())
    return table


def iceberg_lake(table, partition="day", kind="int"):
    return LakeConfig(partition, path=table.metadata_location, format="iceberg", type=kind)


@pytest.mark.versions
def test_converted_delta_table_with_repeated_file_names(spark, tmp_path):
    path = tmp_path / "a table"
    spark.sql("SELECT id AS x, id AS day FROM range(1, 4)").coalesce(1).write.partitionBy("day").parquet(str(path))
    assert len({file.name for file in path.rglob("*.parquet")}) == 1
    deltalake.convert_to_deltalake(
        path, partition_by=deltalake.Schema([deltalake.Field("day", "long")]), partition_strategy="hive"
    )
    lake = LakeConfig("day", path=str(path), format="delta", type="int")
    assert read(spark, lake) == [{"x": x, "day": x} for x in (1, 2, 3)]
    assert read(spark, lake, ["2"]) == [{"x": 2, "day": 2}]


def test_row_count_that_contradicts_the_log_is_rejected(spark, tmp_path):
    deltalake.write_deltalake(tmp_path, pa.table({"x": [1, 2], "day": [1, 1]}), partition_by="day")
    log = next(tmp_path.glob("_delta_log/*.json"))
    log.write_text(log.read_text().replace('numRecords\\":2', 'numRecords\\":3'))
    with pytest.raises(Exception, match=r"Read 2 rows from files of .* metadata lists 3"):
        read(spark, LakeConfig("day", path=str(tmp_path), format="delta", type="int"))


@pytest.mark.versions
def test_old_deltalake_is_rejected(spark, tmp_path, monkeypatch):
    table = deltalake.DeltaTable.create(tmp_path, pa.schema({"x": pa.int64(), "day": pa.date32()}), partition_by="day")
    table.alter.add_feature(deltalake.TableFeatures.DeletionVectors, allow_protocol_versions_increase=True)
    monkeypatch.setattr(deltalake, "__version__", "1.6.6")
    with pytest.raises(ConfigError, match=r"deltalake 1\.7 or newer; got 1\.6\.6"):
        read(spark, LakeConfig("day", path=str(tmp_path), format="delta"))


def test_delta_partition_values_are_literal_text(spark, tmp_path):
    rows = [{"x": x, "Day name": value} for x, value in enumerate(["d${x}e", "it's", "a\\b", "aé/%20", 'a"b'])]
    deltalake.write_deltalake(tmp_path, pa.Table.from_pylist(rows), partition_by="Day name")
    assert read(spark, LakeConfig("Day name", path=str(tmp_path), format="delta", type="string")) == sort_rows(rows)


def test_timestamp_partitions_do_not_depend_on_the_session_time_zone(spark, tmp_path):
    rows = pa.table({"x": [1, 2, 3], "ts": TIMES})
    deltalake.write_deltalake(tmp_path / "delta", rows, partition_by="ts")
    daily = create_iceberg(tmp_path / "day", rows.schema, "ts", transforms.DayTransform())
    hourly = create_iceberg(tmp_path / "hour", rows.schema, "ts", transforms.HourTransform())
    daily.append(rows)
    hourly.append(rows)
    delta = {"partition": "ts", "path": str(tmp_path / "delta"), "format": "delta"}
    with override_setting(spark, "spark.sql.session.timeZone", "America/New_York"):
        for lake, value, expected in (
            (LakeConfig(**delta, type="timestamp"), "2024-03-10 02:30:00", [2]),
            (LakeConfig(**delta), "2024-03-10", [2, 3]),
            (iceberg_lake(daily, "ts", "date"), "2024-03-10", [2, 3]),
            (iceberg_lake(hourly, "ts", "timestamp"), "2024-03-10 02:00:00", [2]),
        ):
            assert [row["x"] for row in read(spark, lake, [value])] == expected
        name = daily.spec().fields[0].name
        assert read(spark, iceberg_lake(daily, name, "date"), ["2024-03-09"]) == [
            {"x": 1, "ts": TIMES[0], name: date(2024, 3, 9)}
        ]


@pytest.mark.versions
def test_iceberg_added_files_nested_renames_and_initial_defaults(spark, tmp_path):
    rows = pa.table({"x": [1], "point": [{"a": 5}], "day": [1]})
    table = create_iceberg(tmp_path, rows.schema)
    pq.write_table(rows, tmp_path / "without_field_ids.parquet")
    table.add_files([str(tmp_path / "without_field_ids.parquet")])
    table.append(rows)
    with table.update_schema() as schema:
        schema.rename_column("x", "amount")
        schema.rename_column("point.a", "b")
        schema.add_column("tax", types.LongType(), default_value=7)
    assert read(spark, iceberg_lake(table)) == 2 * [{"amount": 1, "point": {"b": 5}, "day": 1, "tax": 7}]


@pytest.mark.parametrize("kind", ["POSITION_DELETES", "EQUALITY_DELETES"])
def test_iceberg_delete_files_are_applied_or_rejected(spark, tmp_path, kind):
    from pyiceberg.manifest import DataFile, DataFileContent, FileFormat

    rows, path = pa.table({"x": [1, 2, 3], "day": [1, 1, 1]}), tmp_path / "deletes.parquet"
    table = create_iceberg(tmp_path, rows.schema)
    table.append(rows)
    (task,) = table.scan().plan_files()
    by_position = kind == "POSITION_DELETES"
    pq.write_table(pa.table({"file_path": [task.file.file_path], "pos": [1]} if by_position else {"x": [2]}), path)
    deletes = DataFile.from_args(
        content=DataFileContent[kind], file_path=str(path), file_format=FileFormat.PARQUET, record_count=1,
        partition=task.file.partition, file_size_in_bytes=path.stat().st_size,
        equality_ids=None if by_position else [1],
    )  # fmt: skip
    deletes.spec_id = task.file.spec_id
    with table.transaction() as transaction, transaction.update_snapshot().fast_append() as append:
        append.append_data_file(deletes)  # pyiceberg has no writer for delete files
    if by_position:
        assert [row["x"] for row in read(spark, iceberg_lake(table))] == [1, 3]
    else:
        with pytest.raises(DataError, match=r"equality deletes.*Spark connector"):
            read(spark, iceberg_lake(table))


class DeltaWriter:
    def __init__(self, folder, schema):
        self.table = deltalake.DeltaTable.create(folder, schema, partition_by="day")
        self.lake = LakeConfig("day", path=str(folder), format="delta", type="int")

    def append(self, rows):
        deltalake.write_deltalake(self.table, rows, mode="append")

    def merge(self, rows):
        merger = self.table.merge(rows, "s.id = t.id", source_alias="s", target_alias="t")
        merger.when_matched_update_all().when_not_matched_insert_all().execute()

    def compact(self):
        self.table.optimize.compact()
        self.table.create_checkpoint()
        self.table.vacuum(0, dry_run=False, enforce_retention_duration=False)

    def add_column(self, name):
        self.table.alter.add_columns(deltalake.Field(name, "long"))

    def read(self):
        return pa.table(self.table.scan())


class IcebergWriter:
    def __init__(self, folder, schema):
        self.table = create_iceberg(folder, schema)
        self.append = self.table.append

    @property
    def lake(self):
        return iceberg_lake(self.table)

    def merge(self, rows):
        self.table.overwrite(rows, f"id IN ({str(rows['id'].to_pylist())[1:-1]})")

    def compact(self):
        self.table.overwrite(self.read())

    def add_column(self, name):
        self.table.update_schema().add_column("draft", types.LongType()).commit()
        self.table.update_schema().rename_column("draft", name).commit()

    def read(self):
        return self.table.scan().to_arrow()


@pytest.mark.parametrize("writer_type", [DeltaWriter, IcebergWriter])
def test_random_history_matches_the_writer_and_a_dict_of_rows(spark, tmp_path, monkeypatch, writer_type):
    monkeypatch.setattr("sparkdl.read.tables.scans.MIN_TASK_BYTES", 1)
    rng, columns, expected = random.Random(DRAW), ["x"], {}
    writer = writer_type(tmp_path, pa.schema(dict.fromkeys(["id", "day", "x"], pa.int64())))
    operations = ["append", *rng.sample(2 * ["append", "delete", "merge", "compact", "add_column"], 10)]
    for step, operation in enumerate(operations):
        if operation in ("append", "merge"):
            ids = [*range(10 * step, 10 * step + 10), *rng.sample(sorted(expected), 3 * (operation == "merge"))]
            rows = [{"id": i, "day": rng.randrange(4)} | {name: rng.randrange(99) for name in columns} for i in ids]
            getattr(writer, operation)(pa.Table.from_pylist(rows))
            expected |= {row["id"]: row for row in rows}
        elif operation == "delete":
            ids = [expected.pop(i)["id"] for i in rng.sample(sorted(expected), 3)]
            writer.table.delete(f"id IN {tuple(ids)}")
        elif operation == "add_column":
            columns.append(f"c{step}")
            writer.add_column(columns[-1])
        else:
            writer.compact()
        rows = sort_rows(dict.fromkeys(columns) | row for row in expected.values())
        assert sort_rows(writer.read().to_pylist()) == rows
        days = sorted({row["day"] for row in rows})[step % 2 :]
        assert read(spark, writer.lake, list(map(str, days))) == [row for row in rows if row["day"] in days], (
            operations[: step + 1]
        )


def test_public_delta_tables_give_the_reference_rows(spark, find_data):
    """The reference is the result published with a table, or else deltalake's scan of the whole table."""
    tables, rejected = sorted(log.parent for log in find_data("delta-public").rglob("_delta_log")), {}
    assert len(tables) == 31
    for path in tables:
        source = open_source(spark, LakeConfig("unused", path=str(path), format="delta"))
        try:
            actual = source.read_all(Manifest("delta", "date", until=LAST["date"])).toArrow()
        except DataError as e:
            rejected[path.name] = str(e)
            continue
        if (path.parent / "expected").exists():
            expected = spark.read.parquet(str(path.parent / "expected")).toArrow()
        else:
            expected = pa.table(deltalake.DeltaTable(path).scan())
        if path.parent.name == "data-reader-partition-values":
            # The log's timestamps have no zone. We read them as UTC, while the published result used Pacific time.
            times = pc.assume_timezone(actual["as_timestamp"].cast(pa.timestamp("us")), "America/Los_Angeles")
            actual = actual.drop_columns("as_timestamp").append_column(
                "as_timestamp", times.cast(pa.timestamp("us", "UTC"))
            )
        texts = [
            sorted(json.dumps(row, default=str, sort_keys=True) for row in t.to_pylist()) for t in (actual, expected)
        ]
        assert texts[0] == texts[1], path
    assert list(rejected) == ["type-widening"]
    assert "unsupported Delta features: typeWidening" in rejected["type-widening"]
