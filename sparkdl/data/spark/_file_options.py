"""Validation of the options of Spark's file formats, which silently ignore an unknown option."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.data._tables.options import SELECTORS, reject_options
from sparkdl.data.spark.errors import SPARK_ERRORS
from sparkdl.data.spark.session import is_connect_session

SOURCES = "execution.datasources"
# File format -> the Scala object below org.apache.spark.sql that lists its options.
OPTION_LISTS = {
    "csv": "catalyst.csv.CSVOptions",
    "json": "catalyst.json.JSONOptions",
    "parquet": f"{SOURCES}.parquet.ParquetOptions",
    "orc": f"{SOURCES}.orc.OrcOptions",
    "avro": "avro.AvroOptions",
}
UNLISTED_OPTIONS = ("ignoreCorruptFiles", "mergeSchema", "maxRecordsPerFile", "partitionOverwriteMode")
LOOKUP_ERRORS: tuple[type[Exception], ...] = (TypeError, *SPARK_ERRORS)  # Py4J takes an unknown class for a package
TABLE_OPTIONS = {*SELECTORS["iceberg"], "replacewhere"}


def check_file_options(spark: SparkSession, file_format: str, names: Collection[str]) -> None:
    """Raise ConfigError for an option that Spark's reader and writer of a file format both lack.

    Names with a dot are Hadoop settings and always pass. Spark Connect cannot list a format's options, so only the
    options of table formats are rejected there.
    """
    names = [name for name in names if "." not in name]
    if not names or file_format not in OPTION_LISTS:
        return
    known = None if is_connect_session(spark) else _list_options(spark._jvm, file_format)
    unknown = [
        name for name in names if (name.lower() in TABLE_OPTIONS if known is None else name.lower() not in known)
    ]
    reject_options(unknown, f"The {file_format} format")


def _list_options(jvm: Any, file_format: str) -> set[str] | None:
    """Ask the running Spark for a format's options, in lower case. Return None if the format is not installed."""
    names = list(UNLISTED_OPTIONS)
    for name in (OPTION_LISTS[file_format], f"{SOURCES}.FileIndexOptions"):
        try:
            names += getattr(jvm, f"org.apache.spark.sql.{name}").getAllOptions().mkString(" ").split()
        except LOOKUP_ERRORS:
            return None
    return {name.lower() for name in names}
