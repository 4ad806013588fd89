"""Lake sources return exactly the rows of the requested partitions."""

from __future__ import annotations

import json
import os
import struct
from datetime import date
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from sparkdl.config.retraining import LakeConfig
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.factory import open_source
from sparkdl.lake.sources.listing import list_files
from sparkdl.storage.hadoop_files import HadoopFiles

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

pytestmark = pytest.mark.usefixtures("spark")


def put(path: Path, **columns: Any) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), path)
    return path


def rows(df: DataFrame, *names: str) -> list[tuple[Any, ...]]:
    return sorted(map(tuple, df.select(*names).collect()), key=str)


def test_partitions_match_by_typed_value_and_columns_by_name(spark: SparkSession, tmp_path: Path) -> None:
    """One value written in two ways, files that no one has committed, columns that come, go and widen."""
    a = put(tmp_path / "day=06/shop=01/a.parquet", x=pa.array([1], pa.int32()), s=["a"])
    b = put(tmp_path / "day=6/shop=02/b.parquet", s=["b"], x=pa.array([2], pa.int64()))
    put(tmp_path / "day=10/shop=01/c.parquet", x=[2.5], s=["c"], new=[True])
    put(tmp_path / "day=11/shop=01/d.parquet", x=[9.0])
    put(tmp_path / "day=06/_temporary/0/e.parquet", x=[7.0])
    put(tmp_path / "day=06/shop=01/.f.parquet", x=[7.0])
    (tmp_path / "_SUCCESS").touch()
    lake = LakeConfig("day", path=str(tmp_path), type="int")
    source = open_source(spark, lake)
    seen = source.list_partitions("010")
    assert [(p.value, p.files) for p in seen.partitions] == [("6", 2), ("10", 1)]
    assert seen.partitions[0].bytes == sum(file.stat().st_size for file in (a, b))
    df = source.read(seen, ["6", "10"])
    assert rows(df, "day", "shop", "x", "s", "new") == [
        (10, 1, 2.5, "c", True), (6, 1, 1.0, "a", None), (6, 2, 2.0, "b", None),
    ]  # fmt: skip
    assert dict(df.dtypes)["x"] == "double"

    put(tmp_path / "day=10/shop=01/c.parquet", x=[2.5, 3.5], s=["c", "c"])  # it came again
    with pytest.raises(DataError, match=r"partition 10 of .* has changed since it was listed"):
        open_source(spark, lake).read(seen, ["10"])
    assert open_source(spark, lake).list_partitions("10").diff(seen).changed == ("10",)


def test_read_errors_name_the_file_and_column(spark: SparkSession, tmp_path: Path) -> None:
    for day, x in (("1", pa.array([1])), ("2", pa.array([2])), ("3", pa.array(["three"]))):
        put(tmp_path / f"day={day}/p.parquet", x=x, y=[1])

    def read(*wanted: str) -> DataFrame:
        source = open_source(spark, LakeConfig("day", path=str(tmp_path), type="int"), wanted)
        seen = source.list_partitions("9")
        return source.read(seen, seen.partition_values)

    with pytest.raises(DataError, match=r"column 'x' is bigint in .*/day=1/p.parquet and string in .*/day=3/p.parquet"):
        read("x", "y")
    assert rows(read("y"), "day", "y") == [(1, 1), (2, 1), (3, 1)]
    broken = put(tmp_path / "day=3/p.parquet", x=[3], y=[1])
    broken.write_bytes(broken.read_bytes()[:-10])
    with pytest.raises(DataError, match=r"day=3/p.parquet cannot be read"):
        read("x", "y")
    (tmp_path / "day=four").mkdir()
    broken.rename(tmp_path / "day=four/p.parquet")
    with pytest.raises(DataError, match=r'the partition day=four of .* must be of lake.type "int", such as 6'):
        read("x")
    with pytest.raises(DataError, match=r"p.parquet .* week=VALUE"):
        open_source(spark, LakeConfig("week", path=str(tmp_path))).list_partitions("2013-01-01")
    with pytest.raises(DataError, match=r"none does not exist. Check lake.path"):
        open_source(spark, LakeConfig("day", path=str(tmp_path / "none"))).list_partitions("2013-01-01")


