"""Paths and file systems as a classic or Spark Connect session resolves them."""

from __future__ import annotations

import os
from typing import Any

from pyspark.sql import SparkSession

from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.files import Files
from sparkdl.storage.filesystems import is_remote, open_filesystem
from sparkdl.storage.hadoop_files import HadoopFiles, select_filesystem


def get_session_filesystem(path: str, spark: SparkSession | None = None) -> Files:
    """Return a file system object that resolves `path` as the given Spark session would.

    A classic session uses Hadoop, with three exceptions. The local disk is accessed directly. So is an object store
    whose connector is missing, with the session's settings. S3 is accessed through the obstore library if S3A has only
    keys, an endpoint and a region, because obstore has conditional writes and needs far fewer requests.

    Raises:
        ConfigError: If the connector is missing, and only it can apply one of the session's settings.
    """
    if spark is None or is_connect_session(spark):
        return open_filesystem(path)
    return select_filesystem(path, spark)


def to_spark_url(path: str, spark: SparkSession) -> str:
    """Convert a path to a URL that Spark can read. `s3://` becomes `s3a://` unless Spark has an s3 connector."""
    return HadoopFiles(spark).resolve_scheme(path) if is_remote(path) and not is_connect_session(spark) else path


def anchor_local_path(path: str, spark: SparkSession) -> str:
    """Make a relative local path absolute if Python has left the directory in which the JVM started."""
    if os.path.isabs(path) or path.startswith("file:") or is_remote(path) or is_connect_session(spark):
        return path
    jvm: Any = spark._jvm
    if jvm.java.lang.System.getProperty("user.dir") == os.getcwd() or HadoopFiles(spark).scheme(path) != "file":
        return path
    return os.path.join(os.getcwd(), path)
