"""Recursive listing of the data files in a partitioned table's folder."""

from __future__ import annotations

import logging
import os
import posixpath
import re
from collections.abc import Collection, Iterator

from pyspark.sql import SparkSession
from pyspark.sql import functions as F

from sparkdl._base.logs import inform
from sparkdl.errors import DataError
from sparkdl.read.io.options import NEVER_DATA, is_backup_file
from sparkdl.read.spark.location import escape_glob, locate
from sparkdl.read.tables.scans import LIBRARIES, LakeFile
from sparkdl.spark.errors import SPARK_ERRORS, summarize_error
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.files import LocalFiles, to_local_path
from sparkdl.storage.hadoop_files import HadoopFiles
from sparkdl.storage.location import TABLE_LOGS, TableRoot, find_nested_table
from sparkdl.storage.markers import is_hidden
from sparkdl.storage.pinning import build_conflict, pin_files, require_unchanged, tag_local_file
from sparkdl.storage.staging import recover

log = logging.getLogger(__name__)

LISTING_ERRORS: tuple[type[Exception], ...] = (OSError, *SPARK_ERRORS)
MISSING_FILE = re.compile(r"FILE_NOT_EXIST|java\.io\.FileNotFoundException|iceberg\.exceptions\.NotFoundException")
BINARY_FORMATS = ("parquet", "orc", "avro")
STREAM_LOG = "_spark_metadata"
LOG_FOLDERS = (STREAM_LOG, *(folder for folder, _ in TABLE_LOGS.values()))
DOCUMENT_SUFFIXES = (".txt", ".json", ".yaml", ".yml", ".html", ".pdf", ".log", ".sql", ".avsc")


def list_files(spark: SparkSession, path: str, *, format: str = "parquet") -> list[LakeFile]:
    """List the committed data files under a folder, sorted by relative path.

    As in Spark, this skips names that start with "." or "_", and files that a streaming query has not committed. It
    also skips folder markers and documentation.

    Raises:
        DataError: If the folder does not exist, cannot be listed, or has the files of a table with a transaction log.
        ConflictError: If a file or a subfolder is deleted during the listing.
    """
    location = locate(spark, path)
    recover(location.files, location.path)
    if location.table is not None and (location.is_table or format in BINARY_FORMATS):
        raise _build_table_error(path, location.table)
    try:
        if is_connect_session(spark):
            files = _list_files_with_spark(spark, path)
        elif (hadoop := HadoopFiles(spark)).scheme(path) == "file":
            files = list(_walk_local_files(to_local_path(path), ""))
        else:
            files = [LakeFile(*file[:3], tag=file.tag) for file in hadoop.walk(path)]
        folders = {file.name.partition("/")[0] for file in files}
        if STREAM_LOG in folders:
            committed = {file.name for file in _list_files_with_spark(spark, path)}
            files = [file for file in files if file.name in committed]
    except FileNotFoundError as e:
        if location.files.exists(path):
            raise build_conflict(path, f"{e.filename or 'a folder'} was deleted") from e
        raise DataError(f"{e.filename or path} does not exist. Check lake.path.") from e
    except LISTING_ERRORS as e:
        if MISSING_FILE.search(str(e)):
            raise build_conflict(path, "a file was deleted") from e
        raise DataError(f"Cannot list {path}: {summarize_error(e)}") from e
    if nested := find_nested_table(path, (file.name for file in files)):
        raise _build_table_error(path, nested)
    return sorted(file for file in files if _is_data_file(file.name, format))


def verify_files(spark: SparkSession, path: str, pinned: Collection[LakeFile]) -> None:
    """Raise ConflictError if any file in `pinned`, an earlier result of `list_files`, has been replaced or deleted."""
    if is_connect_session(spark):
        current = _list_files_with_spark(spark, path)
    else:
        hadoop = HadoopFiles(spark)
        found = pin_files(LocalFiles() if hadoop.scheme(path) == "file" else hadoop, path)
        current = [LakeFile(*file[:3], tag=file.tag) for file in found.values()]
    require_unchanged(path, {f.name: f for f in pinned}, {f.name: f for f in current}, allow_added=True)


def _build_table_error(path: str, table: TableRoot) -> DataError:
    setting = f'lake.path to that root folder and lake.format = "{table.format}"'
    advice = setting if table.format in LIBRARIES else "lake.table, and install the format's Spark connector"
    return DataError(f"{path} has files of {table}, which may hold deleted and uncommitted rows. Set {advice}.")


def _walk_local_files(folder: str, prefix: str) -> Iterator[LakeFile]:
    for entry in list(os.scandir(folder)):
        name = prefix + entry.name
        if _is_hidden(entry.name) and entry.name not in LOG_FOLDERS:
            continue
        if entry.is_dir():
            yield from _walk_local_files(entry.path, f"{name}/")
            continue
        if entry.is_symlink() and not os.path.exists(entry.path):
            raise DataError(f"{entry.path} is a broken link. Remove it.")
        status = entry.stat()
        yield LakeFile(name, status.st_size, status.st_mtime_ns // 1_000_000, tag=tag_local_file(status))


def _list_files_with_spark(spark: SparkSession, path: str) -> list[LakeFile]:
    """List non-empty files without reading them. This honors a streaming query's log and works over Spark Connect."""
    df = spark.read.format("binaryFile").option("recursiveFileLookup", True).load(escape_glob(path))
    rows = df.select("path", "length", F.unix_millis("modificationTime")).collect()
    root = posixpath.normpath("/" + re.sub(r"^[\w+.-]+:/*", "", path).lstrip("/"))
    return [LakeFile(url.partition(f"{root}/")[2], size, modified) for url, size, modified in rows]


def _is_data_file(path: str, format: str) -> bool:
    if any(map(_is_hidden, path.split("/"))) or re.fullmatch(NEVER_DATA, posixpath.basename(path)):
        return False
    if is_backup_file(path):
        inform(log, "Skipping %s, which is a backup or temporary file", path)
        return False
    if format in BINARY_FORMATS and path.lower().endswith(DOCUMENT_SUFFIXES):
        inform(log, "Skipping %s, which is not a %s file", path, format)
        return False
    return True


def _is_hidden(name: str) -> bool:
    return is_hidden(name) or name.endswith("._COPYING_")
