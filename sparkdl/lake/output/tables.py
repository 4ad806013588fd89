"""Deciding whether an output is a table, and which writer can replace the requested rows in one transaction."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from importlib.util import find_spec
from typing import Any

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from sparkdl._base.credentials import redact
from sparkdl.api.filesystem import get_active_session
from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.output.connector import CONFLICT, pin_table, require_pinned_rows, write_delta_path, write_named_table
from sparkdl.lake.output.delta import DeltaWriter, find_unwritable_features, is_removable
from sparkdl.lake.output.partitions import REFUSED_OVERWRITE
from sparkdl.lake.output.pins import Pins
from sparkdl.read.spark import tables as spark_tables
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.spark.files import read_files
from sparkdl.read.spark.location import find_catalog_table, is_in_catalog_namespace, locate, to_url
from sparkdl.read.tables import options as table_options
from sparkdl.read.tables.iceberg_metadata import is_hadoop_table
from sparkdl.read.tables.session_settings import resolve_for_deltalake
from sparkdl.spark.errors import SPARK_ERRORS, summarize_error
from sparkdl.storage.location import Location
from sparkdl.storage.pinning import build_conflict

TABLE_FORMATS = ("delta", "iceberg")
DELTALAKE_OPTIONS = f"{table_options.LIBRARY_OPTIONS['delta']}|compression"
GENERATED_KEYS = {"delta.generationExpression", "delta.identity.start"}  # of a column's metadata


@dataclass(frozen=True)
class TableOutput:
    """A Delta or Iceberg table to write to, which may not exist yet.

    Attributes:
        format: "delta" or "iceberg".
        target: The table's folder, or its name in the session's catalog.
        options: Options of the writer.
    """

    spark: SparkSession
    format: str
    target: Location | str
    options: Mapping[str, Any] = field(repr=False)

    def __str__(self) -> str:
        return str(self.target)

    def read(self) -> DataFrame:
        """Return the current rows of the table."""
        if self.can_use_connector():
            return self.spark.table(self._get_name())
        assert isinstance(self.target, Location)
        return read_files(self.spark, self.target.path, self.format, self._select_storage_settings())

    def list_generated_columns(self) -> set[str]:
        """Return the lowercase names of the generated columns of a Delta table that is written by path.

        The set is empty without the `deltalake` package, because only it exposes these columns.
        """
        if self.format != "delta" or isinstance(self.target, str) or not find_spec("deltalake"):
            return set()
        with suppress(ConfigError, DataError):  # a table that only the connector can open
            table = create_delta_writer(self.target, self._select_storage_settings()).open_table()
            fields = [] if table is None else table.schema().fields
            return {field.name.lower() for field in fields if field.metadata.keys() & GENERATED_KEYS}
        return set()

    def _select_storage_settings(self) -> dict[str, Any]:
        others = table_options.find_unknown_options(self.options, table_options.LIBRARY_OPTIONS["delta"])
        return {name: value for name, value in self.options.items() if name not in others}

    def exists(self) -> bool:
        """Return whether the table exists."""
        return self.spark.catalog.tableExists(self.target) if isinstance(self.target, str) else self.target.is_table

    def prefers_deltalake(self, rows: DataFrame | None = None) -> bool:
        """Return whether deltalake supports the table, the options and `rows`, or else is the only writer."""
        if not self.can_use_connector():
            return True
        if self.format != "delta" or isinstance(self.target, str) or not find_spec("deltalake"):
            return False
        unknown = table_options.find_unknown_options(self.options, DELTALAKE_OPTIONS)
        if unknown != table_options.find_unknown_options(unknown, table_options.CONNECTOR_WRITE_OPTIONS["delta"]):
            return False
        try:
            table = self._create_delta_writer().open_table()
        except DataError:  # for example, a feature or a file system that only the connector supports
            return False
        if find_unwritable_features(table, rows):
            return False
        return table is None or all(map(is_removable, table.get_add_actions().column("path").to_pylist()))

    def can_use_connector(self) -> bool:
        """Return whether the session's connector can write the table. deltalake's storage settings rule it out."""
        if isinstance(self.target, Location) and self.format == "delta":
            unknown = table_options.find_unknown_options(self.options, table_options.CONNECTOR_WRITE_OPTIONS["delta"])
            if unknown != table_options.find_unknown_options(unknown, DELTALAKE_OPTIONS):
                return False
        return spark_tables.has_connector(self.spark, self.format)

    def require_earlier_predictions(self, markers: Collection[str]) -> None:
        """Raise ConfigError if the table has rows but no column among `markers`. A schema option overrides this."""
        columns = {name.lower() for name in self.schema.names}
        changes_schema = any(re.fullmatch("(merge|overwrite)-?schema", name, re.IGNORECASE) for name in self.options)
        if columns and columns.isdisjoint(map(str.lower, markers)) and not changes_schema and self._has_rows():
            raise ConfigError(
                f"The table {self.target} holds other data than predictions: it has no column "
                f"{' or '.join(map(repr, sorted(markers)))}. Writing there would delete its rows. "
                "Choose another output."
            )

    def _has_rows(self) -> bool:
        if self.can_use_connector():
            return not self.read().isEmpty()
        return bool(self._create_delta_writer().open_table().file_uris())

    def _create_delta_writer(self) -> DeltaWriter:
        assert isinstance(self.target, Location)
        return create_delta_writer(self.target, self.options)

    def pin(self, *, in_place: bool = False, prefer_deltalake: bool = False) -> Pins:
        """Pin the table's current version. `in_place` says that the rows to write are read from this table."""
        if prefer_deltalake or not self.can_use_connector():
            table = self._create_delta_writer().open_table()
            return Pins() if table is None else Pins(version=str(table.version()), delta=table)
        if not self.schema.names:
            may_exist = self.exists() or any(re.match(r"d?fs\.", name) for name in self.options)
            return Pins(version="" if may_exist else None)  # only the writer receives such credentials
        with translate_spark_errors():
            return pin_table(self.spark, self._get_name(), self.format, in_place)

    def check(self, rows: DataFrame, partition_by: Sequence[str]) -> None:
        """Raise the errors of `write` that the options and the columns of `rows` reveal, without running a job."""
        if not self.can_use_connector():
            writer = self._create_delta_writer()
            writer.fit_rows(writer.open_table(), vectors_to_arrays(rows), partition_by)
            return
        options = self._translate_connector_options(bool(partition_by))
        if self.format == "iceberg" and not any(name.replace("-", "") == "mergeschema" for name in options):
            self._require_existing_columns(vectors_to_arrays(rows))

    def write(self, rows: DataFrame, partition_by: Sequence[str], input_rows: DataFrame | None, pins: Pins) -> None:
        """Replace the partitions that occur in `rows`, or all rows if `partition_by` is empty, in one transaction.

        `input_rows` are the same rows before scoring. They give the partition values without running the model twice.

        Raises:
            ConfigError: If no available writer supports the table or the options. The table is then unchanged.
            ConflictError: If the rows to replace or the input are no longer as they were pinned.
        """
        rows = vectors_to_arrays(rows)
        if not self.can_use_connector():
            self._create_delta_writer().write(rows, partition_by, pins=pins)
            return
        self.check(rows, partition_by)
        options = self._translate_connector_options(bool(partition_by))
        source = input_rows if input_rows is not None and {*partition_by} <= {*input_rows.columns} else rows
        partitions = source.select(*map(quote_column, partition_by))
        pins.verify_input()
        with translate_spark_errors():
            try:
                if self.format == "delta" and pins.version:
                    rows = require_pinned_rows(rows, self._get_name(), partitions, options, pins)
                if not self._write_delta_path(rows, partition_by, options, pins):
                    write_named_table(rows, self._get_name(), self.format, partitions, options, pins.version)
            except SPARK_ERRORS as e:
                if CONFLICT.search(str(e)):
                    raise build_conflict(str(self.target), "another commit came first") from e
                if not isinstance(e, AnalysisException):
                    raise
                raise DataError(f"The rows do not fit {self.target}, which is unchanged: {summarize_error(e)}") from e
        pins.verify_input()  # a connector reads and commits in one call

    def _write_delta_path(
        self, rows: DataFrame, partition_by: Sequence[str], options: Mapping[str, str], pins: Pins
    ) -> bool:
        """Write a Delta table by its path. Return False for other tables, or if Spark refuses a dynamic overwrite."""
        if not (isinstance(self.target, Location) and self.format == "delta"):
            return False
        url = to_url(self.spark, self.target.path)
        try:
            write_delta_path(rows, url, partition_by, options, "error" if pins.version is None else "overwrite")
        except SPARK_ERRORS as e:
            # If the user's options select the rows, a condition on `partition_by` would replace other ones.
            if not partition_by or "replacewhere" in options or not REFUSED_OVERWRITE.search(str(e)):
                raise
            if pins.version is not None:
                return False
            rows.write.format("delta").options(**options).partitionBy(*partition_by).save(url)
        return True

    def _require_existing_columns(self, rows: DataFrame) -> None:
        """Raise ConfigError if `rows` has columns that the table lacks. Iceberg would add them in a separate commit."""
        existing = {name.lower() for name in self.schema.names}
        new = [f"{name} {type_name}" for name, type_name in rows.dtypes if name.lower() not in existing]
        if existing and new:
            raise ConfigError(
                f"The Iceberg table {self.target} lacks columns of the output. Add them with ALTER TABLE ... ADD "
                f"COLUMNS ({', '.join(new)}), or choose another output."
            )

    def _get_name(self) -> str:
        if isinstance(self.target, str):
            return self.target
        url = to_url(self.spark, self.target.path)
        if self.format == "iceberg":
            return spark_tables.name_hadoop_table(self.spark, url)
        return f"delta.`{url.replace('`', '``')}`"

    @cached_property
    def schema(self) -> StructType:
        """The table's columns. Empty if the table does not exist yet."""
        if not self.exists():
            return StructType()
        if not self.can_use_connector():
            table = self._create_delta_writer().open_table()
            return StructType() if table is None else StructType.fromJson(json.loads(table.schema().to_json()))
        try:
            return spark_tables.read_catalog_table(self.spark, self._get_name(), {}).schema
        except DataError:  # a Delta log without a commit, or credentials that only the writer receives
            return StructType()

    def _translate_connector_options(self, is_partitioned: bool) -> dict[str, str]:
        given = table_options.to_text_options(self.options).items()
        options = {name if "." in name else name.lower(): value for name, value in given}
        for name in ("partitionoverwritemode", "overwrite-mode"):
            if is_partitioned and options.pop(name, "dynamic").lower() != "dynamic":
                raise ConfigError(f"With partition columns, the option {name} must be dynamic. Remove the option.")
        unknown = table_options.find_unknown_options(options, table_options.CONNECTOR_WRITE_OPTIONS[self.format])
        subject = f"The writer of {self.target}"
        if isinstance(self.target, str):
            refused = options.keys() & {"replacewhere", "partitionoverwritemode", "overwriteschema"}
            table_options.reject_options(refused, subject)
        options = table_options.drop_unknown_table_options(options, unknown, subject, writing=True)
        if self.format == "iceberg" and "compression" in options:
            options["compression-codec"] = options.pop("compression")
        return options


