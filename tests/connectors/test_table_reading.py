"""Tables that Spark's connectors wrote give the right rows, by path and by name, with every reader."""

import json

import pyarrow as pa
import pytest

import sparkdl
from sparkdl.config.retraining import LakeConfig
from sparkdl.data import DataFiles, read_path
from sparkdl.data.spark.files import read_files
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.sources.factory import open_source
from tests.support.commands import require_success, run_command
from tests.support.connectors import ALLOW_CODE, ROWS

LIVE = list(range(150, 300))
ALL = list(range(300))
# Storage settings of deltalake and pyiceberg. The connectors cannot apply them, so the libraries read the table.
LIBRARY = {"delta": {"timeout": "60s"}, "iceberg": {"s3.region": "us-east-1"}}
NAMES = {"delta": "default.orders", "iceberg": "ice.db.orders"}


@pytest.fixture(scope="module")
def tables(spark, warehouse):
    """Tables whose rows below 150 were deleted without rewriting a file. Iceberg's branch and tag still have them."""
    paths = {"delta": warehouse / "delta orders", "iceberg": warehouse / "db/orders"}
    spark.sql(
        f"CREATE TABLE default.orders USING delta PARTITIONED BY (day) LOCATION '{paths['delta']}' "
        f"TBLPROPERTIES (delta.enableDeletionVectors = true) AS {ROWS}"
    )
    spark.sql(
        "CREATE TABLE ice.db.orders USING iceberg PARTITIONED BY (day) TBLPROPERTIES ('write.delete.mode' = "
        f"'merge-on-read', 'write.metadata.compression-codec' = 'gzip') AS {ROWS}"
    )
    spark.sql("ALTER TABLE ice.db.orders CREATE TAG first")
    spark.sql("ALTER TABLE ice.db.orders CREATE BRANCH b")
    spark.sql("DELETE FROM ice.db.orders.branch_b WHERE x >= 30")
    for name in NAMES.values():
        spark.sql(f"DELETE FROM {name} WHERE x < 100")
        spark.sql(f"DELETE FROM {name} WHERE x < 150")
    return paths


def collect(rows):
    return sorted(row.x for row in rows.select("x").collect())


def read_lake(spark, **keys):
    source = open_source(spark, LakeConfig("day", type="int", **keys))
    manifest = source.list_partitions("9")
    return collect(source.read(manifest, manifest.partition_values))


@pytest.fixture(params=["connector", "library", "name", "no-spark", "lake-path", "lake-table"])
def read(request, spark, tables):
    """A function from a table format and options to the table's values of x."""

    def read_without_spark(table_format, options):
        return sorted(
            pa.Table.from_batches(read_path(DataFiles(tables[table_format], options=options)))["x"].to_pylist()
        )

    return {
        "connector": lambda f, options: collect(read_files(spark, tables[f], options=options)),
        "library": lambda f, options: collect(read_files(spark, tables[f], options=options | LIBRARY[f])),
        "name": lambda f, options: collect(read_files(spark, NAMES[f], options=options)),
        "no-spark": read_without_spark,
        "lake-path": lambda f, options: read_lake(spark, path=str(tables[f]), format=f, options=options),
        "lake-table": lambda f, options: read_lake(spark, table=NAMES[f], options=options),
    }[request.param]


@pytest.fixture(scope="module")
def first_commit(spark, tables):
    """The id of the Iceberg table's first snapshot, and the time of each table's first commit."""
    snapshot, iceberg_ms = spark.sql(
        "SELECT snapshot_id, unix_millis(committed_at) FROM ice.db.orders.snapshots ORDER BY committed_at"
    ).first()
    delta_time = spark.sql("DESCRIBE HISTORY default.orders").where("version = 0").first().timestamp
    return {"snapshot": snapshot, "iceberg_ms": iceberg_ms, "delta_time": delta_time.astimezone().isoformat()}


@pytest.mark.parametrize(
    ("table_format", "option", "value", "expected"),
    [
        ("delta", None, None, LIVE),
        ("delta", "versionAsOf", "1", ALL[100:]),
        ("delta", "timestampAsOf", "{delta_time}", ALL),
        ("iceberg", None, None, LIVE),
        ("iceberg", "branch", "b", ALL[:30]),
        ("iceberg", "tag", "first", ALL),
        ("iceberg", "snapshot-id", "{snapshot}", ALL),
        ("iceberg", "as-of-timestamp", "{iceberg_ms}", ALL),
    ],
    ids=lambda value: "rows" if isinstance(value, list) else None,
)
def test_options_select_the_version(read, first_commit, table_format, option, value, expected):
    assert read(table_format, {option: value.format(**first_commit)} if option else {}) == expected


