"""Transactional writes to Delta and Iceberg tables through Spark's connectors."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from operator import and_, or_
from typing import Any

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StringType, StructField, StructType, TimestampType

from sparkdl._base.spark_settings import override_setting, read_setting
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.output.pins import Pins
from sparkdl.read.spark.columns import quote_column

WIDENINGS = (("tinyint", "smallint", "int", "bigint"), ("float", "double"))
CHANGED_ROWS = "the rows to replace have changed"
# The errors of Delta, of Iceberg and of Spark's catalog when another writer has come first.
CONFLICT = re.compile(
    r"DELTA_(CONCURRENT_|METADATA_CHANGED|PROTOCOL_CHANGED|PATH_EXISTS)"
    r"|Found (new )?conflicting|Cannot determine history|CommitFailedException"
    rf"|TABLE_OR_VIEW_ALREADY_EXISTS|\.AlreadyExistsException|(?:\]|Exception:) {CHANGED_ROWS}"
)
DIGEST = "cast(coalesce(sum(cast(xxhash64(file) AS decimal(38, 0))), 0) AS string)"


def pin_table(spark: SparkSession, name: str, table_format: str, in_place: bool) -> Pins:
    """Return the current version of an existing Delta or Iceberg table as `Pins`, for later conflict checks.

    `name` must already be validated, because it is inserted into a SQL statement.
    """
    if table_format == "iceberg":
        snapshot = spark.sql(f"SHOW TBLPROPERTIES {name} ('current-snapshot-id')").collect()[0]["value"]
        return Pins(version=snapshot if snapshot.isdecimal() else "")
    version = str(spark.sql(f"DESCRIBE HISTORY {name} LIMIT 1").collect()[0]["version"])
    return Pins(version=version, digest=_digest_rows(spark.table(name), F.lit(True)) if in_place else None)


def require_pinned_rows(
    rows: DataFrame, name: str, partitions: DataFrame, options: Mapping[str, str], pins: Pins
) -> DataFrame:
    """Return `rows` with a check that fails the write to a Delta table if the rows to replace have changed.

    The check compares the table with the state recorded in `pins`. Delta detects conflicts only from the start of its
    transaction, so the check must run inside that transaction. If the table is also the input, the check covers all its
    rows.
    """
    spark = rows.sparkSession
    condition: Column | None = F.lit(True)
    if pins.digest is None:
        condition = match_partitions(_replace_empty_strings(partitions, partitions.columns), options)
    if condition is None:
        return rows
    digest = pins.digest or _digest_rows(spark.read.option("versionAsOf", pins.version).table(name), condition)
    check = f"SELECT assert_true({DIGEST} = '{digest}', '{CHANGED_ROWS}') IS NULL FROM {{files}}"
    files = _select_files(spark.table(name), condition)
    return spark.sql(f"SELECT * FROM {{rows}} WHERE ({check})", rows=rows, files=files)


def _select_files(table: DataFrame, condition: Column) -> DataFrame:
    return table.where(condition).selectExpr("_metadata.file_path AS file")


def _digest_rows(table: DataFrame, condition: Column) -> str:
    """Return a checksum of the file paths of the rows that match `condition`, without reading any data column.

    Each row contributes to the checksum, so it also changes if a deletion vector removes rows.
    """
    return str(_select_files(table, condition).selectExpr(DIGEST).collect()[0][0])


def write_delta_path(
    rows: DataFrame, url: str, partition_by: Sequence[str], options: Mapping[str, str], mode: str
) -> None:
    """Replace the partitions that occur in `rows`, or else the whole table. The connector checks the partitioning.

    `options` has lower-case names. With `replacewhere`, that condition selects the rows to replace. `mode` is
    "overwrite", or "error" for a new table.
    """
    defaults = {} if "overwriteschema" in options else {"mergeschema": "true"}
    if "replacewhere" not in options:  # the session's mode must not decide which rows remain
        defaults["partitionoverwritemode"] = "dynamic" if partition_by else "static"
    writer = rows.write.format("delta").options(**defaults | dict(options)).mode(mode)
    (writer.partitionBy(*partition_by) if partition_by else writer).save(url)


def write_named_table(
    rows: DataFrame,
    name: str,
    table_format: str,
    partitions: DataFrame,
    options: Mapping[str, str],
    version: str | None,
) -> None:
    """Create a catalog table if its pinned `version` is None, or else replace the rows that match `partitions`.

    `partitions` has the partition columns of `rows`. Without any column, all rows are replaced. Spark's dynamic
    overwrite would follow the table's own partitioning, which may be coarser or may have changed over time.
    """
    spark = rows.sparkSession
    partition_by = partitions.columns
    if table_format == "delta":
        rows = _replace_empty_strings(rows, partition_by)
        partitions = _replace_empty_strings(partitions, partition_by)
    if version is None:
        creator = rows.writeTo(name).using(table_format).options(**options)
        (creator.partitionedBy(*map(quote_column, partition_by)) if partition_by else creator).create()
        return
    condition = match_partitions(partitions, {})
    if condition is None:
        return
    present = {column.lower() for column in rows.columns}
    missing = [field for field in spark.table(name).schema if field.name.lower() not in present]
    rows = rows.select("*", *(F.lit(None).cast(field.dataType).alias(field.name) for field in missing))
    defaults = {"mergeschema": "true"} if table_format == "delta" else {}
    if table_format == "iceberg" and partition_by:  # it would append rows that have reached the input meanwhile
        rows = rows.where(F.assert_true(condition, CHANGED_ROWS).isNull())
    if table_format == "iceberg" and not (read_setting(spark, "spark.wap.branch") or ".branch_" in name):
        defaults = {"isolation-level": "serializable"} | ({"validate-from-snapshot-id": version} if version else {})
    # Spark's default policy would round probabilities to fit an integer column.
    with override_setting(spark, "spark.sql.storeAssignmentPolicy", "STRICT") as is_strict:
        if not is_strict:
            _require_lossless_types(rows, spark.table(name).schema, name)
        rows.writeTo(name).options(**defaults | dict(options)).overwrite(condition)


def _require_lossless_types(rows: DataFrame, schema: StructType, name: str) -> None:
    """Raise DataError unless each column has the table's type, or a narrower numeric type of the same kind."""
    stored = {field.name.lower(): field.dataType.simpleString() for field in schema}
    for column, own in rows.dtypes:
        wanted = stored.get(column.lower(), own)
        is_widened = any(own in types and wanted in types[types.index(own) :] for types in WIDENINGS)
        if own != wanted and not is_widened:
            raise DataError(
                f"The rows do not fit {name}, which is unchanged: column {column!r} has type {own}, and the table "
                f"stores {wanted}. Change the table's column, or write to a new table."
            )