def find_table_output(
    spark: SparkSession, path: str, output_format: str, options: Mapping[str, Any]
) -> TableOutput | None:
    """Return the table that writing to `path` would create or change, or None if the output is not such a table.

    An existing table keeps its own format. The default format, "parquet", is compatible with any table.

    Raises:
        ConfigError: If the path is inside a table, or writing would damage a table or hide other files.
    """
    name = _find_table_name(spark, path, output_format)
    if name is not None:
        exists = find_catalog_table(spark, name) is not None
        if not exists and output_format not in TABLE_FORMATS:
            raise ConfigError(
                f"The catalog has no table {name}. Pass --output-format delta or iceberg to create the table, or write "
                f"./{name} for a folder."
            )
        table_format = spark_tables.get_provider(spark, name) if exists else output_format
        _require_table_format(f"The table {name}", table_format, output_format)
        _require_iceberg_connector(spark, name, table_format)
        return TableOutput(spark, table_format, name, options)
    location = locate(spark, path, options)
    if location.table is None and output_format not in TABLE_FORMATS:
        return None
    table_format = output_format if location.table is None else location.table.format
    if location.is_table and table_format == output_format and table_format not in TABLE_FORMATS:
        return None  # the user named that format's connector
    require_room_for_table(location, table_format)
    _require_table_format(str(location), table_format, output_format)
    _require_iceberg_connector(spark, path, table_format)
    if table_format == "iceberg" and location.is_table:
        _require_writable_by_path(spark, location)
    return TableOutput(spark, table_format, location, options)


