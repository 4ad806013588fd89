"""Reading of Parquet files with types that pandas and PyArrow write but Spark rejects, such as nanosecond timestamps.

One such column makes Spark's schema inference fail. Spark does read the file with an explicit schema, so the schema is
built from the file's footer. Nanoseconds are read as integers and truncated to microseconds, times of day become
strings, UUIDs are read as binary, and the other columns are skipped. No setting of the session changes, which matters
because DataFrames are lazy.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import Column, DataFrame, DataFrameReader, SparkSession
from pyspark.sql import functions as F
from pyspark.sql import types as T

from sparkdl._base.credentials import redact
from sparkdl._base.logs import inform
from sparkdl._base.spark_settings import read_setting
from sparkdl._base.versions import from_arrow_type
from sparkdl.columns.kinds.base import MAX_EXACT_INTEGER
from sparkdl.errors import DataError
from sparkdl.read.io.arrow import get_logical_type, is_list, to_spark_compatible_type
from sparkdl.read.io.copies import build_loss_error
from sparkdl.read.io.periods import get_period
from sparkdl.read.io.stored_metadata import is_row_number, list_index_levels, select_own_metadata
from sparkdl.read.io.warnings import get_reader_logger
from sparkdl.read.names import select_fields
from sparkdl.read.spark.columns import EPOCH, quote_column, quote_name
from sparkdl.read.spark.input_plan import InputPlan
from sparkdl.read.spark.location import escape_glob, to_display_path
from sparkdl.spark.jobs import is_connect_session
from sparkdl.storage.hadoop_files import HadoopFiles

log = get_reader_logger(__name__)

TYPE_ERROR = re.compile("Illegal Parquet type|Parquet type not|UNSUPPORTED_TIME_TYPE|DECIMAL_PRECISION_EXCEEDS_MAX")
# Parquet's logical types, as PyArrow prints them.
UNREADABLE_TYPE = re.compile(r"Float16")
REJECTED_TYPE = re.compile(rf"{UNREADABLE_TYPE.pattern}|Time\(|Timestamp\(.*nanoseconds|UUID")
MAX_PRECISION = 38
OMIT_HELP = 'If it is not a feature, train with exclude=["{}"], or predict with --keep and the other columns.'
MICROSECOND = "INTERVAL '0.000001' SECOND"
MAGIC = b"PAR1"
TRAILER_BYTES = 8  # a file ends with its footer, the footer's length and MAGIC

# Keys of column metadata in the schemas that `read_rejected_schemas` returns.
STORED = "sparkdl.stored"  # the column as Spark can read it, with integers for nanosecond timestamps
CLOCK = "sparkdl.clock"  # the microseconds per unit of the integers that hold a time of day
UNREADABLE = "sparkdl.unreadable"  # the column's Arrow type and a file that has it


def is_rejected_type_error(error: BaseException) -> bool:
    """Return whether Spark failed to infer a schema because of a Parquet type that it does not support."""
    return TYPE_ERROR.search(str(error)) is not None


def read_rejected_schemas(spark: SparkSession, paths: Sequence[str]) -> dict[str, T.StructType]:
    """Build a schema for `load_with_schema` for each Parquet file that has a type that Spark rejects.

    Args:
        spark: Session whose file systems hold the files.
        paths: Files, with glob characters escaped as for Spark's readers.

    Returns:
        The schemas by path. Equal schemas are one object. Ordinary and corrupt files are left to Spark.
    """
    has_local_times = read_setting(spark, "spark.sql.parquet.inferTimestampNTZ.enabled", "true").lower() == "true"
    distinct: dict[tuple[str, ...], T.StructType] = {}
    schemas = {}
    for path, footer in _read_footers(spark, paths):
        try:
            parquet = pq.read_metadata(pa.BufferReader(MAGIC + footer)).schema
            arrow = parquet.to_arrow_schema()
        except OSError, pa.ArrowException:
            continue
        leaves = list(parquet)
        if not any(REJECTED_TYPE.match(str(leaf.logical_type)) or leaf.precision > MAX_PRECISION for leaf in leaves):
            continue
        key = (*(f"{field.name} {field.type}" for field in arrow), *(leaf.physical_type for leaf in leaves))
        if key not in distinct:
            distinct[key] = _convert_schema(arrow, iter(leaves), path, has_local_times)
        schemas[path] = distinct[key]
    return schemas


def check_integer_units(spark: SparkSession, paths: Sequence[str], trained: Mapping[str, str]) -> None:
    """Raise DataError unless the durations and periods that Spark reads as integers have one unit per column.

    `trained` maps the columns to check to a model's unit or frequency, or to "". The footers of all `paths` are read
    only if the first or the last has such a column.
    """

    def list_units(files: Sequence[str]) -> Iterator[tuple[str, str, str]]:
        for path, schema in _read_schemas(spark, files):
            for field in select_fields(schema, trained):
                if unit := field.type.unit if pa.types.is_duration(field.type) else get_period(field):
                    yield path, field.name, unit

    known = {name: (unit, "the training data or data.columns") for name, unit in trained.items() if unit}
    for path, name, unit in list_units(paths if any(list_units(sorted({*paths[:1], *paths[-1:]}))) else ()):
        shown = redact(_unescape_glob(path))
        expected, source = known.setdefault(name, (unit, shown))
        if unit != expected:
            raise DataError(
                f"Spark reads column {name!r} as integers, so they must have one unit; got {unit!r} in {shown} and "
                f"{expected!r} in {source}. Rewrite the file with that unit, or read it without Spark."
            )


def list_file_headers(spark: SparkSession, uris: Iterable[str]) -> dict[str, tuple[str, ...]]:
    """Return the column names of Parquet files by the paths that messages show."""
    paths = {escape_glob(unquote(uri)): to_display_path(uri) for uri in uris}
    return {paths[path]: tuple(schema.names) for path, schema in _read_schemas(spark, list(paths))}


def require_stored_values(rows: DataFrame) -> None:
    """Raise ConfigError if rewriting Parquet files from Spark's `rows` would lose a column, digits or metadata."""
    spark = rows.sparkSession
    paths = sorted(escape_glob(unquote(uri)) for uri in rows.inputFiles())
    columns = {name.lower() for name in rows.columns}
    in_nanoseconds: dict[str, list[str]] = {}
    floats, long_integers = set[str](), set[str]()
    footers = dict(_read_footers(spark, paths))
    for path in paths:
        try:
            file = pq.read_metadata(pa.BufferReader(MAGIC + footers.get(path, b"")))
        except (OSError, pa.ArrowException) as error:  # Spark may be set to ignore corrupt files
            raise build_loss_error(f"{redact(_unescape_glob(path))}, which cannot be read") from error
        schema = file.schema.to_arrow_schema()
        for key in select_own_metadata(schema):
            raise build_loss_error(f"the metadata {key.decode(errors='replace')!r}, which Spark cannot write")
        for name, level in list_index_levels(schema, partial(int, file.num_rows)).items():
            if level and not is_row_number(level):
                raise build_loss_error(f"the pandas RangeIndex {name!r}, which Spark cannot read")
        for field in schema:
            is_changed = get_period(field) or re.search(r"(duration|time\d\d)\[", str(field.type))
            if is_changed or field.name.lower() not in columns:
                raise build_loss_error(f"the type {field.type} of column {field.name!r}, which Spark cannot write")
        for i, leaf in enumerate(file.schema):
            if leaf.physical_type in ("FLOAT", "DOUBLE"):
                floats.add(leaf.path.lower())
            elif leaf.physical_type == "INT64" and leaf.logical_type.type in ("NONE", "INT"):
                ranges = (file.row_group(group).column(i).statistics for group in range(file.num_row_groups))
                if any(r is None or (r.has_min_max and max(-r.min, r.max) > MAX_EXACT_INTEGER) for r in ranges):
                    long_integers.add(leaf.path.lower())
            elif re.match(r"Timestamp\(.*nanoseconds", str(leaf.logical_type)):
                in_nanoseconds.setdefault(leaf.path, []).append(path)
    if rounded := floats & long_integers:
        raise build_loss_error(f"digits of the large integers in column {min(rounded)!r}, which also has floats")
    for name, files in in_nanoseconds.items():
        stored = spark.read.schema(T.StructType().add(name, T.LongType())).parquet(*files)
        is_nested = name.lower() not in columns
        if is_nested or not stored.where(quote_column(name) % 1000 != 0).isEmpty():
            raise build_loss_error(f"the nanoseconds of column {name!r}, which Spark cannot write")