def _replace_empty_strings(rows: DataFrame, columns: Sequence[str]) -> DataFrame:
    """Replace empty strings with null, as Delta does when it stores a partition value."""
    for name in columns:
        if isinstance(rows.schema[name].dataType, StringType):
            rows = rows.withColumn(name, F.when(quote_column(name) != "", quote_column(name)))
    return rows


def match_partitions(rows: DataFrame, options: Mapping[str, Any]) -> Column | None:
    """Build the condition that selects each combination of values in `rows`. None if there are no rows.

    The writer option `replaceWhere` takes precedence.
    """
    if conditions := [str(value) for name, value in options.items() if name.lower() == "replacewhere"]:
        return F.expr(conditions[0])
    fields = rows.schema.fields
    if not fields:
        return F.lit(True)
    for field in fields:
        if (kind := field.dataType.typeName()) in ("binary", "array", "map", "struct"):
            raise ConfigError(f"A partition column must have a scalar type; {field.name!r} is {kind}.")
    partitions = rows.select(*map(_encode_value, fields)).distinct().collect()
    matches = [_combine(and_, list(map(_match_value, fields, values))) for values in partitions]
    return _combine(or_, matches) if matches else None


def _encode_value(field: StructField) -> Column:
    """Convert a partition column to values that survive the trip through Python, in every time zone."""
    column = quote_column(field.name)
    return F.unix_micros(column) if isinstance(field.dataType, TimestampType) else column.cast("string")


def _match_value(field: StructField, value: int | str | None) -> Column:
    column = quote_column(field.name)
    if value is None:
        return column.isNull()
    is_instant = isinstance(field.dataType, TimestampType)
    return column == (F.timestamp_micros(F.lit(value)) if is_instant else F.lit(value).cast(field.dataType))


def _combine(operator: Callable[[Column, Column], Column], conditions: Sequence[Column]) -> Column:
    """Combine conditions in a balanced tree, because a chain of thousands overflows the JVM's stack."""
    if len(conditions) == 1:
        return conditions[0]
    middle = len(conditions) // 2
    return operator(_combine(operator, conditions[:middle]), _combine(operator, conditions[middle:]))
