"""Matching the column types of Spark predictions to those of an existing output."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.output.connector import match_partitions
from sparkdl.lake.output.folders import WRITE_JOB_ID
from sparkdl.lake.output.tables import TableOutput
from sparkdl.lake.sources.spark_conf import limit_listing_tasks
from sparkdl.read.io.copies import ORIGINAL, CopyTarget, map_copied_columns
from sparkdl.read.io.hive_partitions import parse_partitions
from sparkdl.read.io.options import detect_format
from sparkdl.read.io.values import MISSING_MARKERS
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.location import escape_glob, locate, to_url
from sparkdl.read.spark.schema_merge import group_by_schema
from sparkdl.read.tables.opening import COLUMNAR_FORMATS
from sparkdl.storage.location import PART_FILE, Location

# Type -> the types that hold all its values. A text file gives the narrowest type that fits one day's rows.
WIDER_TYPES = {"tinyint": ("smallint", "int", "bigint"), "smallint": ("int", "bigint"), "int": ("bigint", "double")}
CONVERTIBLE_TYPES = (
    T.NumericType | T.StringType,
    T.BooleanType | T.StringType,
    T.DateType | T.TimestampType | T.TimestampNTZType | T.StringType,
)
# The columns that scoring adds by default, which any later job may replace.
SCORED_COLUMN = re.compile(
    r"prediction(_.*)?|probability(_.*)?|top_(labels|probabilities)|attributions|embedding|spans|model_version"
    r"|mean|p\d+(_\d+)?"
)


@dataclass(frozen=True)
class CopiedColumns:
    """Converts the input columns that are copied to a prediction output to the types that the output already has.

    Attributes:
        target: Tells the reader which columns to provide as text too.
        stored: The columns that the output has so far, by their names in lower case.
        output: The table, or the folder whose other partitions will stay. None if all files are replaced.
        casts: The stored type of each column that `fit` has found to convert without loss.
    """

    target: CopyTarget
    stored: Mapping[str, T.DataType]
    output: TableOutput | Location | None
    casts: Mapping[str, T.DataType] = field(default_factory=dict)

    @classmethod
    def find(
        cls, spark: SparkSession, table: TableOutput | None, path: str, file_format: str, partition_by: Sequence[str]
    ) -> CopiedColumns:
        """Look up the columns of a table, or of a folder whose other partitions will stay."""
        stored: dict[str, T.DataType] = {}
        folders: frozenset[str] = frozenset()
        output: TableOutput | Location | None = table
        if table is not None:
            file_format = table.format
            if not any(name.lower() == "overwriteschema" for name in table.options):
                stored = {field.name.lower(): field.dataType for field in table.schema}
        elif partition_by:
            output = locate(spark, path)
            names = _list_part_files(output)
            folders = _find_integer_folders(names)
            stored = _read_types(spark, output, names, file_format)
        text = frozenset(name for name, kind in stored.items() if isinstance(kind, T.StringType))
        target = CopyTarget(file_format, tuple(partition_by), text, frozenset(stored) - text, folders)
        return cls(target, stored, output)

    def select(self, rows: DataFrame, renamed: Mapping[str, str] | None = None) -> DataFrame:
        """Replace parsed columns with their originals, convert them to the stored types, and rename them."""
        if not (self.casts or renamed or any(name.startswith(ORIGINAL) for name in rows.columns)):
            return rows
        columns = []
        for name, source in map_copied_columns(rows.columns).items():
            column = _convert(rows.schema[source], self.casts[name]) if name in self.casts else quote_column(source)
            columns.append(column.alias((renamed or {}).get(name, name)))
        return rows.select(*columns)

    def fit(self, rows: DataFrame, scored: DataFrame, written: Collection[str]) -> CopiedColumns:
        """Check the new rows against the output without scoring them, and return a copy with the `casts`.

        Args:
            rows: The rows before scoring.
            scored: The lazy result of scoring them.
            written: The columns that the output gets.

        Raises:
            ConfigError: If the write would empty a column that has values, or mix formats in a folder.
            DataError: If a value would change, or a folder would have a column of two types.
        """
        rows = self.select(rows)
        fields = [field for field in self.select(scored).schema if field.name in written]
        with translate_spark_errors():
            self._require_no_empty_partition_values(rows)
            fitted = replace(self, casts=self._choose_casts(rows, fields))
            added = {name.lower() for name in written if name not in rows.columns}
            if self.stored and not any(name in added or SCORED_COLUMN.fullmatch(name) for name in self.stored):
                return fitted  # the writer refuses other data than predictions, unless they are the input
            known = {name.lower() for name in (*rows.columns, *written)}
            absent = [name for name in self.stored if name not in known and not SCORED_COLUMN.fullmatch(name)]
            if isinstance(self.output, Location):
                fitted._require_readable_folder(rows, fields)
            if absent:
                fitted._require_no_values(fitted.select(rows), absent)
        return fitted

    def _require_no_empty_partition_values(self, rows: DataFrame) -> None:
        names = [name for name, kind in rows.dtypes if name in self.target.partition_by and kind == "string"]
        for name in () if self.target.format == "iceberg" else names:
            if not rows.where(quote_column(name) == "").isEmpty():
                raise DataError(
                    f"The partition column {name!r} has empty strings, which would become null and replace the "
                    "partition of nulls. Give those rows a value or null, or choose another column for --partition-by."
                )

    def _choose_casts(self, rows: DataFrame, fields: Sequence[T.StructField]) -> dict[str, T.DataType]:
        casts = {}
        for own in fields:
            wanted = self.stored.get(own.name.lower())
            if wanted is None or _are_mergeable(own.dataType, wanted):
                continue
            is_wider = wanted.simpleString() in WIDER_TYPES.get(own.dataType.simpleString(), ())
            if is_wider or (own.name in rows.columns and rows.where(_is_changed(own, wanted)).isEmpty()):
                casts[own.name] = wanted
        return casts

    def _require_readable_folder(self, rows: DataFrame, fields: Sequence[T.StructField]) -> None:
        """Raise an error if the partitions that stay have another format or other types than the new ones."""
        folder = self.output
        assert isinstance(folder, Location)
        file_format = self.target.format
        types = {f.name: self.casts.get(f.name, f.dataType) for f in fields if f.name not in self.target.partition_by}

        def find_error(names: Sequence[str], stored: Mapping[str, T.DataType]) -> Exception | None:
            if formats := {detect_format([name]) for name in names} - {file_format, None}:
                other = formats.pop()
                return ConfigError(
                    f"All partitions of {folder} must have one format; got {file_format}, and earlier ones are "
                    f"{other}. Pass --output-format {other}, or choose another output path."
                )
            for name, kind in types.items():
                if not _are_mergeable(kind, wanted := stored.get(name.lower(), kind)):
                    return DataError(
                        f"column {name!r} has type {kind.simpleString()} in the new rows, which do not fit its type "
                        f"{wanted.simpleString()} in {folder}. Spark could not read such partitions together. Convert "
                        "that column in the earlier partitions, leave it out with --keep, or choose another output."
                    )
            return None

        names = _list_part_files(folder)
        if find_error(names, self.stored) is None:
            return
        replaced = self._list_replaced_files(rows) or ()
        kept = sorted(set(names).difference(replaced))
        stored = _read_types(rows.sparkSession, folder, kept, file_format)
        if (error := find_error(kept, stored)) is not None:
            raise error

    def _list_replaced_files(self, rows: DataFrame) -> list[str] | None:
        """List the output files in the partitions that `rows` will replace.

        Return None if a partition column is not in `rows`, because it comes from the predictions.
        """
        assert isinstance(self.output, Location)
        columns = self.target.partition_by
        if not {*columns} <= {*rows.columns}:
            return None
        values = rows.select(*(quote_column(name).cast("string") for name in columns)).distinct().collect()
        written = set(map(tuple, values))
        names = _list_part_files(self.output)
        return [name for name in names if tuple(parse_partitions(name.split("/")[:-1]).values()) in written]

    def _require_no_values(self, rows: DataFrame, absent: Sequence[str]) -> None:
        """Raise ConfigError if the rows that will be replaced have values in one of the `absent` columns."""
        output = self.output
        assert output is not None
        if isinstance(output, TableOutput):
            absent = list(set(absent) - output.list_generated_columns())
            columns = [name for name in self.target.partition_by if name in rows.columns]
            condition = match_partitions(rows.select(*map(quote_column, columns)), output.options)
            replaced = [] if condition is None else [output.read().where(condition)]
        else:
            names = self._list_replaced_files(rows)
            names = _list_part_files(output) if names is None else names
            replaced = _load_files(rows.sparkSession, output, names, self.target.format)
        for part in replaced:
            for name in (name for name in part.columns if name.lower() in absent):
                if not part.where(quote_column(name).isNotNull()).isEmpty():
                    raise ConfigError(
                        f"The rows to replace in {output} have values in column {name!r}, which the new rows lack. Add "
                        "that column to the input, clear it in those rows first, or choose another output."
                    )


def _list_part_files(folder: Location) -> list[str]:
    return [name for name in folder.contents if PART_FILE.fullmatch(name)]


def _load_files(spark: SparkSession, folder: Location, names: Sequence[str], file_format: str) -> list[DataFrame]:
    """Load a folder's files of a columnar format, as one DataFrame for each group whose types agree."""
    reader = spark.read.format(file_format).option("mergeSchema", True)
    own = [name for name in names if file_format in COLUMNAR_FORMATS and detect_format([name]) == file_format]
    urls = [escape_glob(to_url(spark, f"{folder.path}/{name}")) for name in own]
    with limit_listing_tasks(spark):
        groups = group_by_schema(urls, lambda files: reader.load(list(files)).schema) if urls else []
        return [spark.read.load(list(group.files), file_format, group.schema) for group in groups]