def read_footer_schema(df: DataFrame, name: str) -> pa.Schema:
    """Return the schema of a DataFrame's first Parquet file, or an empty one if the query computes the column."""
    plan = InputPlan(df, [name])
    sources = re.findall(rf"(\S+) AS {re.escape(name)}#", plan.text)
    is_stored = all(re.fullmatch(rf"\[?{re.escape(name)}#\d+", source) for source in sources)
    paths = sorted(escape_glob(unquote(url)) for url in plan.files if is_stored and url.endswith(".parquet"))
    return next((schema for _, schema in _read_schemas(df.sparkSession, paths[:1])), pa.schema([]))


def skip_unreadable_columns(schemas: Sequence[T.StructType], required: Collection[str]) -> list[T.StructType]:
    """Remove the columns that Spark cannot read in some file from all schemas, so that none is partly null.

    Raises:
        DataError: If such a column is `required`.
    """
    found = {f.name: f.metadata[UNREADABLE] for schema in schemas for f in schema if UNREADABLE in f.metadata}
    for name, description in found.items():
        problem = f"Spark cannot read its type, {description}"
        if name in required:
            raise DataError(
                f"column {name!r} is needed, but {problem}. Write it as float32, a timestamp or text. "
                + OMIT_HELP.format(name)
            )
        inform(log, "Skipping the unused column %r, because %s", name, problem)
    return [T.StructType([field for field in schema if field.name not in found]) for schema in schemas]