def test_csv_columns_are_matched_by_header(spark: SparkSession, tmp_path: Path) -> None:
    for day, text in (("1", "x,s\n1,a\n"), ("2", "x,s\n2.5,b\n")):
        (tmp_path / f"day={day}").mkdir()
        (tmp_path / f"day={day}" / "p.csv").write_text(text)
    lake = LakeConfig("day", path=str(tmp_path), type="int", format="csv")
    source = open_source(spark, lake)
    seen = source.list_partitions("2")
    assert rows(source.read(seen, seen.partition_values), "day", "x", "s") == [(1, 1.0, "a"), (2, 2.5, "b")]
    (tmp_path / "day=2" / "p.csv").write_text('s,x\n"15"" disk",2.5\n')
    source = open_source(spark, lake)
    seen = source.list_partitions("2")
    assert rows(source.read(seen, seen.partition_values), "day", "x", "s") == [(1, 1.0, "a"), (2, 2.5, '15" disk')]


def test_local_and_hadoop_listings_agree(spark: SparkSession, tmp_path: Path) -> None:
    kept = put(tmp_path / "day=2013-01-01 05%3A00/a b.parquet", x=[1])
    put(tmp_path / "day=2013-01-01 05%3A00/failed.parquet", x=[1])
    assert len(list_files(spark, str(tmp_path))) == 2
    listed = [file[:3] for file in list_files(spark, f"file:{tmp_path}")]
    assert sorted(file[:3] for file in HadoopFiles(spark).walk(f"file:{tmp_path}")) == listed
    link = tmp_path / "day=2013-01-02"
    link.symlink_to(tmp_path / "gone")
    with pytest.raises(DataError, match="day=2013-01-02 is a broken link"):
        list_files(spark, str(tmp_path))
    link.unlink()
    log = tmp_path / "_spark_metadata" / "0"  # a streaming query has written here; a try of its second file has failed
    log.parent.mkdir()
    entry = {"path": kept.as_uri(), "size": kept.stat().st_size, "isDir": False, "modificationTime": 1}
    log.write_text("v1\n" + json.dumps(entry | {"blockReplication": 1, "blockSize": 1, "action": "add"}))
    assert [file.name for file in list_files(spark, str(tmp_path))] == ["day=2013-01-01 05%3A00/a b.parquet"]


def test_table_and_sql_changes_are_detected_from_rows(spark: SparkSession, tmp_path: Path) -> None:
    """SQL makes features of earlier days, and knows a day's label only later."""
    for day in range(1, 6):
        put(tmp_path / f"day=2013010{day}/p.parquet", x=[day, 10 * day])
    text = """
        SELECT day, sum(x) AS total, lead(sum(x)) OVER (ORDER BY day) AS next FROM {lake}
        WHERE day BETWEEN :start AND :end GROUP BY day
    """
    lake = LakeConfig("day", path=str(tmp_path), sql=f"SELECT * FROM ({text}) WHERE next IS NOT NULL")
    source = open_source(spark, lake)
    seen = source.list_partitions("2013-01-04")
    assert [(p.value, p.rows) for p in seen.partitions] == [(f"2013-01-0{day}", 1) for day in (1, 2, 3)]
    selected = source.read(seen, ["2013-01-02"])
    assert rows(selected, "day", "total", "next") == [(date(2013, 1, 2), 22, 33)]
    assert selected.rdd.getNumPartitions() == 1  # and not as many as a shuffle has
    source.close()
    put(tmp_path / "day=20130103/p.parquet", x=[3, 31])
    changed = open_source(spark, lake).list_partitions("2013-01-04").diff(seen)
    assert (changed.new, changed.changed) == ((), ("2013-01-02", "2013-01-03"))

    orders = spark.createDataFrame([("2013-1-1", 1), ("20130102", 2), (None, 3)], "day string, x int")
    orders.createOrReplaceTempView("orders")
    table = open_source(spark, LakeConfig("day", table="orders", since="2013-01-02"))
    seen = table.list_partitions("2013-01-31")
    assert seen.partition_values == ("2013-01-02",)
    assert rows(table.read(seen, seen.partition_values), "day", "x") == [(date(2013, 1, 2), 2)]
    spark.createDataFrame([("soon", 1)], "day string, x int").createOrReplaceTempView("orders")
    with pytest.raises(DataError, match=r"column day .* lake.type .*; got 'soon'"):
        table.list_partitions("2013-01-31")
    with pytest.raises(DataError, match=r"table no_such"):
        open_source(spark, LakeConfig("day", table="no_such")).list_partitions("2013-01-31")


