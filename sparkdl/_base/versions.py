"""Supported Python and Spark versions, and shims for the differences between them.

This is the only module that branches on a version. It must stay importable on unsupported interpreters, so that
`check_supported_versions` can report them, and it imports PySpark and PyArrow only inside functions.
"""

from __future__ import annotations

import os
import re
import sys
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from sparkdl.errors import ConfigError, MissingDependencyError

if TYPE_CHECKING:
    import pyarrow as pa
    from pyspark.sql import Column, DataFrame, SparkSession
    from pyspark.sql.types import DataType, StructType


PYTHON = (3, 14)
SPARK = (3, 5)
FIRST_UNSUPPORTED_SPARK = (5, 0)


def check_supported_versions() -> None:
    """Check the operating system and the Python and PySpark versions. PySpark is optional and is not imported.

    Raises:
        MissingDependencyError: If one of them is unsupported. This is an ImportError.
    """
    if sys.platform == "win32":
        raise MissingDependencyError("sparkdl requires Linux or macOS, but this is Windows. Install it in WSL 2.")
    interpreter = f"{sys.executable or 'the interpreter'} on {os.uname().nodename}"
    if sys.version_info[:2] < PYTHON:
        raise MissingDependencyError(
            f"sparkdl requires Python {_format_version(PYTHON)} or newer, but {interpreter} is Python "
            f"{_format_version(sys.version_info[:2])}. On Spark executors, set PYSPARK_PYTHON to a newer interpreter."
        )
    spark = spark_version()
    if spark is not None and not SPARK <= spark < FIRST_UNSUPPORTED_SPARK:
        raise MissingDependencyError(
            f"sparkdl requires PySpark >={_format_version(SPARK)},<{_format_version(FIRST_UNSUPPORTED_SPARK)}, "
            f"but {interpreter} has PySpark {_format_version(spark)}. Install a supported version."
        )


def spark_version() -> tuple[int, int] | None:
    """Return PySpark's (major, minor) version without importing it, or None if it cannot be determined."""
    spec = find_spec("pyspark")
    read: Any = getattr(None if spec is None else spec.loader, "get_data", None)  # also works inside pyspark.zip
    if spec is None or spec.origin is None or read is None:
        return None
    try:
        text = read(os.path.join(os.path.dirname(spec.origin), "version.py")).decode()
    except OSError:
        return None
    match = re.search(r"__version__[^\"']*[\"'](\d+)\.(\d+)", text)
    return None if match is None else (int(match[1]), int(match[2]))


def list_spark_requirements(release: str, python: tuple[int, int]) -> list[str]:
    """Return the pip requirements that a Spark release such as "3.5.5" adds to sparkdl's own.

    sparkdl's lower bounds for NumPy, pandas and PyArrow are at least those of Spark 3.5 to 4.3.

    Raises:
        ConfigError: If the release is unsupported, or does not run on the version `python`.
    """
    spark = tuple(map(int, release.split(".")[:2]))
    if not SPARK <= spark < FIRST_UNSUPPORTED_SPARK:
        raise ConfigError(
            f"sparkdl requires Spark >={_format_version(SPARK)},<{_format_version(FIRST_UNSUPPORTED_SPARK)}; "
            f"got {release}. Pass the cluster's version as --spark."
        )
    oldest = (3, 11) if spark >= (4, 3) else PYTHON
    newest = (3, 12) if spark < (4, 0) else None  # NumPy 1 supports no later Python
    if not oldest <= python <= (newest or python):
        supported = f"{_format_version(oldest)} {f'to {_format_version(newest)}' if newest else 'or newer'}"
        raise ConfigError(
            f"sparkdl on Spark {release} requires Python {supported}; got {_format_version(python)}. "
            "Pass another interpreter as --python."
        )
    # Spark 3.5 uses names that NumPy 2 removed, and distutils, which only setuptools provides from Python 3.12 on.
    return ["numpy<2", "setuptools"] if spark < (4, 0) else []


def _format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


# Spark 3.5, and changes within 4.x


def _is_spark_3() -> bool:
    import pyspark

    return pyspark.__version__.startswith("3.")


def check_connect_supported() -> None:
    """Raise MissingDependencyError on Spark 3.5, whose Connect client lacks checkpoints and progress reports."""
    if _is_spark_3():
        raise MissingDependencyError(
            "Training over Spark Connect requires Spark 4.0 or newer. On Spark 3.5, use a classic session."
        )


