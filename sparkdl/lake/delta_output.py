"""Transactional replacement of one partition of a Delta table."""

from __future__ import annotations

import itertools
import json
import os
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import blake2b
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs
from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, Row
from pyspark.sql import functions as F
from pyspark.sql.types import StructField

from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.credentials import redact
from sparkdl.data.spark.columns import quote_column
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.sources.delta import READER_FEATURES, import_deltalake
from sparkdl.lake.sources.snapshots import reraise_as_data_error
from sparkdl.storage.files import to_local_path
from sparkdl.storage.filesystems import is_remote

__all__ = ["DeltaOutput"]

Field = dict[str, Any]  # a column in Delta's JSON schema, which is also Spark's

FOLDER_PREFIX = "scored-"
CONSTRAINT_PREFIX = "delta.constraints."
# Each is enforced here, needs no action when whole files are replaced, or is rejected if a column uses it.
WRITER_FEATURES = READER_FEATURES | {
    "appendOnly",
    "invariants",
    "checkConstraints",
    "changeDataFeed",
    "generatedColumns",
}
UNSUPPORTED_COLUMNS = {
    "delta.columnMapping.physicalName": "columnMapping",
    "delta.generationExpression": "generatedColumns",
    "delta.identity.start": "identityColumns",
    "__CHAR_VARCHAR_TYPE_STRING": "CHAR and VARCHAR lengths",
}


