"""Replacement of the written partitions in a folder of files."""

from __future__ import annotations

import posixpath
import re
import secrets
from collections import defaultdict
from collections.abc import Iterator, Sequence

from pyspark.sql import DataFrameWriter, SparkSession

from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.credentials import redact_text
from sparkdl.data.spark.hadoop_fs import anchor_local_path, to_spark_url
from sparkdl.data.spark.location import locate
from sparkdl.errors import ConfigError
from sparkdl.lake.output.pins import Pins
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.storage.files import FileInfo, Files, list_folder, make_temporary_path
from sparkdl.storage.filesystems import OBJECT_SCHEMES
from sparkdl.storage.folders import PATIENCE_S, move_into_place
from sparkdl.storage.lock import Lock
from sparkdl.storage.pinning import pin_replaced_files, require_unchanged

# The S3A committers and managed platforms refuse the mode before they start a job.
REFUSED_OVERWRITE = re.compile(
    "not support dynamicPartitionOverwrite|Dynamic Partition Overwrite is enabled but|"
    r"DYNAMIC_PARTITION_OVERWRITE_DISABLED|NOT_SUPPORTED\w*\][^\n]*(?i:dynamic partition|partitionOverwriteMode)"
)


def overwrite_partitions(writer: DataFrameWriter, files: Files, url: str, depth: int, pins: Pins) -> None:
    """Replace the partitions that occur in the rows, and keep the others. The writer partitions by `depth` columns.

    The rows go to a hidden folder, whose partitions are then moved into place. Spark's dynamic overwrite would delete
    the files that have arrived meanwhile.

    Raises:
        ConflictError: If one of these partitions or the input is no longer as it was pinned.
    """
    pinned = defaultdict[str, dict[str, FileInfo]](dict)
    for name, file in pins.files.items():
        *folders, inner = name.split("/", depth)
        pinned[posixpath.join(url, *folders)][inner] = file._replace(name=inner)
    draft = _name_draft(url)
    try:
        writer.save(draft)
        if not files.exists(draft):
            raise ConfigError(
                f"Spark refuses a dynamic partition overwrite, and this process cannot see {redact_text(draft)} to "
                "move the partitions itself. Delete that folder, and write to a table or to storage that both reach."
            )
        pins.verify_input()
        targets = {name: posixpath.join(url, name) for name in _iter_partitions(files, draft, depth)}
        with Lock(files, posixpath.join(url, ".sparkdl.lock"), url, PATIENCE_S):
            for target in list(targets.values())[1:]:  # so that a conflict is found before the first move
                require_unchanged(target, pinned[target], pin_replaced_files(files, target))
            for name, target in targets.items():
                files.mkdirs(posixpath.dirname(target))
                move_into_place(files, posixpath.join(draft, name), target, pinned[target])
    finally:
        files.delete(draft)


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
    draft = _name_draft(url) if partition_by and files.exists(url) else make_temporary_path(url)
    with translate_spark_errors():
        try:
            writer.save(draft)
        except SPARK_ERRORS as e:
            if url.partition("://")[0] in OBJECT_SCHEMES and "AccessDenied" in str(e):
                return  # a policy may allow only the output's own prefix
            raise
    files.delete(draft)


def _name_draft(folder: str) -> str:
    return posixpath.join(folder, f".sparkdl-staging-{secrets.token_hex(4)}")


def _iter_partitions(files: Files, folder: str, depth: int) -> Iterator[str]:
    """Yield the relative path of each partition folder, such as "day=1/shop=2"."""
    for name in list_folder(files, folder):
        if "=" in name and depth == 1:
            yield name
        elif "=" in name:
            inner = _iter_partitions(files, posixpath.join(folder, name), depth - 1)
            yield from (posixpath.join(name, path) for path in inner)
