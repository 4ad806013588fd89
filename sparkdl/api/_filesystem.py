"""What reads and writes files, by their paths."""

from __future__ import annotations

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from sparkdl.storage.files import Files, LocalFiles

__all__ = ["files_at"]


def files_at(path: str) -> Files:
    """What reads and writes this path: plain files, or Hadoop's file systems where a Spark session is active."""
    try:
        spark = SparkSession.active()  # in threads of the driver, too
    except PySparkException:
        return LocalFiles()
    from sparkdl.backends.spark.hadoop_fs import files_for

    return files_for(path, spark)
