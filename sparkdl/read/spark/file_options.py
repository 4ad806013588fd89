"""Validation of the options of Spark's file formats, which silently ignore an unknown option."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.read.tables.options import check_unknown_options, find_essential_options, reject_options
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session

# File format -> the Scala object below org.apache.spark.sql that lists its options.
OPTION_LISTS = {
    "csv": "catalyst.csv.CSVOptions",
    "json": "catalyst.json.JSONOptions",
    "parquet": "execution.datasources.parquet.ParquetOptions",
    "orc": "execution.datasources.orc.OrcOptions",
    "avro": "avro.AvroOptions",
}
# Options that all file formats have, in lower case.
READER_OPTIONS = {"basepath", "pathglobfilter", "recursivefilelookup", "modifiedbefore", "modifiedafter", "timezone"}
READER_OPTIONS |= {"ignorecorruptfiles", "ignoremissingfiles", "ignoreinvalidpartitionpaths", "mergeschema"}
WRITER_OPTIONS = {"maxrecordsperfile", "partitionoverwritemode", "timezone"}
LOOKUP_ERRORS: tuple[type[Exception], ...] = (TypeError, *SPARK_ERRORS)  # Py4J takes an unknown class for a package


def check_file_options(
    spark: SparkSession, file_format: str, options: Mapping[str, Any], *, writing: bool = False
) -> list[str]:
    """Return the names of the harmless options that Spark's reader or writer of a file format ignores.

    Names with a dot are Hadoop settings and always pass. Spark Connect cannot list a format's options, so only those
    that select rows are recognized there.

    Raises:
        ConfigError: If ignoring an option could give other rows than the user asked for.
    """
    common = WRITER_OPTIONS if writing else READER_OPTIONS
    options = {name: value for name, value in options.items() if "." not in name and name.lower() not in common}
    if not options or file_format not in OPTION_LISTS:
        return []
    subject = f"The {file_format} {'writer' if writing else 'reader'}"
    known = None if is_connect_session(spark) else _list_options(spark._jvm, file_format)
    if known is None:
        reject_options(find_essential_options(options, writing=writing), subject)
        return []
    unknown = {name: value for name, value in options.items() if name.lower() not in known}
    check_unknown_options(unknown, subject, known=() if writing else known | common)
    return list(unknown)


def _list_options(jvm: Any, file_format: str) -> set[str] | None:
    """Ask the running Spark for a format's own options, in lower case. Return None if the format is not installed."""
    try:
        options = getattr(jvm, f"org.apache.spark.sql.{OPTION_LISTS[file_format]}").getAllOptions()
    except LOOKUP_ERRORS:
        return None
    return set(options.mkString(" ").lower().split())
