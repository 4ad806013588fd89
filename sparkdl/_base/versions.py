"""Supported Python and Spark versions, and conversions from Arrow that give the same result in each of them.

This module must stay importable on unsupported interpreters, so that `check_supported_versions` can report them. It
imports PySpark and PyArrow only inside functions.
"""

from __future__ import annotations

import os
import re
import sys
import warnings
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from sparkdl.errors import ConfigError, MissingDependencyError

if TYPE_CHECKING:
    import pyarrow as pa
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.types import DataType, StructType


PYTHON = (3, 14)
SPARK = (4, 1)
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


def ignore_pandas_warning() -> None:
    """Hide PySpark's warning about pandas 3 where starting a session or an Arrow function causes it.

    The filter goes last, so that the user's own filters take precedence.
    """
    text = "PySpark does not yet fully support pandas >= 3.0.0"
    modules = r"pyspark\.(sql\.pandas\.functions|sql\.connect\.utils|testing\.utils)"
    warnings.filterwarnings("ignore", text, FutureWarning, modules, append=True)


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


def check_cluster_versions(release: str, python: tuple[int, int]) -> None:
    """Check a cluster's Spark release, such as "4.3.0", and its Python version.

    Raises:
        ConfigError: If one of them is unsupported.
    """
    spark = tuple(map(int, release.split(".")[:2]))
    if not SPARK <= spark < FIRST_UNSUPPORTED_SPARK:
        raise ConfigError(
            f"sparkdl requires Spark >={_format_version(SPARK)},<{_format_version(FIRST_UNSUPPORTED_SPARK)}; "
            f"got {release}. Pass the cluster's version as --spark."
        )
    if python < PYTHON:
        raise ConfigError(
            f"sparkdl requires Python {_format_version(PYTHON)} or newer; got {_format_version(python)}. "
            "Pass another interpreter as --python."
        )


def _format_version(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))


def create_dataframe(spark: SparkSession, table: pa.Table, schema: StructType | None = None) -> DataFrame:
    """Create a DataFrame from an Arrow table. By default, timestamps without a zone become TIMESTAMP_NTZ."""
    schema = from_arrow_schema(table.schema) if schema is None else schema
    if not table.num_rows:
        return spark.createDataFrame([], schema)
    return spark.createDataFrame(table.rename_columns(schema.names).cast(to_arrow_schema(schema)), schema)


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
    from pyspark.sql.pandas.types import from_arrow_type as convert

    return convert(arrow_type, prefer_timestamp_ntz=True)
