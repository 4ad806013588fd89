"""Reading of folders of images or documents through Spark's binaryFile source, and of tables that name images."""

from __future__ import annotations

import json
import posixpath
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
from pyspark.sql import Column, DataFrame, DataFrameReader, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.credentials import redact
from sparkdl._base.versions import create_dataframe
from sparkdl.columns.vision.values import MEDIA_NAME
from sparkdl.data.info import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.read.io import image_files
from sparkdl.read.io.decoding import decode_document
from sparkdl.read.io.files import list_local_folder, sample_table
from sparkdl.read.io.options import TEXT_FORMATS
from sparkdl.read.layouts import contents
from sparkdl.read.layouts.examples import Examples, can_train, list_examples, list_files, list_telling_columns
from sparkdl.read.layouts.matching import Listing, find_wrapper
from sparkdl.read.layouts.named_files import SAMPLE_NAMES, may_have_files
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.hadoop_fs import get_session_filesystem, to_spark_url
from sparkdl.read.spark.location import escape_glob
from sparkdl.spark.errors import SPARK_ERRORS
from sparkdl.spark.jobs import is_connect_session
from sparkdl.spark.session import use_driver_python
from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.filesystems import is_remote, open_filesystem
from sparkdl.storage.location import Location

CONTENT_KEY = "sparkdl.file_content"  # column metadata that marks the bytes of a folder's images
KEY = "_sparkdl_key"
VALUE = "_sparkdl_value"
MAX_DOCUMENT_BYTES = 1 << 20  # a larger file is taken for a table, since it could only be read as a whole


def _find_storage(spark: SparkSession, path: str) -> Files | None:
    """Return the file system of a path, or None for a glob or over Spark Connect, where only Spark can list it."""
    if is_connect_session(spark):
        return None
    storage = get_session_filesystem(path, spark)
    return storage if set("*?[{").isdisjoint(path) or storage.exists(path) else None


def describe_path(spark: SparkSession, path: str) -> tuple[Listing | None, Files | None]:
    """Return the listing of a folder of images or documents, and the folder's file system. Either may be None."""
    path = to_spark_url(path, spark)
    storage = _find_storage(spark, path)
    if storage is not None and contents.is_table_folder(Location(storage, path)):
        return None, None
    with suppress(*SPARK_ERRORS, OSError):  # reading the data reports it
        return _list_folder(spark, path, storage, {}), storage
    return None, None


def _list_folder(
    spark: SparkSession, path: str, storage: Files | None, options: Mapping[str, Any], columns: Collection[str] = ()
) -> Listing | None:
    """Return the `Listing` of a folder or glob pattern, or None if it holds table files.

    Without `storage`, text files are assumed to be tables.
    """

    def read_head(name: str) -> bytes:
        file = f"{root}/{name}"
        if storage is None or storage.size(file) > MAX_DOCUMENT_BYTES:
            return contents.TABLE_HEAD
        return storage.read_bytes(file)[: contents.HEAD_BYTES]

    def read_image(url: str) -> bytes:
        return bytes(spark.read.format("binaryFile").load(escape_glob(url)).collect()[0].content)

    if isinstance(storage, LocalFiles):
        return list_local_folder(path, columns)
    if storage is not None and (location := Location(storage, path)).entries:
        root = location.path.rstrip("/")
        paths = list_files(storage, root)
    else:
        source = spark.read.format("binaryFile").options(**options).option("recursiveFileLookup", True)
        root, paths = _split_root(path, list(map(unquote, source.load(path).inputFiles())))
        paths = [name for name in paths if not contents.is_litter(name)]
    kind = contents.detect_contents(list(filter(contents.may_be_table, paths)), read_head, columns)
    read = read_image if storage is None else storage.read_bytes
    return None if kind is None else Listing(root, paths, kind, sample_table, read)


