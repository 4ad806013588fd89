"""Validation of the options of Spark's file formats, which silently ignore an unknown option."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.data._tables.options import SELECTORS, reject_options
from sparkdl.data.spark.errors import SPARK_ERRORS
from sparkdl.data.spark.session import is_connect_session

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
TABLE_OPTIONS = {*SELECTORS["iceberg"], "replacewhere"}


def check_file_options(spark: SparkSession, file_format: str, names: Collection[str], *, writing: bool = False) -> None:
    """Raise ConfigError for an option that Spark's reader of a file format lacks, or with `writing`, its writer.

    Names with a dot are Hadoop settings and always pass. Spark Connect cannot list a format's options, so only the
    options of table formats are rejected there.
    """
    names = [name for name in names if "." not in name]
    if not names or file_format not in OPTION_LISTS:
        return
    known = None if is_connect_session(spark) else _list_options(spark._jvm, file_format)
    if known is None:
        unknown = [name for name in names if name.lower() in TABLE_OPTIONS]
    else:
        known |= WRITER_OPTIONS if writing else READER_OPTIONS
        unknown = [name for name in names if name.lower() not in known]
    reject_options(unknown, f"The {file_format} {'writer' if writing else 'reader'}")


def _list_options(jvm: Any, file_format: str) -> set[str] | None:
    """Ask the running Spark for a format's own options, in lower case. Return None if the format is not installed."""
    try:
        options = getattr(jvm, f"org.apache.spark.sql.{OPTION_LISTS[file_format]}").getAllOptions()
    except LOOKUP_ERRORS:
        return None
    return set(options.mkString(" ").lower().split())