@pytest.mark.parametrize(("table_format", "option"), [("delta", "use_branch"), ("iceberg", "brnach")])
def test_option_that_cannot_be_applied_is_rejected(read, table_format, option):
    with pytest.raises(ConfigError, match=f"'{option}'"):
        read(table_format, {option: "b"})


def test_option_that_cannot_change_the_rows_is_ignored(read):
    assert read("delta", {"header": "true", "versionAsOf": "0"}) == read("delta", {"versionAsOf": "0"})


@pytest.mark.parametrize(("table_format", "option"), [("delta", "versionAsOf"), ("iceberg", "branch")])
def test_missing_version_is_rejected(read, table_format, option):
    with pytest.raises((ConfigError, DataError), match="77"):
        read(table_format, {option: "77"})


@pytest.mark.parametrize("inner", ["delta orders/day=2", "db/orders/data", "db/orders/data/day=2"])
def test_folder_inside_a_table_is_rejected(spark, tables, warehouse, inner):
    path = str(warehouse / inner)
    for read in (lambda: read_files(spark, path), lambda: list(read_path(path)), lambda: read_lake(spark, path=path)):
        with pytest.raises(DataError, match=r"has files of the (Delta|Iceberg) table .*orders"):
            read()


@pytest.mark.parametrize("pattern", ["delta*", "delta orders/day=*", "db/*/data", "db"])
def test_pattern_or_parent_that_selects_a_table_is_rejected(spark, tables, warehouse, pattern):
    options = {"recursiveFileLookup": True, "pathGlobFilter": "*.parquet"}
    with pytest.raises(DataError, match="has files of the"):
        read_files(spark, str(warehouse / pattern), options=options)


@pytest.mark.parametrize(("table_format", "by_name"), [("delta", False), ("iceberg", False), ("iceberg", True)])
def test_commands_read_a_table_without_a_format(table_format, by_name, spark, tables, workspace, tmp_path):
    data, model = NAMES[table_format] if by_name else tables[table_format], tmp_path / "model"
    quick = ["--set", "training.epochs=1", "--set", "training.workers=1", "--set", "data.valid_fraction=0"]
    require_success("train", "--data", data, "--label", "y", "--output", model, *quick)
    assert sum(sparkdl.load(str(model)).data.train_counts) == len(LIVE)

    require_success("predict", model, data, tmp_path / "scored")
    scored = spark.read.parquet(str(tmp_path / "scored"))
    assert collect(scored) == LIVE
    require_success("evaluate", model, data, "--json", tmp_path / "metrics.json")
    right = scored.where("lower(string(prediction)) IN (string(y), string(int(y)), string(double(y)))").count()
    assert json.loads((tmp_path / "metrics.json").read_text())["accuracy"] == pytest.approx(right / len(LIVE))

    config = (workspace.folder / "train.toml").read_text().replace('backend = "threads"', "")
    (tmp_path / "tune.toml").write_text(config.replace('"day2"', f'"{data}"') + '[output]\nmodel = "tuned"')
    require_success("tune", tmp_path / "tune.toml", *ALLOW_CODE)
    info = sparkdl.load(str(tmp_path / "tuned")).data
    assert sum(info.train_counts) + sum(info.valid_counts) == len(LIVE)


def test_variant_column_needs_the_connector(spark, warehouse):
    spark.sql(
        "CREATE TABLE ice.db.semi USING iceberg PARTITIONED BY (day) TBLPROPERTIES ('format-version' = '3') "
        f"AS SELECT *, parse_json('1') v FROM ({ROWS})"
    )
    path = str(warehouse / "db/semi")
    assert collect(read_files(spark, path)) == ALL
    with pytest.raises(DataError, match=r"column of type variant.* connector") as caught:
        read_lake(spark, path=path, format="iceberg")
    assert "pydantic" not in str(caught.value)
    quick = ["--set", "training.epochs=1", "--set", "training.workers=1"]
    require_success("train", "--data", path, "--label", "y", "--output", warehouse / "semi-model", *quick)


def test_missing_table_is_a_configuration_error(spark, workspace, tmp_path):
    config = (workspace.folder / "retrain.toml").read_text().replace('path = "lake"', 'table = "default.absent"')
    (tmp_path / "retrain.toml").write_text(config)
    result = run_command("retrain", tmp_path / "retrain.toml", "--as-of", 3, *ALLOW_CODE)
    assert (result.code, "absent" in result.text) == (2, True), result.text
    assert run_command("evaluate", workspace.model, "default.absent", *ALLOW_CODE).code == 2