def load_with_schema(reader: DataFrameReader, schema: T.StructType, paths: Iterable[str]) -> DataFrame:
    """Load files with a schema that Spark has inferred or that `read_rejected_schemas` has built."""
    stored = [
        T.StructField.fromJson(f.metadata[STORED] | {"name": f.name}) if STORED in f.metadata else f for f in schema
    ]
    df = reader.schema(T.StructType(stored)).load(list(paths))
    converted = {}
    for field, source in zip(schema, stored, strict=True):
        column = quote_column(field.name)
        if CLOCK in field.metadata:
            time = F.expr(EPOCH) + F.expr(MICROSECOND) * F.floor(column.cast("long") * field.metadata[CLOCK])
            converted[field.name] = F.date_format(time, "HH:mm:ss.SSSSSS")
        elif STORED in field.metadata:
            converted[field.name] = _convert_nanoseconds(column, source.dataType, field.dataType)
    return df.withColumns(converted) if converted else df


def _convert_schema(arrow: pa.Schema, leaves: Iterator[Any], path: str, has_local_times: bool) -> T.StructType:
    """Convert a file's Arrow schema. `leaves` yields its Parquet columns, which are in depth-first order."""
    unreadable: list[pa.DataType] = []

    def convert(kind: pa.DataType) -> tuple[T.DataType, T.DataType]:
        """Return the type that Spark reads, and the type after `_convert_nanoseconds`."""
        kind = get_logical_type(kind)
        if pa.types.is_struct(kind):
            members = [[T.StructField(field.name, each) for each in convert(field.type)] for field in kind]
            return T.StructType([pair[0] for pair in members]), T.StructType([pair[1] for pair in members])
        if pa.types.is_map(kind):
            keys = convert(kind.key_type)
            items = convert(kind.item_type)
            return T.MapType(keys[0], items[0]), T.MapType(keys[1], items[1])
        if is_list(kind):
            elements = convert(kind.value_type)
            return T.ArrayType(elements[0]), T.ArrayType(elements[1])
        leaf = next(leaves)
        is_int96 = leaf.physical_type == "INT96"  # which PyArrow reports as nanoseconds without a zone
        if pa.types.is_timestamp(kind):
            time = T.TimestampType() if is_int96 or kind.tz or not has_local_times else T.TimestampNTZType()
            return T.LongType() if kind.unit == "ns" and not is_int96 else time, time
        if pa.types.is_time(kind) and leaf.path == field.name:
            metadata[CLOCK] = {"ms": 1000, "us": 1, "ns": 0.001}[kind.unit]
            return T.LongType() if kind.bit_width == 64 else T.IntegerType(), T.StringType()
        if pa.types.is_time(kind) or UNREADABLE_TYPE.match(str(leaf.logical_type)) or leaf.precision > MAX_PRECISION:
            unreadable.append(kind)
            return T.NullType(), T.NullType()
        plain = _convert_plain_type(kind)
        return plain, plain

    schema = T.StructType()
    for field in arrow:
        unreadable.clear()
        metadata: dict[str, Any] = {}
        stored, final = convert(field.type)
        if unreadable:
            metadata[UNREADABLE] = f"{field.type} in {redact(_unescape_glob(path))}"
        elif stored != final:
            metadata[STORED] = T.StructField(field.name, stored).jsonValue()
        schema.add(field.name, final, metadata=metadata)
    return schema


