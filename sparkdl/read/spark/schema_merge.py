"""Union of files whose schemas differ, matching columns by name and widening their types."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import reduce
from typing import Any, NamedTuple

from pyspark.errors import PySparkException
from pyspark.sql import DataFrame, DataFrameReader, SparkSession
from pyspark.sql.types import DataType, DoubleType, IntegerType, StructField, StructType

from sparkdl._base.logs import inform
from sparkdl._base.versions import from_arrow_type, to_arrow_schema
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import find_common_type
from sparkdl.read.names import select_sources, unify_spellings
from sparkdl.read.spark.columns import is_case_sensitive, quote_column
from sparkdl.read.spark.parquet_types import (
    OMIT_HELP,
    is_rejected_type_error,
    load_with_schema,
    read_rejected_schemas,
    skip_unreadable_columns,
)
from sparkdl.spark.errors import SPARK_ERRORS, summarize_error

log = logging.getLogger(__name__)

# Spark's error classes for a column whose type differs between files, and in Spark 4.1 for one whose letter case does.
MERGE_ERRORS = ("CANNOT_MERGE_SCHEMAS", "COLUMN_ALREADY_EXISTS")

Inference = Callable[[Sequence[str]], StructType]  # infers the merged schema of a list of files


class SchemaGroup(NamedTuple):
    """Files that agree on the type of every column they share, and their merged schema."""

    files: tuple[str, ...]
    schema: StructType


def read_merged(
    spark: SparkSession,
    file_format: str,
    paths: Sequence[str],
    options: Mapping[str, Any],
    folders: Sequence[StructField],
    required_columns: Collection[str] | Callable[[Sequence[str]], Collection[str]] | None,
    schemas: dict[str, StructType],
) -> DataFrame:
    """Read Parquet or ORC files whose schemas may differ, or have types that Spark rejects.

    Args:
        spark: Session to read with.
        file_format: Spark's name for the format.
        paths: Files, with glob characters escaped.
        options: Reader options, with the "basePath" of `folders`.
        folders: The partition columns.
        required_columns: See `union_by_name`. A function selects them from all columns.
        schemas: The known schemas by path. Those that this call infers are added, in place.

    Raises:
        DataError: If a file is corrupt, or a required column is unreadable or has incompatible types.
    """

    def open_reader(settings: Mapping[str, Any]) -> DataFrameReader:
        return spark.read.format(file_format).options(**{"mergeSchema": True, **settings})

    def infer_unknown_schemas() -> None:
        reader = open_reader({key: value for key, value in options.items() if key != "basePath"})
        if unknown := [path for path in paths if path not in schemas]:
            groups = group_by_schema(unknown, lambda files: reader.load(list(files)).schema)
            schemas.update({path: group.schema for group in groups for path in group.files})

    def load(group: SchemaGroup) -> DataFrame:
        return load_with_schema(open_reader(options), StructType([*group.schema, *folders]), group.files)

    try:
        infer_unknown_schemas()
    except DataError as error:
        if not is_rejected_type_error(error.__cause__ or error):
            raise
        try:
            schemas |= read_rejected_schemas(spark, [path for path in paths if path not in schemas])
        except SPARK_ERRORS as e:
            raise DataError(summarize_error(e)) from e
        infer_unknown_schemas()
    members: dict[int, list[str]] = {}
    for path in paths:
        members.setdefault(id(schemas[path]), []).append(path)
    distinct = [schemas[files[0]] for files in members.values()]
    spellings = {} if is_case_sensitive(spark) else unify_spellings([schema.names for schema in distinct])
    partitions = {field.name for field in folders}
    fields = ([f for f in schema if f.name not in partitions] for schema in distinct)
    stored = [
        StructType([StructField(spellings.get(f.name, f.name), f.dataType, True, f.metadata) for f in own])
        for own in fields
    ]
    names = {name for schema in stored for name in schema.names}
    wanted = required_columns(sorted(names)) if callable(required_columns) else required_columns
    required = None if wanted is None else select_sources(names, wanted)
    readable = skip_unreadable_columns(stored, required or ())
    return union_by_name(list(map(SchemaGroup, map(tuple, members.values()), readable)), load, required)


def is_merge_error(error: BaseException) -> bool:
    """Return whether Spark failed because it cannot merge the schemas of several files."""
    return any(name in str(error) for name in MERGE_ERRORS)


def group_by_schema(files: Sequence[str], infer: Inference) -> list[SchemaGroup]:
    """Split files into groups whose schemas Spark can merge.

    The list is bisected until merging succeeds. That takes few steps, because types change rarely and then stay
    changed.

    Raises:
        DataError: If a file is corrupt.
    """
    try:
        return [SchemaGroup(tuple(files), infer(files))]
    except SPARK_ERRORS as e:
        if not is_merge_error(e) or len(files) < 2:
            raise DataError(summarize_error(e)) from e
    middle = len(files) // 2
    groups = dict[str, SchemaGroup]()
    for group in (*group_by_schema(files[:middle], infer), *group_by_schema(files[middle:], infer)):
        same = groups.get(group.schema.json(), SchemaGroup((), group.schema))
        groups[group.schema.json()] = SchemaGroup(same.files + group.files, group.schema)
    return list(groups.values())


def union_by_name(
    groups: Sequence[SchemaGroup],
    load: Callable[[SchemaGroup], DataFrame],
    required_columns: Collection[str] | None = None,
) -> DataFrame:
    """Load each group of files and union the results, casting columns to their widest type.

    A column without values in some files takes the type that it has in the others.

    Raises:
        DataError: If one of `required_columns` (any column, if None) has incompatible types. Other such columns are
            dropped.
    """
    if len(groups) == 1:
        return load(groups[0])
    types = _merge_types(groups)
    conflicts = {name for name, data_type in types.items() if data_type is None}
    if required_columns is not None:
        conflicts &= {*required_columns}
    for name in conflicts:
        typed = [group for group in groups if not _is_untyped(name, group, load)]
        types[name] = _merge_types(typed)[name]
    for name in [name for name, data_type in types.items() if data_type is None]:
        if required_columns is None or name in required_columns:
            raise DataError(f"{_describe_type_conflict(name, groups)} {OMIT_HELP.format(name)}")
        inform(log, "Skipping the unused column %r: %s", name, _describe_type_conflict(name, groups))
        del types[name]
    frames = [_cast_to_common_schema(load(group), group.schema, types) for group in groups]
    union = reduce(lambda one, other: one.unionByName(other, allowMissingColumns=True), frames)
    return union.select(*map(quote_column, dict.fromkeys([*types, *union.columns])))


def _merge_types(groups: Sequence[SchemaGroup]) -> dict[str, DataType | None]:
    """Return the widest type of each column, or None if its types are incompatible."""
    types: dict[str, DataType | None] = {}
    for group in groups:
        for field in group.schema:
            known = types.get(field.name, field.dataType)
            types[field.name] = None if known is None else _find_common_type(known, field.dataType)
    return types


def _is_untyped(name: str, group: SchemaGroup, load: Callable[[SchemaGroup], DataFrame]) -> bool:
    """Return whether a column has no values and the type that pandas or pyarrow then gives it.

    Spark reads Parquet's null type as int, and pandas fills a missing column with NaN, which is written as double.
    """
    if name not in group.schema.names or not isinstance(group.schema[name].dataType, IntegerType | DoubleType):
        return False
    return load(group).where(quote_column(name).isNotNull()).isEmpty()


def _cast_to_common_schema(df: DataFrame, schema: StructType, types: dict[str, DataType | None]) -> DataFrame:
    """Cast columns to their common types, and drop untyped ones. Keep the partition columns."""
    file_types = {field.name: field.dataType for field in schema}
    columns = []
    for name, own in file_types.items():
        if (common := types.get(name)) is not None and _find_common_type(own, common) is not None:
            # A cast would match the fields of structs by position. The union matches them by name.
            is_kept = own == common or "struct<" in own.simpleString()
            columns.append(quote_column(name) if is_kept else quote_column(name).cast(common).alias(name))
    return df.select(*columns, *(quote_column(name) for name in df.columns if name not in file_types))


def _find_common_type(a: DataType, b: DataType) -> DataType | None:
    if a == b:
        return a
    try:
        one, other = (to_arrow_schema(StructType([StructField("", k)])).field(0).type for k in (a, b))
    except PySparkException:
        return None
    both = find_common_type(one, other)
    return None if both is None else from_arrow_type(both)


def _describe_type_conflict(name: str, groups: Sequence[SchemaGroup]) -> str:
    """Build the error message for a column with incompatible types, naming one file per type."""
    having = (group for group in groups if name in group.schema.names)
    examples = {group.schema[name].dataType.simpleString(): group.files[0] for group in having}
    conflict = " and ".join(f"{data_type} in {file}" for data_type, file in examples.items())
    return f"column {name!r} is {conflict}. Rewrite the files so that their types are compatible."
