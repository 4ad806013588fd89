"""Reading retraining data from Hive-style folders with one subfolder per partition, such as `day=2013-02-01`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.types import StructField, StructType

from sparkdl._base.versions import from_arrow_type
from sparkdl.config.retraining import LakeConfig
from sparkdl.data import DataInfo
from sparkdl.data.spec import DataSpec
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.base import build_listing, group_by_partition, name_null_rows, select_unchanged_files
from sparkdl.lake.sources.expressions import cast_partition_column
from sparkdl.lake.sources.listing import BINARY_FORMATS, list_files, verify_files
from sparkdl.lake.sources.spark_conf import limit_listing_tasks
from sparkdl.read.io.copies import CopyTarget
from sparkdl.read.io.decoding import ENCODING_HELP, LAKE_ENCODING_HELP
from sparkdl.read.io.hive_partitions import infer_partition_types, parse_partition_values
from sparkdl.read.io.options import FORMAT_NAMES
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.file_options import check_file_options
from sparkdl.read.spark.files import read_files
from sparkdl.read.spark.hadoop_fs import anchor_local_path, to_spark_url
from sparkdl.read.spark.location import escape_glob
from sparkdl.read.spark.schema_merge import read_merged
from sparkdl.read.tables.scans import LakeFile
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.files import to_local_path
from sparkdl.storage.hadoop_files import HadoopFiles

# Clusters may skip unreadable files by default, which would silently drop rows that the manifest lists.
STRICT = {"ignoreCorruptFiles": False, "ignoreMissingFiles": False}


class FileSource:
    """Lists and reads the partitions of a folder of data files, in any format that Spark reads.

    See `open_source` for the arguments.
    """

    def __init__(
        self,
        spark: SparkSession,
        lake: LakeConfig,
        wanted: Collection[str] | None = None,
        *,
        spec: DataSpec | None = None,
        info: DataInfo | None = None,
        _copies: CopyTarget | None = None,
    ) -> None:
        assert lake.path is not None
        self._spark = spark
        self._lake = lake
        self._root = anchor_local_path(to_spark_url(lake.path, spark), spark).rstrip("/")
        self._wanted = wanted
        self._spec = spec
        self.info = info
        self._copies = _copies
        if lake.format not in FORMAT_NAMES:  # read_files checks the options of text formats
            check_file_options(spark, lake.format, lake.options)
        self.is_text = lake.format in FORMAT_NAMES
        self._listed: list[tuple[dict[str, str | None], LakeFile]] | None = None
        self._schemas: dict[str, StructType] = {}  # by file path
        self._pinned = set[LakeFile]()

    def list_partitions(self, until: str) -> Manifest:
        listing = build_listing("files", self._lake, until, self.group_files(until))
        files = ((folders[self._lake.partition], file) for folders, file in self._list_files())
        return replace(listing, null_rows=name_null_rows(files))

    def read(self, manifest: Manifest, values: Collection[str], *, columns: Collection[str] | None = None) -> DataFrame:
        assert manifest.until is not None
        groups = self.group_files(manifest.until)
        files = select_unchanged_files(manifest, values, groups, self._root)
        return self._read_files(files)

    def read_all(self, manifest: Manifest) -> DataFrame:
        assert manifest.until is not None
        files = self._list_files()
        if files and all(self._lake.partition in folders for folders, _ in files):
            listed = [file for members in self.group_files(manifest.until).values() for file in members]
            return self._read_files(listed + [file for folders, file in files if folders[self._lake.partition] is None])
        return self._read_files([file for _, file in files])

    def open_files(
        self, manifest: Manifest, value: str
    ) -> tuple[list[LakeFile], Callable[[Sequence[LakeFile]], DataFrame]]:
        """Return the files of a partition, and a function that reads a subset of those files."""
        assert manifest.until is not None
        return self.group_files(manifest.until)[value], self._read_files

    def count_rows(self, manifest: Manifest, values: Collection[str]) -> dict[str, int]:
        """Return each table partition's row count from its Parquet footers, independently of Spark.

        The result is empty unless the files are local Parquet files without reader options. Options may filter out
        files, and each remote footer would cost the driver a request.
        """
        spark = self._spark
        lake = self._lake
        if lake.format != "parquet" or lake.options or is_connect_session(spark):
            return {}
        if HadoopFiles(spark).scheme(self._root) != "file":
            return {}
        assert manifest.until is not None
        root = Path(to_local_path(self._root))
        groups = self.group_files(manifest.until)
        try:
            return {value: sum(pq.read_metadata(root / f.name).num_rows for f in groups[value]) for value in values}
        except OSError, pa.ArrowException:  # for example, encrypted footers that only Spark can read
            return {}

    def verify_reads(self, failure: str = "") -> None:
        if self._pinned:
            verify_files(self._spark, self._root, self._pinned)

    def close(self) -> None:
        self._schemas.clear()

    def _list_files(self) -> list[tuple[dict[str, str | None], LakeFile]]:
        """Return each data file with the partition values in its path. The folder is listed only once."""
        if self._listed is None:
            listed = list_files(self._spark, self._root, format=self._lake.format)
            self._listed = [(parse_partition_values(file.name, Path()), file) for file in listed]
        return self._listed

    def group_files(self, until: str) -> dict[str, list[LakeFile]]:
        """Return the files of each partition up to `until`."""
        name = self._lake.partition
        files = self._list_files()
        for folders, file in files:
            if name not in folders:
                raise DataError(
                    f"{self._root}/{file.name} is not in a folder named {name}=VALUE. Correct lake.partition or, if "
                    f'{name} is a column inside the files, set lake.sql = "SELECT * FROM {{lake}}".'
                )
        return group_by_partition(self._lake, until, ((folders[name], file) for folders, file in files))

    def _read_files(self, files: Sequence[LakeFile]) -> DataFrame:
        """Read files into one DataFrame that includes the partition columns."""
        if not files:
            raise DataError(f"{self._root} has no data files in the requested range. Check lake.path and lake.since.")
        self._pinned.update(files)
        for file in files:
            if not file.bytes and self._lake.format in BINARY_FORMATS:  # Spark would silently skip it
                raise DataError(
                    f"{self._root}/{file.name} is empty, probably from an interrupted write. Rewrite or delete it."
                )
        paths = [escape_glob(f"{self._root}/{file.name}") for file in files]
        name = self._lake.partition
        with limit_listing_tasks(self._spark):
            df = self._read_csv_or_json(paths) if self.is_text else self._read_binary_format_files(paths)
        if not any(name in folders for folders, _ in self._list_files()):
            return df
        return df.withColumn(name, cast_partition_column(quote_column(name), df.schema[name].dataType, self._lake.type))

    def _read_csv_or_json(self, paths: Sequence[str]) -> DataFrame:
        options = {"ignoreMissingFiles": False, **self._lake.options, "basePath": self._root}
        name = self._lake.partition
        text = [name] if name in self._list_files()[0][0] else []
        request: dict[str, Any] = {"spec": self._spec, "info": self.info, "text_columns": text, "_copies": self._copies}
        try:
            return read_files(self._spark, paths, self._lake.format, options, **request)
        except DataError as error:
            error.args = (str(error).replace(ENCODING_HELP, LAKE_ENCODING_HELP),)
            raise

    def _read_binary_format_files(self, paths: Sequence[str]) -> DataFrame:
        options = {**STRICT, **self._lake.options, "basePath": self._root}
        name = self._lake.partition
        values = [folders for folders, _ in self._list_files()]
        text = [name]
        if self._copies is not None and self.info is not None:
            text += self._copies.list_text_folders(values, self.info.spec.required_columns)
        kinds = infer_partition_types(values, text)
        folders = [StructField(n, from_arrow_type(k)) for n, k in kinds.items()]
        return read_merged(self._spark, self._lake.format, paths, options, folders, self._wanted, self._schemas)