def to_arrow(df: DataFrame) -> pa.Table:
    """Collect a DataFrame as an Arrow table with timestamps in UTC, like `DataFrame.toArrow` in Spark 4."""
    if not _is_spark_3():
        return df.toArrow()
    import pyarrow as pa

    frame: Any = df
    schema, batches = to_arrow_schema(df.schema), frame._collect_as_arrow()
    return pa.Table.from_batches(batches).cast(schema) if batches else schema.empty_table()


def create_dataframe(spark: SparkSession, table: pa.Table, schema: StructType | None = None) -> DataFrame:
    """Create a DataFrame from an Arrow table. By default, timestamps without a zone become TIMESTAMP_NTZ."""
    schema = from_arrow_schema(table.schema) if schema is None else schema
    if not table.num_rows:
        return spark.createDataFrame([], schema)
    table = table.rename_columns(schema.names).cast(to_arrow_schema(schema))
    if not _is_spark_3():
        return spark.createDataFrame(table, schema)
    from pyspark.sql import DataFrame
    from pyspark.sql.pandas.serializers import ArrowStreamSerializer

    # Spark 3.5 only takes pandas, which confuses null with NaN and rounds large integers. Use the Arrow path beneath.
    session: Any = spark
    jvm, batches = session._jvm, table.to_batches(max_chunksize=10_000)
    stream = session._sc._serialize_to_jvm(
        batches, ArrowStreamSerializer(), jvm.PythonSQLUtils.readArrowStreamFromFile, jvm.ArrowIteratorServer
    )
    return DataFrame(jvm.PythonSQLUtils.toDataFrame(stream, schema.json(), session._jsparkSession), spark)


def try_cast(column: Column, data_type: DataType | str) -> Column:
    """Cast a column, with null for values that cannot be converted, like `Column.try_cast` in Spark 4."""
    if not _is_spark_3():
        return column.try_cast(data_type)
    from pyspark import SparkContext
    from pyspark.sql import Column, functions

    # Spark 3.5 has try_cast only in SQL: parse one, then replace its argument.
    jvm: Any = SparkContext._jvm
    source: Any = column
    name = data_type if isinstance(data_type, str) else data_type.simpleString()
    template: Any = functions.expr(f"try_cast(NULL AS {name})")
    cast = template._jc.expr().withNewChildren(jvm.PythonUtils.toSeq([source._jc.expr()]))
    return Column(jvm.org.apache.spark.sql.Column(cast))


def to_arrow_schema(schema: StructType) -> pa.Schema:
    """Convert a Spark schema to Arrow, with timestamps in UTC."""
    from inspect import signature

    from pyspark.sql.pandas.types import to_arrow_schema as convert

    return convert(schema, timezone="UTC") if "timezone" in signature(convert).parameters else convert(schema)


def from_arrow_schema(schema: pa.Schema) -> StructType:
    """Convert an Arrow schema to Spark. See `from_arrow_type`."""
    from pyspark.sql.types import StructField, StructType

    return StructType([StructField(field.name, from_arrow_type(field.type), field.nullable) for field in schema])


def from_arrow_type(arrow_type: pa.DataType) -> DataType:
    """Convert an Arrow type to Spark. Timestamps without a zone become TIMESTAMP_NTZ in every Spark version."""
    import pyarrow as pa
    from pyspark.sql import types as T
    from pyspark.sql.pandas.types import from_arrow_type as convert

    # Spark 3.5 rejects large lists and fixed-size types, at any depth.
    if isinstance(arrow_type, pa.MapType):
        key, item = arrow_type.key_field, arrow_type.item_field
        return T.MapType(from_arrow_type(key.type), from_arrow_type(item.type), item.nullable)
    if isinstance(arrow_type, (pa.ListType, pa.LargeListType, pa.FixedSizeListType)):
        return T.ArrayType(from_arrow_type(arrow_type.value_type), arrow_type.value_field.nullable)
    if pa.types.is_struct(arrow_type):
        return from_arrow_schema(pa.schema(list(arrow_type)))
    if pa.types.is_fixed_size_binary(arrow_type):
        return T.BinaryType()
    return convert(arrow_type, prefer_timestamp_ntz=True)


def is_variant(data_type: DataType) -> bool:
    """Return whether a Spark type is VARIANT, which does not exist in Spark 3.5."""
    return data_type.typeName() == "variant"
