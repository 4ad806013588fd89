"""Replacement of the written partitions in a folder of files."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Sequence

from pyspark.sql import DataFrameWriter, SparkSession

from sparkdl._base.credentials import redact_text
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.errors import ConfigError
from sparkdl.lake.output.pins import Pins
from sparkdl.read.spark.hadoop_fs import anchor_local_path, to_spark_url
from sparkdl.read.spark.location import locate
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.storage.files import Files, list_folder
from sparkdl.storage.filesystems import OBJECT_SCHEMES
from sparkdl.storage.outputs import commit_rows
from sparkdl.storage.staging import get_draft_url, lock_for_commit, stage_output, stage_partitions

WRITE_ERRORS: tuple[type[Exception], ...] = (OSError, *SPARK_ERRORS)
# The S3A committers and managed platforms refuse the mode before they start a job.
REFUSED_OVERWRITE = re.compile(
    "not support dynamicPartitionOverwrite|Dynamic Partition Overwrite is enabled but|"
    r"DYNAMIC_PARTITION_OVERWRITE_DISABLED|NOT_SUPPORTED\w*\][^\n]*(?i:dynamic partition|partitionOverwriteMode)"
)


def overwrite_partitions(writer: DataFrameWriter, files: Files, url: str, depth: int, pins: Pins) -> None:
    """Replace the partitions that occur in the rows, and keep the others. The writer partitions by `depth` columns.

    The rows go to a staging folder, and one commit replaces all partitions or none. Spark's dynamic overwrite would
    delete the files that have arrived meanwhile.

    Raises:
        ConflictError: If one of these partitions or the input is no longer as it was pinned.
    """
    with stage_partitions(files, url) as staging:
        writer.save(get_draft_url(staging, url))
        if not files.exists(staging.draft):
            raise ConfigError(
                f"Spark has written the partitions to {redact_text(staging.folder)}, which this process cannot see. "
                "Delete that folder, and write to a table or to storage that both reach."
            )
        pins.verify_input()
        if partitions := list(_iter_partitions(files, staging.draft, depth)):
            with lock_for_commit(staging):
                commit_rows(staging, pins.files, partitions)


def overwrite_dynamically(writer: DataFrameWriter, url: str) -> bool:
    """Write with Spark's dynamic partition overwrite. Return False if Spark rejects that mode.

    This works for storage that this process cannot access directly.
    """
    try:
        writer.option("partitionOverwriteMode", "dynamic").mode("overwrite").save(url)
    except SPARK_ERRORS as e:
        if not REFUSED_OVERWRITE.search(str(e)):
            raise
        return False
    return True


def try_writer(writer: DataFrameWriter, spark: SparkSession, path: str, partition_by: Sequence[str]) -> None:
    """Test a writer of an empty DataFrame on a temporary path, so that write errors appear before any row is scored."""
    files = locate(spark, path).files
    url = anchor_local_path(to_spark_url(path, spark), spark)
    stage = stage_partitions if partition_by and files.exists(url) else stage_output
    with translate_spark_errors():
        try:
            with stage(files, url) as staging:
                writer.save(get_draft_url(staging, url))
        except WRITE_ERRORS as e:
            # A policy may allow only the output's own prefix.
            if url.partition("://")[0] not in OBJECT_SCHEMES or not re.search("AccessDenied|403", str(e)):
                raise


def _iter_partitions(files: Files, folder: str, depth: int) -> Iterator[str]:
    """Yield the relative path of each partition folder, such as "day=1/shop=2"."""
    for name in list_folder(files, folder):
        if "=" in name and depth == 1:
            yield name
        elif "=" in name:
            inner = _iter_partitions(files, posixpath.join(folder, name), depth - 1)
            yield from (posixpath.join(name, path) for path in inner)