def inline_vector(deleted: list[int]) -> dict[str, Any]:
    """A deletion vector as Delta's protocol has it: a 64-bit roaring bitmap of one small container, in Z85."""
    bitmap = struct.pack("<IIHHI", 12346, 1, 0, len(deleted) - 1, 16) + struct.pack(f"<{len(deleted)}H", *deleted)
    data = struct.pack("<iqi", 1681511377, 1, 0) + bitmap
    digits = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
    text = ""
    for at in range(0, len(data), 4):
        number = int.from_bytes(data[at : at + 4].ljust(4, b"\0"), "big")
        text += "".join(digits[number // 85**power % 85] for power in (4, 3, 2, 1, 0))
    return {"storageType": "i", "pathOrInlineDv": text, "sizeInBytes": len(data), "cardinality": len(deleted)}


def delta_log(folder: Path, version: int, *actions: dict[str, Any]) -> None:
    path = folder / "_delta_log" / f"{version:020}.json"
    path.parent.mkdir(exist_ok=True)
    path.write_text("\n".join(map(json.dumps, actions)))


def added(file: Path, folder: Path, day: str, **more: Any) -> dict[str, Any]:
    entry = {"path": str(file.relative_to(folder)), "partitionValues": {"col-2": day}, "size": file.stat().st_size}
    stats = json.dumps({"numRecords": pq.read_metadata(file).num_rows})
    return {"add": entry | {"modificationTime": 1, "dataChange": True, "stats": stats, **more}}


def test_a_delta_table_is_read_at_its_version(spark: SparkSession, tmp_path: Path) -> None:
    """Renamed and added columns, folders that say nothing of the partition, and rows deleted from a file."""
    pytest.importorskip("deltalake")
    first = put(tmp_path / "ab/part-0.parquet", **{"col-1": [10, 11, 12, 13]})
    second = put(tmp_path / "ab/part-1.parquet", **{"col-1": [20, 21], "col-3": [0.5, 1.5]})
    kinds = [("amount", "long"), ("day", "date"), ("new", "double")]
    fields = [
        {"name": name, "type": kind, "nullable": True}
        | {"metadata": {"delta.columnMapping.id": i, "delta.columnMapping.physicalName": f"col-{i}"}}
        for i, (name, kind) in enumerate(kinds, 1)
    ]
    features = ["deletionVectors", "columnMapping"]
    protocol = {"minReaderVersion": 3, "minWriterVersion": 7, "readerFeatures": features, "writerFeatures": features}
    settings = {"delta.columnMapping.mode": "name", "delta.columnMapping.maxColumnId": "3"}
    schema = json.dumps({"type": "struct", "fields": fields})
    table = {"id": "a", "format": {"provider": "parquet", "options": {}}, "schemaString": schema, "createdTime": 1}
    meta = {"metaData": table | {"partitionColumns": ["day"], "configuration": settings}}
    delta_log(tmp_path, 0, {"protocol": protocol}, meta, added(first, tmp_path, "2013-01-01"))
    lake = LakeConfig("day", path=str(tmp_path), format="delta")
    source = open_source(spark, lake)
    before = source.list_partitions("2013-01-31")

    gone = {"remove": {"path": "ab/part-0.parquet", "dataChange": True, "deletionTimestamp": 1}}
    left = added(first, tmp_path, "2013-01-01", deletionVector=inline_vector([1, 3]))
    delta_log(tmp_path, 1, gone, left, added(second, tmp_path, "2013-01-02"))
    assert rows(source.read(before, ["2013-01-01"]), "amount") == [(10,), (11,), (12,), (13,)]
    now = open_source(spark, lake).list_partitions("2013-01-31")
    assert (before.version, now.version) == ("0", "1")
    assert now.diff(before)[:2] == (("2013-01-02",), ("2013-01-01",))
    assert rows(open_source(spark, lake).read(now, now.partition_values), "day", "amount", "new") == [
        (date(2013, 1, 1), 10, None), (date(2013, 1, 1), 12, None), (date(2013, 1, 2), 20, 0.5),
        (date(2013, 1, 2), 21, 1.5),
    ]  # fmt: skip
    query = open_source(spark, LakeConfig("day", path=str(tmp_path), format="delta", sql="SELECT * FROM {lake}"))
    seen = query.list_partitions("2013-01-01")
    assert [(p.value, p.rows) for p in seen.partitions] == [("2013-01-01", 2)]


def test_an_iceberg_table_is_read_at_its_snapshot(spark: SparkSession, tmp_path: Path, request) -> None:
    """Columns that were renamed and added since, and a partition that was written from_scratch."""
    catalogs = pytest.importorskip("pyiceberg.catalog")
    from pyiceberg.transforms import IdentityTransform
    from pyiceberg.types import DoubleType

    options = {
        "name": "lake",
        "type": "sql",
        "uri": f"sqlite:///{tmp_path}/catalog.db",
        "warehouse": f"file://{tmp_path}",
    }
    catalog = catalogs.load_catalog(**options)
    request.addfinalizer(catalog.close)
    catalog.create_namespace("shop")
    days = pa.array([date(2013, 1, 1), date(2013, 1, 1), date(2013, 1, 2)])
    first = pa.table({"x": pa.array([1, 2, 3], pa.int64()), "day": days})
    table = catalog.create_table("shop.orders", schema=first.schema)
    with table.update_spec() as spec:
        spec.add_field("day", IdentityTransform(), "day")
    table.append(first)
    lake = LakeConfig("day", table="shop.orders", format="iceberg", options=options)
    before = open_source(spark, lake).list_partitions("2013-01-31")
    with table.update_schema() as schema:
        schema.rename_column("x", "amount")
        schema.add_column("new", DoubleType())
    table.append(pa.table({"amount": pa.array([4], pa.int64()), "day": days[2:], "new": [1.5]}))
    source = open_source(spark, lake)
    now = source.list_partitions("2013-01-31")
    assert now.diff(before)[:2] == ((), ("2013-01-02",))
    assert rows(source.read(now, now.partition_values), "day", "amount", "new") == [
        (date(2013, 1, 1), 1, None), (date(2013, 1, 1), 2, None), (date(2013, 1, 2), 3, None),
        (date(2013, 1, 2), 4, 1.5),
    ]  # fmt: skip
    assert rows(open_source(spark, lake).read(before, ["2013-01-02"]), "x") == [(3,)]


def test_ten_thousand_partitions_are_listed_once(spark: SparkSession, tmp_path: Path, monkeypatch: Any) -> None:
    for i in range(10_000):
        (tmp_path / f"day={i:05}").mkdir()
        (tmp_path / f"day={i:05}" / "p.parquet").touch()
    calls: list[str] = []
    scan = os.scandir
    monkeypatch.setattr(os, "scandir", lambda path: calls.append(path) or scan(path))  # type: ignore[func-returns-value]
    source = open_source(spark, LakeConfig("day", path=str(tmp_path), type="int"))
    seen = source.list_partitions("9000")
    assert (len(seen.partitions), len(calls)) == (9001, 10_001)
    assert Manifest.from_json(json.loads(json.dumps(seen.to_json()))) == seen
    assert len(calls) == 10_001


@pytest.mark.versions
def test_braces_in_queries_and_partition_values_are_literal(spark: SparkSession, tmp_path: Path) -> None:
    put(tmp_path / "day=d$%7Bx}e/p.parquet", s=["aa", "ab"])
    sql = r"""SELECT day, s, '{lake} {{}} ${x}' AS text, r'${y}\d' AS raw -- it's {a comment}
        FROM {lake} WHERE s RLIKE 'a{2}' AND s RLIKE r'\p{{L}}{{1,2}}' AND day = :end"""
    source = open_source(spark, LakeConfig("day", path=str(tmp_path), type="string", sql=sql))
    df = source.read(source.list_partitions("d${x}e"), ["d${x}e"])
    assert rows(df, "day", "s", "text", "raw") == [("d${x}e", "aa", "{lake} {{}} ${x}", r"${y}\d")]
    source.close()


def test_listing_skips_markers_and_documents_and_rejects_delta_tables(spark: SparkSession, tmp_path: Path) -> None:
    put(tmp_path / "day=1/000000_0", x=[1])
    for name in ("day=1_$folder$", "README", "README.md", "day=1/notes.txt", "day=1/shop=2_$folder$"):
        (tmp_path / name).touch()
    assert [file.name for file in list_files(spark, str(tmp_path))] == ["day=1/000000_0"]
    delta_log(tmp_path, 0)
    with pytest.raises(DataError, match=r'lake\.format = "delta"'):
        list_files(spark, str(tmp_path))