def read_folder(
    spark: SparkSession,
    path: str,
    options: Mapping[str, Any],
    spec: DataSpec | None,
    info: DataInfo | None,
    expected_columns: Collection[str],
    *,
    file_format: str | None,
) -> DataFrame | str | None:
    """Read the images or documents in a folder, with their classes or masks.

    `file_format` is the format of the folder's top-level files. With binaryFile, that source's columns are kept, and
    partitioned folders are left to Spark.

    Returns:
        A DataFrame of the files, the path of a table file that lists them, or None if the folder holds other data.
    """
    is_declared = file_format is not None and file_format not in TEXT_FORMATS
    encoding = options.get("encoding")
    options = {key: value for key, value in options.items() if key != "encoding"}
    source = spark.read.format("binaryFile").options(**options)
    if is_declared and len(source.load(path).columns) > len(("path", "modificationTime", "length", "content")):
        return None
    storage = None if options else _find_storage(spark, path)
    listing = _list_folder(spark, path, storage, options, list_telling_columns(spec, info, expected_columns))
    if listing is None or (is_declared and listing.contents not in contents.MEDIA):
        return None
    if file_format in TEXT_FORMATS and not can_train(listing, spec, info, expected_columns):
        return None  # such as plots below a table
    examples = list_examples(listing, storage, spec, info, expected_columns)
    if not isinstance(examples, Examples):
        return examples
    pattern = path if storage is None else None
    if pattern and not options:
        _require_no_hidden_files(spark, pattern, examples.labels)
    rows = _join_labels(spark, source.option("recursiveFileLookup", True), pattern, examples, listing)
    metadata = {CONTENT_KEY: True} if examples.labels_are_paths else {}
    labels = [F.col(VALUE).alias(examples.label, metadata=metadata)] if examples.label else []
    if is_declared and (examples.feature == "content" or not image_files.list_image_columns(None, info)):
        return rows.select("path", "modificationTime", "length", "content", *labels)
    content = F.col("content").alias(examples.feature, metadata={CONTENT_KEY: True})
    if listing.contents == contents.TEXTS:
        content = _decode_documents(rows, encoding, info.csv.get("encoding") if info else None).alias(examples.feature)
    return rows.select(F.col("path").alias("file" if examples.feature == "path" else "path"), content, *labels)


def resolve_path_columns(rows: DataFrame, table_path: str, spec: DataSpec | None, info: DataInfo | None) -> DataFrame:
    """Replace image and mask names by full paths, in each column whose first values name files beside the table."""
    names = image_files.list_file_columns(spec, info)
    fields = [f for f in rows.schema if f.name in names and isinstance(f.dataType, T.StringType | T.IntegralType)]
    for field in fields if fields and may_have_files(table_path) else ():
        column = quote_column(field.name)
        text = column.cast("string")
        is_relative = ~text.rlike(r"^(/|[\w+.-]+:/)")
        sample = [value for (value,) in rows.where(is_relative).select(column).take(SAMPLE_NAMES)]
        files = image_files.locate_column(table_path, field.name, sample, spec, info)
        if files is None or (files.paths is None and all(files.resolve(name) == name for name in sample)):
            continue
        columns = list(map(quote_column, rows.columns))
        relative = F.when(is_relative & text.rlike(f"{MEDIA_NAME.pattern}$"), text)
        if files.paths is not None:
            table = pa.table({KEY: list(files.paths), VALUE: list(files.paths.values())})
            rows = rows.join(F.broadcast(create_dataframe(rows.sparkSession, table)), text == F.col(KEY), "left")
            relative = F.col(VALUE)
        resolved = F.coalesce(F.concat(F.lit(f"{files.folder}/"), relative), text)
        rows = rows.withColumn(field.name, resolved).select(*columns).withMetadata(field.name, field.metadata)
    return rows


