"""Checks that a plain output folder holds nothing but earlier predictions."""

from __future__ import annotations

import io
import os
import posixpath
import re
from collections.abc import Collection, Sequence
from itertools import islice
from typing import TYPE_CHECKING
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq

from sparkdl.errors import ConfigError
from sparkdl.read.io.options import NEVER_DATA, detect_format, is_data_file
from sparkdl.read.io.unpacking import NOT_ON_SPARK
from sparkdl.read.tables.opening import COLUMNAR_FORMATS
from sparkdl.storage.location import PART_FILE, Location

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

MAX_INSPECTED_JOBS = 8  # each inspected file costs a Spark job
INSPECTED_LINES = 100  # JSON omits a null prediction
WRITE_JOB_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def list_marker_columns(columns: Sequence[str], inputs: Collection[str]) -> set[str]:
    """Return the column names by which earlier predictions are recognized. Other data may have a probability too."""
    added = {name for name in columns if name not in inputs}
    return {"prediction"} | (added - {"probability", "prediction_probability", "attributions", "model_version"})


def require_earlier_predictions(
    location: Location,
    scored: DataFrame | list[str],
    markers: Collection[str],
    partition_by: Sequence[str],
    *,
    value: str | None = None,
    has_header: bool = True,
    keeps_input: bool = False,
) -> None:
    """Raise ConfigError if writing to a folder would delete other files than predictions, or mix with other data.

    Args:
        location: Output folder.
        scored: Rows to write. Without Spark, the URIs of the input files.
        markers: Columns of which earlier predictions have at least one.
        partition_by: Partition columns. Without any, the whole folder is replaced.
        value: The only partition value that is written, if it is known.
        has_header: Whether CSV output has a header. Without one, Spark's file names must suffice.
        keeps_input: Whether the output has every input column. A folder with the whole input may then be replaced.
    """
    location.require_replaceable()
    if location.kind == "model":
        raise ConfigError(f"{location} is a model, which writing there would delete. Choose another output path.")
    names = [name for name in location.contents if not partition_by or _is_affected(name, partition_by[0], value)]
    for name in names if partition_by else ():
        if _list_partition_columns(name) != list(partition_by) and not location.is_marker(name):
            raise ConfigError(
                f"{location} contains {name}, so it is not partitioned by {', '.join(map(repr, partition_by))}. "
                "Choose another output path."
            )
    if names and keeps_input:
        folder = f"{_strip_scheme(location.path)}/"
        inputs = {_resolve_uri(uri) for uri in (scored if isinstance(scored, list) else scored.inputFiles())}
        if all(path.startswith(folder) for path in inputs):
            names = [name for name in names if not _is_input(folder + name, inputs)]
    others = (name for name in names if not PART_FILE.fullmatch(name) and not location.is_marker(name))
    foreign = list(islice(others, 1))
    if not foreign:
        sample = _sample_part_files([name for name in names if PART_FILE.fullmatch(name)])
        spark = None if isinstance(scored, list) else scored.sparkSession
        unmarked = (name for name in sample if not _has_marker(spark, location, name, markers, has_header))
        # Another job may have replaced its partition since the listing.
        foreign = [name for name in unmarked if location.files.exists(f"{location.path}/{name}")]
    if foreign:
        raise ConfigError(
            f"{location} holds other files than predictions, such as {foreign[0]}, which writing there could delete. "
            f"Earlier predictions are part files with a column {' or '.join(map(repr, sorted(markers)))}. Choose "
            "another output path, or move those files."
        )


def _is_affected(name: str, column: str, value: str | None) -> bool:
    """Return whether a partitioned write could replace a file, or whether readers would combine the file with it."""
    folder, slash, _ = name.partition("/")
    if not (slash and "=" in folder):
        is_ignored = folder.startswith(("_", ".")) or re.fullmatch(NEVER_DATA, folder)
        return not is_ignored or folder == "_spark_metadata"  # readers of a stream's output see only the logged files
    if value is None or PART_FILE.fullmatch(name):
        return True
    return not unquote(folder).startswith(f"{column}=") or unquote(folder) == f"{column}={value}"


def _list_partition_columns(name: str) -> list[str]:
    return [unquote(folder.partition("=")[0]) for folder in name.split("/")[:-1]]


def _strip_scheme(path: str) -> str:
    return re.sub(r"^[\w+.-]+:(//[^/]*)?", "", path)


def _resolve_uri(uri: str) -> str:
    """Convert the URI of an input file to a path without a scheme, with its folder's symbolic links resolved."""
    folder, name = posixpath.split(_strip_scheme(unquote(uri)))
    return posixpath.join(os.path.realpath(folder) if uri.startswith("file:") else folder, name)


def _is_input(path: str, inputs: Collection[str]) -> bool:
    # Only one sheet of a workbook and one member of an archive are read, so the output cannot replace them.
    is_container = NOT_ON_SPARK.get(path.lower().rpartition(".")[2]) in ("excel", "zip")
    return path in inputs and is_data_file(path) and not is_container


def _sample_part_files(names: Sequence[str]) -> list[str]:
    """Choose the last file of each of a few Spark jobs. The files of one job have the same columns."""
    last_files = {(match := WRITE_JOB_ID.search(name)) and match[0]: name for name in names}
    files = list(last_files.values())
    return files[:: -1 - len(files) // MAX_INSPECTED_JOBS]


def _has_marker(
    spark: SparkSession | None, location: Location, name: str, markers: Collection[str], has_header: bool
) -> bool:
    """Return whether a part file has one of the marker columns, or has no content that could be lost."""
    file_format = detect_format([name]) or detect_format([name.rpartition(".")[0]])  # without a codec's extension
    if set(markers).intersection(_list_partition_columns(name)) or (file_format == "csv" and not has_header):
        return True
    path = f"{location.path}/{name}"
    head = _read_local_head(path, file_format) if spark is None else _read_head_on_spark(spark, path, file_format)
    if head is None:
        return False
    if file_format in COLUMNAR_FORMATS:
        return not set(markers).isdisjoint(head)
    return not head or any(re.search(rf"(?<!\w){re.escape(marker)}(?!\w)", "\n".join(head)) for marker in markers)


def _read_head_on_spark(spark: SparkSession, path: str, file_format: str | None) -> list[str] | None:
    """Return the column names of a columnar file, the first lines of a text file, or None if it is unreadable."""
    from sparkdl.read.spark.location import escape_glob, to_url
    from sparkdl.spark.errors import SPARK_ERRORS

    url = escape_glob(to_url(spark, path))
    try:
        if file_format in COLUMNAR_FORMATS:
            return spark.read.load(url, file_format).columns
        return [row[0] for row in spark.read.text(url).head(1 if file_format == "csv" else INSPECTED_LINES)]
    except SPARK_ERRORS:
        return None


def _read_local_head(path: str, file_format: str | None) -> list[str] | None:
    """Do what `_read_head_on_spark` does, without Spark."""
    try:
        if file_format == "orc":
            from pyarrow import orc

            return list(orc.ORCFile(path).schema.names)
        if file_format in COLUMNAR_FORMATS:
            return list(pq.read_schema(path).names)
        with io.TextIOWrapper(pa.input_stream(path), "utf-8", "replace") as text:
            return list(islice(text, 1 if file_format == "csv" else INSPECTED_LINES))
    except OSError, pa.ArrowException:
        return None
