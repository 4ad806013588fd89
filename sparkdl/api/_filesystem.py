"""Selection of the file system for a user's path, taking the active Spark session into account."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.filesystems import is_remote, open_filesystem

__all__ = ["resolve_filesystem", "resolve_read_path"]


def resolve_filesystem(path: str) -> Files:
    """Return the file system (local, Hadoop or object store) for a path, using the active Spark session if any."""
    if sys.modules.get("pyspark.sql") is None:
        return open_filesystem(path)
    from pyspark.errors import PySparkException
    from pyspark.sql import SparkSession

    try:
        spark = SparkSession.active()  # unlike getActiveSession, this also works in other driver threads
    except PySparkException:
        return open_filesystem(path)
    from sparkdl.backends.spark.hadoop_fs import get_session_filesystem

    return get_session_filesystem(path, spark)


def resolve_read_path(path: str) -> str:
    """Resolve a path for reading: on Spark's default file system if it exists there, otherwise on the local disk."""
    if is_remote(path) or not os.path.exists(path) or isinstance(files := resolve_filesystem(path), LocalFiles):
        return path
    with suppress(OSError):  # for example, no permission to read the same path on HDFS
        if files.exists(path):
            return path
    return f"file://{os.path.abspath(path)}"
