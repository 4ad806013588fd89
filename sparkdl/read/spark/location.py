"""Identification of a path or table name as a Spark session sees it."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping
from functools import partial
from typing import Any
from urllib.parse import unquote

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from sparkdl._base.credentials import redact
from sparkdl._base.spark_settings import read_setting
from sparkdl.errors import ConfigError
from sparkdl.read.spark.hadoop_fs import get_session_filesystem, to_spark_url
from sparkdl.read.tables.opening import is_table_name, open_storage_from_options
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.location import Location


def locate(spark: SparkSession, path: str, options: Mapping[str, Any] | None = None) -> Location:
    """Identify a path with the session's file systems, or with the storage settings among `options`."""
    files = open_storage_from_options(path, options or {})
    if files is not None:
        return Location(files, path)
    if not is_connect_session(spark):
        return Location(get_session_filesystem(path, spark), path)
    try:
        files = get_session_filesystem(path, spark)
    except ConfigError:  # only the server has a client for this file system
        files = LocalFiles()
    return Location(files, path, partial(_list_folder_on_server, spark))


def find_catalog_table(spark: SparkSession, path: str) -> str | None:
    """Return `path` as a table name if the session's catalog has such a table and no file has that name."""
    name = getattr(path, "as_written", path)  # a configuration makes relative paths absolute
    if not is_table_name(name) or get_session_filesystem(path, spark).exists(path):
        return None
    try:
        return name if spark.catalog.tableExists(name) else None
    except PySparkException:  # for example, more name parts than the catalog supports
        return None


def is_in_catalog_namespace(spark: SparkSession, path: str) -> bool:
    """Return whether `path` is no file, and is a name in a catalog or database of the session, such as "shop.new"."""
    name = getattr(path, "as_written", path)
    if "." not in name or not is_table_name(name) or get_session_filesystem(path, spark).exists(path):
        return False
    qualifier = re.sub(r"\.?(\w+|`[^`]+`)$", "", name)
    if read_setting(spark, f"spark.sql.catalog.{qualifier.partition('.')[0].strip('`')}"):
        return True
    try:
        return spark.catalog.databaseExists(qualifier)
    except PySparkException:
        return False


def to_url(spark: SparkSession, path: str) -> str:
    """Convert the path of a `Location` to a URL that means the same to Spark, whatever its default file system."""
    return to_spark_url(path, spark) if is_remote(path) or is_connect_session(spark) else f"file:{path}"


def escape_glob(path: str) -> str:
    """Escape the characters that Spark's readers interpret as a glob pattern."""
    return re.sub(r"([\\{}\[\]*?])", r"\\\1", path)


def _list_folder_on_server(spark: SparkSession, folder: str) -> list[str]:
    """List a folder's files through Spark Connect. The pattern is needed because Spark skips hidden folders."""
    try:
        uris = spark.read.format("binaryFile").load(f"{escape_glob(folder)}/*.*").inputFiles()
    except PySparkException as e:
        raise (FileNotFoundError if "PATH_NOT_FOUND" in str(e) else OSError)(folder) from e
    return [unquote(posixpath.basename(uri)) for uri in uris]


def to_display_path(uri: str) -> str:
    """Convert a file's URI from Spark to the path that messages show. Spark's spellings of one URI give one path."""
    path = unquote(uri)
    return "/" + path.removeprefix("file:").lstrip("/") if path.startswith("file:") else str(redact(path))
