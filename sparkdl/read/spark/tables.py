"""Reading of tables as DataFrames: from a catalog, through a connector, or with deltalake and pyiceberg."""

from __future__ import annotations

import json
import posixpath
import re
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructField, StructType

from sparkdl._base.credentials import redact_text
from sparkdl._base.spark_settings import change_setting, read_setting
from sparkdl._base.versions import from_arrow_type, to_arrow_schema
from sparkdl.errors import ConfigError, DataError, reraise_as
from sparkdl.read.io.arrow import map_leaf_types
from sparkdl.read.names import select_sources
from sparkdl.read.spark.input_plan import name_reader
from sparkdl.read.spark.location import locate, to_url
from sparkdl.read.tables import options as table_options
from sparkdl.read.tables import scans as table_scans
from sparkdl.read.tables.iceberg_metadata import find_metadata_file, is_hadoop_table, is_metadata_file
from sparkdl.read.tables.opening import open_table, to_plain_type
from sparkdl.read.tables.options import Revision
from sparkdl.read.tables.scans import LakeFile, Scan, Scannable, TableSource
from sparkdl.read.tables.session_settings import add_pyiceberg_settings, resolve_for_deltalake
from sparkdl.spark.errors import SPARK_ERRORS, summarize_error
from sparkdl.spark.session import get_default_parallelism, use_driver_python

DELTA_SESSION_KEYS = ("spark.sql.extensions", "spark.sql.catalog.spark_catalog", "spark.sql.sources.default")


def has_connector(spark: SparkSession, table_format: str) -> bool:
    """Return whether the session can read and write a table format itself."""
    if table_format == "delta" and find_spec("deltalake"):  # the jar alone is not usable without these settings
        settings = " ".join(read_setting(spark, key, hidden="delta") for key in DELTA_SESSION_KEYS)
        if "delta" not in settings.lower():
            return False
    try:
        _ = spark.read.format(table_format).load().schema
    except SPARK_ERRORS as e:  # a connector that exists complains about the missing path instead
        return "DATA_SOURCE_NOT_FOUND" not in str(e)
    return True


def get_provider(spark: SparkSession, name: str) -> str:
    """Return the format of a catalog table in lower case, such as "delta", or "" if it has none."""
    return describe_table(spark, name, "Provider").lower()


def describe_table(spark: SparkSession, name: str, key: str) -> str:
    """Return one entry of a catalog table's description, such as "Location", or "" if there is none."""
    _ = spark.table(name).schema  # rejects anything but a name, before the name becomes part of a statement
    rows = spark.sql(f"DESCRIBE TABLE EXTENDED {name}").collect()
    return next((str(row[1]) for row in reversed(rows) if row[0] == key), "")


def read_table(spark: SparkSession, source: TableSource) -> DataFrame:
    """Read a whole table through the session's connector, or else with deltalake or pyiceberg on the executors.

    Raises:
        DataError: If the table cannot be read.
        ConfigError: If no available reader can apply the options.
    """
    if source.path is not None and has_connector(spark, source.format):
        revision, options = table_options.split_revision(source.format, source.options)
        known = table_options.CONNECTOR_READ_OPTIONS.get(source.format, ".*")
        unknown = table_options.find_unknown_options(options, known)
        if unknown == table_options.find_unknown_options(unknown, table_options.LIBRARY_OPTIONS.get(source.format, "")):
            options = table_options.drop_unknown_table_options(options, unknown, f"The reader of {source}")
            return _read_with_connector(spark, source, revision, options)
    reader = open_table(add_session_settings(spark, source))
    return scan_files(spark, str(source), reader, reader.files, to_spark_schema(reader.schema, None))


def read_catalog_table(spark: SparkSession, name: str, options: Mapping[str, Any]) -> DataFrame:
    """Read a table of the session's catalog, at the version that the options select.

    Raises:
        ConfigError: If the table does not exist or cannot apply an option.
    """
    try:
        provider = get_provider(spark, name) if options else ""
        revision, others = table_options.split_revision(provider, options)
        unknown = table_options.find_unknown_options(others, table_options.CONNECTOR_READ_OPTIONS.get(provider, ""))
        advice = "Storage settings belong in the Spark configuration."
        others = table_options.drop_unknown_table_options(others, unknown, f"The catalog table {name}", advice)
        if revision is not None:
            table_options.reject_options(others, f"The catalog table {name}, with {revision},")
            others = dict([_to_spark_time_travel(revision)])
        rows = spark.read.options(**others).table(name)
        _ = rows.schema  # Spark Connect analyzes lazily
    except SPARK_ERRORS as e:
        raise convert_catalog_error(f"Cannot read the table {name}", e) from None
    return rows


def convert_catalog_error(context: str, error: Exception) -> DataError:
    """Convert Spark's error about a table or query. Spark quotes the query, so the cause must not be chained."""
    message = f"{context}: {redact_text(summarize_error(error))}"
    if "TABLE_OR_VIEW_NOT_FOUND" not in str(error):
        return DataError(message)
    return table_scans.TableNotFoundError(
        f"{message.partition(' Verify the spelling')[0]} Check the name. For a Hive metastore, put hive-site.xml in "
        "Spark's conf folder or set spark.sql.catalogImplementation=hive."
    )