@dataclass(frozen=True)
class DeltaOutput:
    """Writer for one partition of a Delta table, such as the rows of one day.

    Executors write the data files. The driver then commits all files in a single transaction.

    Attributes:
        path: Location of the table, which is created if necessary.
        column: Partition column.
        value: Partition value.
        writer: Name of the writing application.
        source: Identifies the model and input data. It is logged with `writer` to make repeated writes idempotent.
        options: Storage options for deltalake, such as credentials.
    """

    path: str
    column: str
    value: str
    writer: str
    source: str
    options: Mapping[str, str] = field(default_factory=dict, repr=False)

    def is_up_to_date(self) -> bool:
        """Return whether the table's partition was already written from the same model and input data."""
        with reraise_as_data_error(f"Cannot open {self.path}"):
            table = self._open_table()
            if table is None or table.transaction_version(self._transaction_app_id) != self._transaction_version:
                return False
            return bool(table.file_uris(file_pruning_predicate=self._partition_filter))

    def write(self, rows: DataFrame) -> int:
        """Overwrite the table's partition with a DataFrame, and return the number of rows written.

        An empty DataFrame leaves the table unchanged.

        Raises:
            ConfigError: If the path holds other files, or the table uses an unsupported feature.
            DataError: If the rows do not match the table's column types or violate one of its constraints.
        """
        with reraise_as_data_error(f"Cannot open {self.path}"):
            table = self._open_table()
        rows = _vectors_to_arrays(rows)
        existing = [] if table is None else json.loads(table.schema().to_json())["fields"]
        fields = _merge_schema_fields(self.path, existing, json.loads(rows.schema.json())["fields"])
        checked = _add_constraint_violation_column(
            rows, existing, {} if table is None else table.metadata().configuration
        )
        folder = FOLDER_PREFIX + uuid.uuid4().hex  # the log, not the folder name, records the partition value
        write_file = partial(replace(self, path=self._table_uri)._write_parquet_file, folder)
        try:
            with translate_spark_errors():
                files = checked.drop(self.column).mapInArrow(write_file, "name string, size long, rows long").collect()
        except BaseException:
            with suppress(Exception):
                self._open_filesystem().delete_dir(folder)
            raise
        if files:  # keep them even if the commit raises: it may have succeeded with its response lost
            with reraise_as_data_error(f"Cannot commit {self.column} = {self.value} to {self.path}"):
                self._commit_partition_files(table, fields, files)
        return sum(file.rows for file in files)

    @property
    def _table_uri(self) -> str:
        return self.path if is_remote(self.path) else os.path.abspath(to_local_path(self.path))

    @property
    def _transaction_app_id(self) -> str:
        return f"{self.writer} {self.column}={self.value}"

    @property
    def _transaction_version(self) -> int:
        """The Delta transaction version that makes the write idempotent: a 63-bit hash of the model and input IDs."""
        return int.from_bytes(blake2b(self.source.encode(), digest_size=8).digest(), "big") >> 1

    @property
    def _partition_filter(self) -> list[tuple[str, str, str]]:
        return [(self.column, "=", self.value)]

    def _open_filesystem(self) -> fs.FileSystem:
        """Return a file system for the Delta table's folder, with the credentials used for its transaction log."""
        import_deltalake()
        from deltalake.fs import DeltaStorageHandler

        redact(self.options, "options")  # registers the secrets, so that error messages mask them
        if not is_remote(self.path):
            os.makedirs(self._table_uri, exist_ok=True)
        return fs.PyFileSystem(DeltaStorageHandler(self._table_uri, dict(self.options)))

    def _open_table(self) -> Any:
        """Open the Delta table and check that sparkdl can write to it. Return None if it does not exist yet."""
        deltalake, filesystem = import_deltalake(), self._open_filesystem()
        try:
            table = deltalake.DeltaTable(self._table_uri, storage_options=dict(self.options))
        except deltalake.exceptions.TableNotFoundError:
            entries = filesystem.get_file_info(fs.FileSelector("", allow_not_found=True))
            if any(entry.path and not entry.path.startswith((FOLDER_PREFIX, "_delta_log")) for entry in entries):
                raise ConfigError(
                    f"{self.path} is not empty and not a Delta table. Choose another output path."
                ) from None
            return None
        if (columns := table.metadata().partition_columns) != [self.column]:
            raise ConfigError(
                f"{self.path} must be partitioned by {self.column}; got {columns}. Choose another output path."
            )
        unsupported = {*(table.protocol().writer_features or ())} - WRITER_FEATURES
        unsupported |= {
            feature for key, feature in UNSUPPORTED_COLUMNS.items() if f'"{key}"' in table.schema().to_json()
        }
        if unsupported:
            raise ConfigError(
                f"{self.path} uses unsupported Delta features: {', '.join(sorted(unsupported))}. "
                "Choose another output path."
            )
        return table

    def _write_parquet_file(self, folder: str, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Write one Spark task's rows to a Parquet file in the Delta table.

        The last input column is not data. It names the table constraint that the row violates, if any.
        """
        first = next((batch for batch in batches if batch.num_rows), None)
        if first is None:
            return
        name, last, count = f"{folder}/{uuid.uuid4().hex}.parquet", first.num_columns - 1, 0
        with reraise_as_data_error(f"Cannot write to {self.path}"):
            filesystem = self._open_filesystem()
            with pq.ParquetWriter(name, first.schema.remove(last), filesystem, store_schema=False) as writer:
                for batch in itertools.chain([first], batches):
                    if len(violations := batch.column(last).drop_null()):
                        raise DataError(
                            f"A row violates the constraint {violations[0]} of {self.path}. The table is unchanged."
                        )
                    writer.write_batch(batch.remove_column(last))
                    count += batch.num_rows
            size = filesystem.get_file_info(name).size
        yield pa.record_batch({"name": [name], "size": [size], "rows": [count]})

    def _commit_partition_files(self, table: Any, fields: Sequence[Field], files: Sequence[Row]) -> None:
        from deltalake import CommitProperties, Schema, Transaction
        from deltalake.transaction import AddAction, create_table_with_add_actions

        now, partition = int(time.time() * 1000), dict[str, Any]({self.column: self.value})
        actions = [AddAction(f.name, f.size, partition, now, True, json.dumps({"numRecords": f.rows})) for f in files]
        schema = Schema.from_json(json.dumps({"type": "struct", "fields": fields}))
        properties = CommitProperties(
            app_transactions=[Transaction(self._transaction_app_id, self._transaction_version)]
        )
        if table is None:
            create_table_with_add_actions(
                self._table_uri, schema, actions, "error", [self.column], storage_options=dict(self.options),
                commit_properties=properties,
            )  # fmt: skip
        else:
            table.create_write_transaction(
                actions, "overwrite", schema, [self.column], self._partition_filter, commit_properties=properties
            )


def _vectors_to_arrays(rows: DataFrame) -> DataFrame:
    """Convert Spark ML vector columns to arrays, which other Delta readers understand."""
    from pyspark.ml.functions import vector_to_array  # slow to import: it loads pandas and SciPy

    vectors = {name for name, kind in rows.dtypes if kind == "vector"}
    columns = ((name, quote_column(name)) for name in rows.columns)
    return rows.select(*((vector_to_array(c) if name in vectors else c).alias(name) for name, c in columns))


def _add_constraint_violation_column(
    rows: DataFrame, fields: Sequence[Field], properties: Mapping[str, str]
) -> DataFrame:
    """Append a column with the first constraint that each row violates. As in Delta, a null result is a violation."""
    constraints = [sql for key, sql in properties.items() if key.startswith(CONSTRAINT_PREFIX)]
    constraints += _iter_column_constraints(fields)
    missing = (StructField.fromJson(column) for column in fields if column["name"] not in rows.columns)
    complete = rows.select("*", *(F.lit(None).cast(column.dataType).alias(column.name) for column in missing))
    try:
        flags = [F.when(~F.expr(sql).eqNullSafe(True), F.lit(f"({sql})")) for sql in constraints]
        violation = F.coalesce(*flags, F.lit(None).cast("string")).alias("__violation")
        return complete.select(*map(quote_column, rows.columns), violation)
    except AnalysisException as e:
        raise ConfigError(
            f"Spark cannot evaluate the constraints {constraints} of the output Delta table. "
            "Choose another output path."
        ) from e


def _iter_column_constraints(fields: Sequence[Field], parent: str = "") -> Iterator[str]:
    """Yield the NOT NULL constraints and legacy invariants of the columns and their struct fields, as SQL."""
    for column in fields:
        name = (parent and f"{parent}.") + "`" + column["name"].replace("`", "``") + "`"
        if not column["nullable"]:
            yield (parent and f"{parent} IS NULL OR ") + f"{name} IS NOT NULL"
        if invariant := column["metadata"].get("delta.invariants"):
            yield json.loads(invariant)["expression"]["expression"]
        if isinstance(column["type"], dict):
            yield from _iter_column_constraints(column["type"].get("fields", ()), name)


def _merge_schema_fields(path: str, old: list[Field], new: list[Field]) -> list[Field]:
    """Merge the new rows' schema into the Delta table's: keep all existing columns and append new ones."""
    types = {column["name"]: _format_column_type(column) for column in old}
    for name, new_type in ((column["name"], _format_column_type(column)) for column in new):
        if types.get(name, new_type) != new_type:
            raise DataError(
                f"column {name!r} has type {new_type} in the new rows but {types[name]} in {path}. Choose another "
                "output path, or recreate the table."
            )
    return [*old, *({**column, "nullable": True, "metadata": {}} for column in new if column["name"] not in types)]


def _format_column_type(column: Field) -> str:
    """Format a column's type without its nullability, such as "array<double>"."""
    return StructField.fromJson(column).dataType.simpleString()
