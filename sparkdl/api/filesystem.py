"""Selection of the file system for a user's path, taking the active Spark session into account."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from sparkdl.read.tables.opening import open_storage_from_options
from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.filesystems import is_remote, open_filesystem
from sparkdl.storage.location import Location

if TYPE_CHECKING:
    from pyspark.sql import SparkSession


def get_active_session() -> SparkSession | None:
    """Return the active Spark session, or None. PySpark is not imported if the program has not done so."""
    if sys.modules.get("pyspark.sql") is None:
        return None
    from pyspark.errors import PySparkException
    from pyspark.sql import SparkSession

    try:
        return SparkSession.active()  # unlike getActiveSession, this also works in other driver threads
    except PySparkException:
        return None


def resolve_filesystem(path: str) -> Files:
    """Return the file system (local, Hadoop or object store) for a path, using the active Spark session if any."""
    spark = get_active_session()
    if spark is None:
        return open_filesystem(path)
    from sparkdl.read.spark.hadoop_fs import get_session_filesystem

    return get_session_filesystem(path, spark)


def identify(path: str, options: Mapping[str, Any] | None = None) -> Location:
    """Identify what a path holds. `options` may have storage settings of deltalake or pyiceberg."""
    return Location(open_storage_from_options(path, options or {}) or resolve_filesystem(path), path)


def resolve_output_filesystem(path: str, key: str = "") -> Files:
    """Return the file system for writing to a path, raising ConfigError if the path belongs to a table."""
    location = identify(path)
    location.require_outside_tables(key)
    return location.files


def resolve_read_path(path: str) -> str:
    """Resolve a path for reading: on Spark's default file system if it exists there, otherwise on the local disk."""
    if is_remote(path) or not os.path.exists(path) or isinstance(files := resolve_filesystem(path), LocalFiles):
        return path
    with suppress(OSError):  # for example, no permission to read the same path on HDFS
        if files.exists(path):
            return path
    return f"file://{os.path.abspath(path)}"
