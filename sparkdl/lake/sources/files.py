"""Folders of files with a subfolder for each partition, `day=2013-02-01`, as Hive and Spark write them."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_type
from pyspark.sql.types import StringType, StructField, StructType

from sparkdl.config.retraining import LakeConfig
from sparkdl.data.io.hive_partitions import partition_types, partition_values
from sparkdl.data.spark.columns import named_column
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.base import LakeFile, by_partition, partition_of
from sparkdl.lake.sources.by_name import Alike, Inference, groups_of, united
from sparkdl.lake.sources.columns import typed_column
from sparkdl.lake.sources.listing import list_files
from sparkdl.lake.sources.settings import listed_quickly

__all__ = ["FileSource"]

CSV = {"header": True, "inferSchema": True, "enforceSchema": False}  # the last: columns are held against each header
WHOLE = ("parquet", "orc", "avro")  # formats of which no file is empty; Spark passes over one that is
GLOB = re.compile(r"([\\{}\[\]*?])")


class FileSource:
    """Files of any format that Spark reads, listed once. wanted: the columns that are needed; None for all."""

    def __init__(self, spark: SparkSession, lake: LakeConfig, wanted: Collection[str] | None = None) -> None:
        assert lake.path is not None
        self._spark, self._lake, self._root, self._wanted = spark, lake, lake.path.rstrip("/"), wanted
        self._listed: list[tuple[dict[str, str | None], LakeFile]] | None = None
        self._schemas: dict[str, StructType] = {}  # of files that were looked into

    def manifest(self, until: str) -> Manifest:
        """See LakeSource."""
        partitions = tuple(partition_of(value, files) for value, files in self._partitions(until).items())
        return Manifest("files", self._lake.type, partitions, self._lake.since, until)

    def read(self, seen: Manifest, values: Collection[str]) -> DataFrame:
        """See LakeSource."""
        assert seen.until is not None
        there, digests = self._partitions(seen.until), {p.value: p.digest for p in seen.partitions}
        for value in values:
            if value not in there or partition_of(value, there[value]).digest != digests[value]:
                raise DataError(f"partition {value} of {self._root} has changed since it was listed. Start again.")
        return self._rows([file for value in values for file in there[value]])

    def everything(self, seen: Manifest) -> DataFrame:
        """See LakeSource."""
        assert seen.until is not None
        files = self._files()
        if files and all(self._lake.partition in folders for folders, _ in files):
            return self._rows([file for held in self._partitions(seen.until).values() for file in held])
        return self._rows([file for _, file in files])

    def close(self) -> None:
        """See LakeSource."""

    def _files(self) -> list[tuple[dict[str, str | None], LakeFile]]:
        """All files, with the values of their folders, as they were when they were first asked for."""
        if self._listed is None:
            listed = list_files(self._spark, self._root)
            self._listed = [(partition_values(file.name, Path()), file) for file in listed]
        return self._listed

    def _partitions(self, until: str) -> dict[str, list[LakeFile]]:
        name, files = self._lake.partition, self._files()
        for folders, file in files:
            if name not in folders:
                raise DataError(
                    f"{self._root}/{file.name} does not lie in a folder {name}=VALUE. Correct lake.partition; or, if "
                    f'{name} is a column of the files, say lake.sql = "SELECT * FROM {{lake}}".'
                )
        return by_partition(self._lake, until, ((folders[name], file) for folders, file in files))

    def _rows(self, files: Sequence[LakeFile]) -> DataFrame:
        """What these files hold, and the columns of their folders."""
        if not files:
            raise DataError(f"{self._root} holds no files to read.")
        for file in files:
            if not file.bytes and self._lake.format in WHOLE:
                raise DataError(
                    f"{self._root}/{file.name} is empty: its writer was cut off. Write it again, or delete it."
                )
        paths = [GLOB.sub(r"\\\1", f"{self._root}/{file.name}") for file in files]
        options = {**(CSV if self._lake.format == "csv" else {"mergeSchema": True}), **self._lake.options}
        reader = self._spark.read.format(self._lake.format).options(**options)
        name, kind = self._lake.partition, self._lake.type
        kinds = partition_types([folders for folders, _ in self._files()], (name,))
        folders = [StructField(n, from_arrow_type(k)) for n, k in kinds.items()]

        def infer(paths: Sequence[str]) -> StructType:
            found = reader.load(list(paths)).schema
            return StructType([field for field in found if field.name not in kinds])

        def load(group: Alike) -> DataFrame:
            based = self._spark.read.format(self._lake.format).options(**options, basePath=self._root)
            return based.schema(StructType([*group.schema, *folders])).load(list(group.files))

        with listed_quickly(self._spark):
            df = united(self._alike(paths, infer), load, self._wanted)
        return df.withColumn(name, typed_column(named_column(name), StringType(), kind)) if name in kinds else df

    def _alike(self, paths: Sequence[str], infer: Inference) -> list[Alike]:
        """The files by their columns; each is looked into once."""
        if unknown := [path for path in paths if path not in self._schemas]:
            self._schemas |= {path: group.schema for group in groups_of(unknown, infer) for path in group.files}
        groups: dict[int, list[str]] = {}
        for path in paths:
            groups.setdefault(id(self._schemas[path]), []).append(path)
        return [Alike(tuple(held), self._schemas[held[0]]) for held in groups.values()]
