"""Detection of changes to input files that only a Spark Connect server can list."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any
from urllib.parse import unquote

from pyspark.errors import AnalysisException
from pyspark.sql import SparkSession

from sparkdl.read.io.options import is_data_file, is_file_listing_option
from sparkdl.read.spark.location import locate
from sparkdl.storage.pinning import pin_listing


def pin_input_on_server(spark: SparkSession, path: str, options: Mapping[str, Any]) -> Callable[[], None]:
    """Record the data files of a path or glob pattern, and return a function that checks that they are unchanged.

    Added files are allowed. Tables need no check, because their data files never change.
    """
    if locate(spark, path, options).is_table:
        return lambda: None
    listing = {name: value for name, value in options.items() if is_file_listing_option(name)}

    def list_files() -> dict[str, tuple[int, int]]:
        try:
            files = spark.read.options(**listing).option("recursiveFileLookup", True).load(path, "binaryFile")
            rows = files.selectExpr("path", "length", "unix_millis(modificationTime)").collect()
        except AnalysisException:  # the path is missing, which the reader reports
            return {}
        return {uri: (size, time) for uri, size, time in rows if is_data_file(unquote(uri))}

    return pin_listing(path, list_files)
