"""The decision whether a command needs Spark. Nothing here imports PySpark."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from typing import Any

import pyarrow.parquet as pq

from sparkdl.api.filesystem import get_active_session, identify
from sparkdl.cli.spark_install import find_conf_folder, read_spark_defaults
from sparkdl.config import Config
from sparkdl.data.ml_attributes import FOOTER_KEY
from sparkdl.errors import DataError
from sparkdl.read.io.files import FOLDER_FORMAT, DataFile, choose_format, find_format_that_spark_lacks, list_data_files
from sparkdl.read.io.options import (
    FORMAT_NAMES,
    TEXT_FORMATS,
    ReaderOptions,
    is_file_listing_option,
    split_sheet_option,
)
from sparkdl.read.io.unpacking import NOT_ON_SPARK
from sparkdl.read.tables.opening import is_table_name

MAX_LOCAL_BYTES = 32 << 20  # per data set, on disk
LOCAL_FORMATS = ("parquet", *FORMAT_NAMES, *NOT_ON_SPARK.values())
# Variables that select a master, that a launcher has set, or that may change the default file system.
SPARK_VARIABLES = (
    "MASTER",
    "SPARK_REMOTE",
    "SPARK_CONNECT_MODE_ENABLED",
    "PYSPARK_GATEWAY_PORT",
    "PYSPARK_SUBMIT_ARGS",
    "HADOOP_CONF_DIR",
    "YARN_CONF_DIR",
    "DATABRICKS_RUNTIME_VERSION",
)
JVM_VARIABLES = ("SPARK_SUBMIT_OPTS", "JAVA_TOOL_OPTIONS", "_JAVA_OPTIONS")
# Properties that select a master, or change what a path means or how files are read, written and protected.
SPARK_PROPERTY = re.compile(
    r"spark\.(master|remote|sql\.|hadoop\.|io\.encryption\.enabled|redaction\.|ui\.filters|(ui\.)?acls\.|ssl\.)"
)
ASSIGNMENT = re.compile(rf"^\s*(export\s+)?({'|'.join(SPARK_VARIABLES)})=", re.MULTILINE)


def is_spark_requested(master: str | None) -> bool:
    """Return whether a flag, an active session, the environment or Spark's configuration asks for Spark."""
    if master is not None or get_active_session() is not None or any(map(os.environ.get, SPARK_VARIABLES)):
        return True
    settings = [*read_spark_defaults(), *(os.environ.get(name, "") for name in JVM_VARIABLES)]
    if any(map(SPARK_PROPERTY.search, settings)):
        return True
    folder = find_conf_folder()
    script = folder / "spark-env.sh"
    if os.access(script, os.R_OK) and ASSIGNMENT.search(script.read_text("utf-8", errors="replace")):
        return True
    return (folder / "core-site.xml").exists()


def needs_spark_to_train(config: Config, master: str | None) -> bool:
    """Return whether a training job runs on Spark."""
    if config.training.backend:
        return False
    data = config.data
    output = config.output
    others = (output.model, output.history, output.metrics, config.checkpoint.folder, config.model.weights)
    if is_spark_requested(master) or data.train is None or has_url(others):
        return True
    paths = filter(None, (data.train, data.valid, data.test))
    return any(needs_spark_to_read(path, data.format, data.options) for path in paths)


def has_url(paths: Iterable[str | None]) -> bool:
    """Return whether any path has a scheme, which Spark may resolve with its own connectors and credentials."""
    return any(re.match(r"[\w+.-]+:/", path) for path in paths if path)


def needs_spark_to_read(path: str, file_format: str | None, options: Mapping[str, Any]) -> bool:
    """Return whether data is anything but small local files that are read in the same way without Spark.

    Raises:
        DataError: If the first file has a format that cannot be read at all.
    """
    if has_url([path]) or (file_format is not None and file_format.lower() not in LOCAL_FORMATS):
        return True
    if not os.path.exists(path):
        return may_name_table(path) or not set("*?[{").isdisjoint(path)
    if identify(path).table is not None:
        return True
    try:
        files = list_data_files(path, file_format)
    except DataError:  # an empty folder or a nested table, which Spark's reader explains
        return True
    lacked = find_format_that_spark_lacks(files)
    if lacked == FOLDER_FORMAT and any(map(is_file_listing_option, options)):
        return True  # they may select a table among the images
    if lacked:
        return False  # at any size, since only the driver could read them for Spark
    if sum(os.path.getsize(file.path) for file in files) > MAX_LOCAL_BYTES:
        return True
    _, options = split_sheet_option(options)
    file_format = choose_format(files, file_format)
    if ReaderOptions.parse(options).unsupported:
        return True
    return file_format not in TEXT_FORMATS and (file_format != "parquet" or _has_spark_ml_columns(files[0]))


def may_name_table(path: str) -> bool:
    """Return whether a path that does not exist could be the name of a catalog table."""
    name = getattr(path, "as_written", path)
    return is_table_name(name) and name.lower().rpartition(".")[2] not in ("xlsx", "xls", "xz", "feather")


def _has_spark_ml_columns(file: DataFile) -> bool:
    """Return whether a Parquet file has vectors or ML attributes, which only Spark can write again."""
    with file.open_seekable() as stream:
        schema = (pq.read_metadata(stream).metadata or {}).get(FOOTER_KEY, b"")
    return b'"udt"' in schema or b'"ml_attr"' in schema