def _require_writable_by_path(spark: SparkSession, location: Location) -> None:
    if not is_hadoop_table(location.read_iceberg_log()[0]):
        raise ConfigError(
            f"A catalog manages the Iceberg table {location}, and would not see a write to its folder. Pass the "
            "table's name in the session's catalog instead."
        )
    hadoop_table = spark_tables.name_hadoop_table(spark, to_url(spark, location.path))
    original = spark_tables.describe_table(spark, hadoop_table, "Location")
    if locate(spark, original).path != location.path:
        raise ConfigError(
            f"The Iceberg table {location} is a copy of {redact(original)}, where new data files would be written. "
            "Choose another output."
        )


def _find_table_name(spark: SparkSession, path: str, output_format: str) -> str | None:
    """Return `path` if it names a catalog table, existing or new, and not a folder.

    A name without a dot means a folder, unless the format is "iceberg" and the catalog has such a table.
    """
    if "." not in path:
        return find_catalog_table(spark, path) if output_format == "iceberg" else None
    return path if is_in_catalog_namespace(spark, path) else None


def require_room_for_table(location: Location, table_format: str) -> None:
    """Raise ConfigError unless a path is free or is a table of the given format."""
    if location.kind == "inside_table":
        location.require_outside_tables()
    is_same_format = location.table is not None and location.table.format == table_format
    if location.kind not in ("missing", "empty") and not is_same_format:
        raise ConfigError(
            f"{location} is not empty and not a{'n' * (table_format == 'iceberg')} {table_format.capitalize()} table. "
            "Choose another output path."
        )