def _to_spark_time_travel(revision: Revision) -> tuple[str, str]:
    """Translate to Spark's own two options. Iceberg's connector for Spark 4.1 no longer takes its older ones."""
    if revision.kind == "epoch_ms":
        if not revision.value.isdecimal():
            raise ConfigError(f"{revision} must be a number of milliseconds since 1970.")
        return "timestampAsOf", table_scans.to_datetime(int(revision.value)).isoformat()
    return "timestampAsOf" if revision.kind == "timestamp" else "versionAsOf", revision.value


def name_hadoop_table(spark: SparkSession, url: str) -> str:
    """Return a catalog name for the Iceberg table at `url`, by registering its parent folder as a Hadoop catalog.

    Spark can replace rows by a condition only in a named table. The catalog has no cache, so it sees every commit.
    """
    warehouse, name = posixpath.split(url)
    catalog = f"sparkdl_{zlib.crc32(warehouse.encode()):08x}"
    if not change_setting(spark, f"spark.sql.catalog.{catalog}", "org.apache.iceberg.spark.SparkCatalog"):
        raise ConfigError(
            f"Writing the Iceberg table at {redact_text(url)} needs a Spark catalog, which this session may not add. "
            "Pass the table's name in one of the session's catalogs."
        )
    for key, value in {"type": "hadoop", "warehouse": warehouse, "cache-enabled": "false"}.items():
        spark.conf.set(f"spark.sql.catalog.{catalog}.{key}", value)
    return f"{catalog}.`{name.replace('`', '``')}`"


def _read_with_connector(
    spark: SparkSession, source: TableSource, revision: Revision | None, options: Mapping[str, str]
) -> DataFrame:
    assert source.path is not None
    path = source.path
    if source.format == "iceberg" and not is_metadata_file(path):
        names, hint = locate(spark, path).read_iceberg_log()
        if names and is_hadoop_table(names):
            return read_catalog_table(spark, name_hadoop_table(spark, to_url(spark, path)), source.options)
        path = find_metadata_file(path, names, hint)
    reader = spark.read.format(source.format).options(**options)
    if revision is not None:
        reader = reader.option(*_to_spark_time_travel(revision))
    try:
        rows = reader.load(to_url(spark, path))
        _ = rows.schema
    except SPARK_ERRORS as e:
        raise DataError(f"Cannot read the {source.format} table {source}: {summarize_error(e)}") from e
    return rows


def add_session_settings(spark: SparkSession, source: TableSource) -> TableSource:
    """Give deltalake and pyiceberg the session's time zone and storage settings, which they cannot see themselves."""

    def to_epoch_ms(text: str) -> int:
        (time_ms,) = spark.range(1).select(F.unix_millis(F.try_to_timestamp(F.lit(text)))).collect()[0]
        if time_ms is None:
            raise ValueError(text)
        return int(time_ms)

    source = replace(source, to_epoch_ms=to_epoch_ms)
    if source.path is None or source.format not in table_options.LIBRARY_OPTIONS:
        return source
    if source.format == "iceberg":
        _, settings = table_options.split_revision(source.format, source.options)
        return replace(source, hadoop=add_pyiceberg_settings(source.path, settings, spark))
    path, hadoop = resolve_for_deltalake(spark, source.path, source.options)
    return replace(source, path=path, hadoop=hadoop)


def scan_files(
    spark: SparkSession, name: str, table: Scannable, files: Sequence[LakeFile], schema: StructType
) -> DataFrame:
    """Build a DataFrame whose tasks read data files of a table with deltalake or pyiceberg."""
    use_driver_python(spark)
    plans = table.plan_scans(files, get_default_parallelism(spark))
    scans = [(scan, table_scans.sum_file_row_counts(part)) for scan, part in plans]
    run = partial(_run_assigned_scans, name, scans, to_arrow_schema(schema))
    counts = [rows for _, rows in scans if rows is not None]
    if len(counts) == len(scans):
        name_reader(run, sum(counts))
    return spark.range(0, len(scans), 1, max(1, len(scans))).mapInArrow(run, schema)


def _run_assigned_scans(
    table: str, scans: Sequence[tuple[Scan, int | None]], schema: pa.Schema, scan_indices: Iterator[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    for batch in scan_indices:
        for index in batch.column(0).to_pylist():
            scan, expected_rows = scans[index]
            yield from table_scans.run_scan(table, scan, expected_rows, schema)


def to_spark_schema(schema: pa.Schema, columns: Collection[str] | None) -> StructType:
    """Convert the selected columns to nullable Spark fields. Raises DataError for a type that Spark lacks."""
    fields = []
    selected = set(schema.names if columns is None else select_sources(schema.names, columns))
    for field in schema:
        if field.name in selected:
            advice = f"Spark cannot receive column {field.name!r} of type {field.type} without the table's connector"
            with reraise_as(DataError, advice, TypeError):
                kind = map_leaf_types(field.type, to_plain_type)
                fields.append(StructField(field.name, from_arrow_type(kind)))
    text = re.sub(r'("(?:nullable|containsNull|valueContainsNull)":)false', r"\1true", StructType(fields).json())
    return StructType.fromJson(json.loads(text))