def _read_types(spark: SparkSession, folder: Location, names: Sequence[str], file_format: str) -> dict[str, T.DataType]:
    """Return the types of the columns in a folder's files. The files of one Spark job have the same columns."""
    examples = {match[0] if (match := WRITE_JOB_ID.search(name)) else name: name for name in names}
    with suppress(DataError):  # the writer's checks report a foreign file
        parts = _load_files(spark, folder, list(examples.values()), file_format)
        return {field.name.lower(): field.dataType for part in parts for field in part.schema}
    return {}


def _are_mergeable(own: T.DataType, stored: T.DataType) -> bool:
    """Return whether Spark reads files with these two types together. Structs may differ in their sets of fields."""
    if isinstance(own, T.StructType) and isinstance(stored, T.StructType):
        return all(_are_mergeable(f.dataType, stored[f.name].dataType) for f in own if f.name in stored.names)
    if isinstance(own, T.ArrayType) and isinstance(stored, T.ArrayType):
        return _are_mergeable(own.elementType, stored.elementType)
    arrays = {"vector": "array<double>"}
    return len({arrays.get(kind.simpleString(), kind.simpleString()) for kind in (own, stored)}) == 1


def _is_convertible(own: T.DataType, wanted: T.DataType) -> bool:
    if isinstance(own, T.ArrayType) and isinstance(wanted, T.ArrayType):
        return _is_convertible(own.elementType, wanted.elementType)
    return any(isinstance(own, kinds) and isinstance(wanted, kinds) for kinds in CONVERTIBLE_TYPES)


def _convert(own: T.StructField, wanted: T.DataType) -> Column:
    """Cast the column `own` to the type `wanted`. Values that do not fit become null."""
    return (
        quote_column(own.name).try_cast(wanted) if _is_convertible(own.dataType, wanted) else F.lit(None).cast(wanted)
    )


def _is_changed(own: T.StructField, wanted: T.DataType) -> Column:
    """Build the condition that a value cannot be restored after its conversion. A missing marker may become null."""
    column = quote_column(own.name)
    is_present = ~column.isin(*MISSING_MARKERS) if isinstance(own.dataType, T.StringType) else column.isNotNull()
    if not _is_convertible(own.dataType, wanted):
        return is_present
    return is_present & ~_convert(own, wanted).try_cast(own.dataType).eqNullSafe(column)


def _find_integer_folders(files: Sequence[str]) -> frozenset[str]:
    """Return the partition columns, in lower case, whose values are all integers without leading zeros."""
    pairs = {pair for file in files for pair in parse_partitions(file.split("/")[:-1]).items()}
    others = {name for name, value in pairs if not re.fullmatch(r"0|[1-9]\d*", value or "0")}
    return frozenset(name.lower() for name, _ in pairs if name not in others)