def _require_table_format(table: str, table_format: str, output_format: str) -> None:
    if table_format not in TABLE_FORMATS:
        raise ConfigError(
            f"{table} has the format {table_format or 'view'!r}, but predictions can be written only to Delta and "
            "Iceberg tables. Choose another output."
        )
    if output_format not in (table_format, "parquet"):
        raise ConfigError(
            f"{table} has the format {table_format!r}; got the output format {output_format!r}. Remove "
            "--output-format, or choose another output."
        )


def _require_iceberg_connector(spark: SparkSession, path: str, table_format: str) -> None:
    if table_format == "iceberg" and not spark_tables.has_connector(spark, "iceberg"):
        raise ConfigError(
            f"Writing to the Iceberg table {path} requires Iceberg's Spark connector. Add iceberg-spark-runtime to the "
            "session, or choose another output."
        )


def create_delta_writer(location: Location, options: Mapping[str, Any]) -> DeltaWriter:
    """Create the deltalake writer for a table's folder. Raises ConfigError for an option that it cannot apply."""
    advice = "Other options need Delta's Spark connector, which takes storage settings from the Spark configuration."
    options = table_options.to_text_options(options)
    unknown = table_options.find_unknown_options(options, DELTALAKE_OPTIONS)
    subject = f"deltalake, which writes {location},"
    options = table_options.drop_unknown_table_options(options, unknown, subject, advice, writing=True)
    uri, settings = resolve_for_deltalake(get_active_session(), location.path, options, writes=True)
    settings |= options
    codec = settings.pop("compression", "snappy").lower()
    return DeltaWriter(uri, settings, "none" if codec == "uncompressed" else codec)


def vectors_to_arrays(rows: DataFrame) -> DataFrame:
    """Convert Spark ML vector columns to arrays, which other readers of a table understand."""
    vectors = {name: convert_vector(quote_column(name)) for name, type_name in rows.dtypes if type_name == "vector"}
    return rows.select(*(vectors.get(name, quote_column(name)).alias(name) for name in rows.columns))


def convert_vector(column: Column) -> Column:
    """Convert a column of Spark ML vectors to arrays."""
    from pyspark.ml.functions import vector_to_array  # slow to import: it loads pandas and SciPy

    return F.when(column.isNotNull(), vector_to_array(column))
