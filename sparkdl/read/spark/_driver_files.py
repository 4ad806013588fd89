"""Reading on the driver, for the files that Spark has no reader for: Excel, Feather, zip, xz and lists of images."""

from __future__ import annotations

import codecs
import os
from collections.abc import Sequence
from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, SparkSession

from sparkdl._base.credentials import redact
from sparkdl._base.versions import create_dataframe
from sparkdl.errors import DataError
from sparkdl.read.io import files as io_files
from sparkdl.read.io.arrow import to_spark_compatible_type
from sparkdl.read.io.options import EXTENSIONS, detect_format
from sparkdl.read.io.unpacking import NOT_ON_SPARK
from sparkdl.read.spark.hadoop_fs import get_session_filesystem
from sparkdl.storage.files import LocalFiles, to_local_path
from sparkdl.storage.filesystems import is_remote

MAX_DRIVER_BYTES = 256 << 20  # the JVM holds a copy, and has 1 GiB by default
REMEDY = "Unpack or convert the data to Parquet or CSV"


def has_byte_order_mark(path: str) -> bool:
    """Return whether a file is on the driver's disk and starts with a UTF-8 byte-order mark, which Hadoop skips."""
    if not os.path.isfile(path):
        return False
    with io_files.list_data_files(path, "csv")[0].open() as content:
        return content.head.startswith(codecs.BOM_UTF8)


def inspect_files(
    spark: SparkSession, paths: Sequence[str], declared: str | None, has_listing_options: bool
) -> tuple[str | None, bool]:
    """Return the format of the files if it is known, and whether the driver must read them.

    Only one local file, or the first file of a local folder, is opened. Elsewhere the extension decides.

    Raises:
        DataError: If neither Spark nor the driver can read the files.
    """
    named = detect_format(paths, declared)
    if declared is not None and named not in (*EXTENSIONS.values(), *NOT_ON_SPARK.values()):
        return named, False  # a connector, or a format such as binaryFile
    if len(paths) == 1 and not has_listing_options and _is_on_driver(spark, paths[0]):
        is_file = os.path.isfile(to_local_path(paths[0]))
        try:
            files = io_files.list_data_files(paths[0], declared) if is_file or declared is None else []
        except DataError:  # Spark reports empty folders and nested tables
            files = []
        is_columnar = not is_file and detect_format(file.path for file in files) in ("parquet", "orc", "avro")
        if files and (not is_columnar or io_files.lists_image_folder(files)):
            chosen = io_files.choose_format(files, declared)
            if is_file and chosen == "parquet" and _is_small_with_float16(files[0].path):
                return chosen, True
            return chosen if is_file else named or chosen, io_files.find_format_that_spark_lacks(files) is not None
    for path in paths:
        file_format = NOT_ON_SPARK.get(path.lower().rpartition(".")[2])
        if file_format and declared is None and not _is_on_driver(spark, path):
            if not is_remote(path) and len(paths) == 1 and not set("*?[{").intersection(path):
                raise DataError(
                    f"{path} is not on the driver's disk, where {file_format} files are read. Check the path."
                )
            raise DataError(
                f"{redact(path)} is in the {file_format} format, which Spark does not read. {REMEDY}, or pass one file "
                "or folder on the driver's disk."
            )
    return named, False


def create_dataframe_on_driver(spark: SparkSession, files: io_files.FileDataset, name: str) -> DataFrame:
    """Read all rows into the driver's memory and pass them to Spark."""
    batches = []
    size = 0
    for batch in files.batches():
        batches.append(batch)
        size += batch.nbytes
        if size > MAX_DRIVER_BYTES:
            raise DataError(
                f"Spark does not read the format of {name}, and the driver reads at most {MAX_DRIVER_BYTES >> 20} MiB "
                f'for it. {REMEDY}. To train without Spark, which has no such limit, set training.backend = "threads".'
            )
    schema = pa.schema([(field.name, to_spark_compatible_type(field.type)) for field in files.schema])
    return create_dataframe(spark, pa.Table.from_batches(batches, files.schema).cast(schema, safe=False))


def _is_small_with_float16(path: str) -> bool:
    """Return whether a Parquet file has a float16 column, which Spark cannot read, and fits into the driver."""
    with suppress(OSError, pa.ArrowException):  # left to Spark
        return os.path.getsize(path) < MAX_DRIVER_BYTES // 8 and pa.float16() in pq.read_schema(path).types
    return False


def _is_on_driver(spark: SparkSession, path: str) -> bool:
    if is_remote(path) or not os.path.exists(to_local_path(path)):
        return False
    return isinstance(get_session_filesystem(path, spark), LocalFiles)