def _join_labels(
    spark: SparkSession, source: DataFrameReader, pattern: str | None, examples: Examples, listing: Listing
) -> DataFrame:
    """Load the files of `examples`, with each file's class name or mask bytes in the column `VALUE`."""

    def load(paths: Collection[str]) -> DataFrame:
        segments = F.split("path", "/+")
        relative = F.array_join(F.slice(segments, len(re.split("/+", examples.root)) + 1, F.size(segments)), "/")
        files = source.load(pattern or _list_folders_to_load(examples.root, paths))
        if hidden := [f"{examples.root}/{path}" for path in paths if re.search(r"(^|/)_[^/=]*$", path)]:
            files = files.unionByName(_load_hidden_files(spark, hidden), allowMissingColumns=True)
        return files.withColumn(KEY, relative)

    labels = examples.labels
    rows = load(labels)
    if listing.contents in contents.MEDIA and not (examples.labels_are_paths or listing.masks):
        # A constant map by folder needs neither a job nor a join, whose size Spark could not estimate.
        # It would also label the masks in a folder.
        by_folder = {path[: path.rfind("/") + 1]: label for path, label in labels.items()}
        classes = F.from_json(F.lit(json.dumps(by_folder)), "map<string, string>")
        folder = F.regexp_replace(KEY, "[^/]+$", "")
        name = contents.FILE_NAMES[listing.contents].pattern
        rows = rows.where(F.col("path").rlike(f"(?:{name})$") & F.map_contains_key(classes, folder))
        return rows.withColumn(VALUE, classes[folder])
    table = pa.table({KEY: list(labels), VALUE: pa.array(labels.values(), pa.string())})
    rows = rows.join(F.broadcast(create_dataframe(spark, table)), KEY)
    if not examples.labels_are_paths:
        return rows
    masks = load(list(filter(None, labels.values()))).select(KEY, F.col("content").alias(VALUE))
    return rows.drop(KEY).withColumnRenamed(VALUE, KEY).join(masks, KEY, "left")


def _load_hidden_files(spark: SparkSession, paths: Sequence[str]) -> DataFrame:
    """Read files that Spark's data sources skip, such as _DSC0001.JPG, with `open_filesystem` on the executors."""
    use_driver_python(spark)
    read = F.udf(lambda path: open_filesystem(path).read_bytes(path), "binary", useArrow=False)
    urls = [path if is_remote(path) else f"file:{path}" for path in paths]
    files = create_dataframe(spark, pa.table({"path": urls, KEY: paths})).select("path", read(KEY).alias("content"))
    return files.withColumn("length", F.length("content").cast("long"))


def _require_no_hidden_files(spark: SparkSession, path: str, listed: Collection[str]) -> None:
    """Raise DataError if Spark's listing of a folder or pattern has left out files whose names start with _."""
    endings = {posixpath.splitext(name)[1] for name in listed}
    name = f"_*{{{','.join(sorted({case(each) for each in endings for case in (str, str.lower, str.upper)}))}}}"
    folder, _, last = path.rstrip("/").rpartition("/")
    beside = [f"{folder}/{name if last == '*' else f'_{last}'}"] if last.startswith("*") else []
    for pattern in (*beside, *(f"{folder}/{last}/{'*/' * depth}{name}" for depth in range(3))):
        with suppress(*SPARK_ERRORS):  # which Spark raises if nothing matches
            spark.read.format("binaryFile").load(pattern).inputFiles()
            raise DataError(
                f"Spark skips the files {redact(pattern)}, because their names start with _. Rename them, or pass "
                "their folder without a pattern, in a session other than Spark Connect."
            )


def _list_folders_to_load(root: str, paths: Collection[str]) -> list[str]:
    """Return the URLs from which Spark loads `paths`. Folders starting with _ are listed, or Spark would skip them."""
    hidden = {folder[0] for path in paths if (folder := re.match(r"(.*/)?_[^/=]*/", path))}
    folders = {find_wrapper(list(paths)), *hidden} if len(paths) > 1 else paths
    url = root if is_remote(root) else f"file:{root}"
    return [escape_glob(f"{url}/{folder}") for folder in sorted(folders)]


def _decode_documents(rows: DataFrame, encoding: str | None, fallback: str | None) -> Column:
    """Return a column of the decoded documents."""
    use_driver_python(rows.sparkSession)
    decode = F.udf(lambda data, path: decode_document(data, redact(path), encoding, fallback), "string", useArrow=False)
    return decode("content", "path")


def _split_root(path: str, uris: Sequence[str]) -> tuple[str, list[str]]:
    """Split file URIs into the URI of the requested folder `path` and the sorted paths relative to that folder."""
    common = find_wrapper(uris).split("/")[:-1]
    name = path.rstrip("/").rpartition("/")[2]
    root = "/".join(common[: len(common) - (common[::-1].index(name) if name in common else 0)])
    return root, sorted(uri[len(root) + 1 :] for uri in uris)