def _convert_plain_type(kind: pa.DataType) -> T.DataType:
    """Return the type that Spark reads from a Parquet column of this Arrow type."""
    if pa.types.is_null(kind):
        return T.IntegerType()
    return T.LongType() if pa.types.is_duration(kind) else from_arrow_type(to_spark_compatible_type(kind))


def _convert_nanoseconds(column: Column, stored: Any, final: T.DataType) -> Column:
    """Convert the integers in a column of the type `stored` that are timestamps in the type `final`."""
    if stored == final:
        return column
    if isinstance(final, T.StructType):
        result = column
        for source, field in zip(stored, final, strict=True):
            member = _convert_nanoseconds(column.getField(field.name), source.dataType, field.dataType)
            result = result.withField(quote_name(field.name), member)
        return result
    if isinstance(final, T.ArrayType):
        return F.transform(column, lambda value: _convert_nanoseconds(value, stored.elementType, final.elementType))
    if isinstance(final, T.MapType):
        column = F.transform_keys(column, lambda key, _: _convert_nanoseconds(key, stored.keyType, final.keyType))
        types = stored.valueType, final.valueType
        return F.transform_values(column, lambda _, value: _convert_nanoseconds(value, *types))
    microseconds = F.call_function("div", column, F.lit(1000))
    if isinstance(final, T.TimestampType):
        return F.timestamp_micros(microseconds)
    # A cast from an instant would apply the session's time zone.
    return F.expr(EPOCH) + F.expr(MICROSECOND) * microseconds


def _read_schemas(spark: SparkSession, paths: Sequence[str]) -> Iterator[tuple[str, pa.Schema]]:
    """Yield each file's path and schema. Corrupt files are left out, because Spark reports them."""
    for path, footer in _read_footers(spark, paths) if paths else ():
        with suppress(OSError, pa.ArrowException):
            yield path, pq.read_schema(pa.BufferReader(MAGIC + footer))


def _read_footers(spark: SparkSession, paths: Sequence[str]) -> Iterator[tuple[str, bytes]]:
    """Yield each file's path and its bytes from the start of the footer. Files without a footer may be left out."""
    if is_connect_session(spark):
        yield from _read_footers_on_executors(spark, paths)
        return
    hadoop = HadoopFiles(spark)
    jvm: Any = spark._jvm
    read = jvm.org.apache.commons.io.IOUtils.toByteArray
    for path in paths:
        name = _unescape_glob(path)
        filesystem = hadoop.get_filesystem(name)
        file = hadoop.to_hadoop_path(name)
        end = filesystem.getFileStatus(file).getLen() - TRAILER_BYTES
        with closing(filesystem.open(file)) as stream:
            stream.seek(max(0, end))
            trailer = read(stream)
            length = int.from_bytes(trailer[:4], "little")
            if trailer.endswith(MAGIC) and length <= end:
                stream.seek(end - length)
                yield path, read(stream)


def _read_footers_on_executors(spark: SparkSession, paths: Sequence[str]) -> Iterator[tuple[str, bytes]]:
    """Read footers over Spark Connect, whose client may not reach the files. Spark has to read each whole file."""
    files = spark.read.format("binaryFile").option("recursiveFileLookup", True).load(list(paths))
    digits = ", ".join(f"hex(substring(content, {position}, 1))" for position in (-5, -6, -7, -8))
    length = f"try_cast(conv(concat({digits}), 16, 10) + {TRAILER_BYTES} AS INT)"
    footers = files.selectExpr("path", f"substring(content, -{length})").collect()
    for path in paths:
        suffix = posixpath.normpath("/" + re.sub(r"^[\w+.-]+:", "", _unescape_glob(path)).lstrip("/"))
        yield path, next((bytes(footer or b"") for url, footer in footers if url.endswith(suffix)), b"")


def _unescape_glob(path: str) -> str:
    return re.sub(r"\\(.)", r"\1", path)
