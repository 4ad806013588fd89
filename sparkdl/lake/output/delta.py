"""Transactional writes to a Delta table with the deltalake package, without Delta's Spark connector."""

from __future__ import annotations

import itertools
import json
import os
import re
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from hashlib import blake2b
from typing import Any
from urllib.parse import quote, unquote

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs
from pyspark.sql import DataFrame, Row
from pyspark.sql import types as T

from sparkdl.backends.spark.errors import translate_spark_errors
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.output.delta_schema import Field, add_constraint_violation_column, merge_schema_fields
from sparkdl.lake.output.pins import Pins
from sparkdl.read.spark.columns import quote_column
from sparkdl.read.tables.delta import PARTITIONS_PER_SCAN, READER_FEATURES, find_unreadable_features, import_deltalake
from sparkdl.read.tables.options import to_text_options
from sparkdl.read.tables.scans import reraise_as_data_error
from sparkdl.spark.session import use_driver_python
from sparkdl.storage.filesystems import is_remote
from sparkdl.storage.pinning import build_conflict, require_unchanged

Partition = dict[str, str | None]  # partition column -> value, as the transaction log stores it

FOLDER_PREFIX = "scored-"
COMMIT_ATTEMPTS = 15  # as in deltalake
LOST_RACE = re.compile("Failed to commit transaction: 0|already exists")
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
# Types whose values have one exact text form.
PARTITION_TYPES = T.StringType | T.IntegralType | T.BooleanType | T.DateType | T.TimestampType | T.TimestampNTZType
USE_CONNECTOR = "Add Delta's Spark connector to the session, or choose another output path."


@dataclass(frozen=True)
class DeltaWriter:
    """Writer for a Delta table. Executors write the data files, and the driver commits them in one transaction.

    Attributes:
        uri: Absolute path or URL of the table, which is created if necessary.
        settings: Storage settings for deltalake, such as credentials.
        compression: Codec of the Parquet files.
    """

    uri: str
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)
    compression: str = "snappy"

    def open_table(self) -> Any:
        """Return the `DeltaTable`, or None if there is none yet."""
        deltalake = import_deltalake()
        if not is_remote(self.uri) and not os.path.exists(self.uri):
            return None
        with reraise_as_data_error(f"Cannot open {self.uri}"), suppress(deltalake.exceptions.TableNotFoundError):
            return deltalake.DeltaTable(self.uri, storage_options=to_text_options(self.settings))
        return None

    def write(
        self,
        rows: DataFrame,
        partition_by: Sequence[str],
        *,
        value: str | None = None,
        transaction: tuple[str, str] | None = None,
        pins: Pins | None = None,
    ) -> int:
        """Replace the partitions that occur in `rows`, or all rows of the table if `partition_by` is empty.

        Args:
            rows: Rows to write, without Spark ML vectors.
            partition_by: The table's partition columns, in any order, or none.
            value: The value of the only partition column in all rows, if it is known. A time is in UTC.
            transaction: The application id, and the source of the rows. The commit records their `sign_files`.
            pins: The version to replace, and the check of the input. Defaults to the latest version.

        Returns:
            The number of rows written.

        Raises:
            ConfigError: If the table is partitioned differently or uses an unsupported feature.
            DataError: If the rows do not match the table's column types or violate one of its constraints.
            ConflictError: If another writer has changed the schema or the rows to replace since that version.
        """
        pins = pins or Pins(delta=self.open_table())
        table = pins.delta
        existing = [] if table is None else json.loads(table.schema().to_json())["fields"]
        rows, columns, schema = self.fit_rows(table, rows, partition_by)
        if value is not None and isinstance(rows.schema[columns[0]].dataType, T.TimestampType):
            value = _format_partition_value(datetime.fromisoformat(value).replace(tzinfo=UTC))
        partition: Partition | None = None if value is None else {columns[0]: value}
        folder = FOLDER_PREFIX + uuid.uuid4().hex  # the log, not the folder name, records the partition values
        may_be_committed = False
        try:
            properties = {} if table is None else table.metadata().configuration
            checked = add_constraint_violation_column(rows, existing, properties)
            files = self._write_files(checked, columns, partition, folder)
            pins.verify_input()
            written = [json.loads(text) for text in sorted({file.partition for file in files})]
            for attempt in range(COMMIT_ATTEMPTS if files or not partition_by else 0):
                with reraise_as_data_error(f"Cannot list the files of {self.uri}"):
                    latest, removal = self._plan_commit(table, written if partition_by else None)
                may_be_committed = True  # even if the commit raises: its response may have been lost
                with reraise_as_data_error(f"Cannot commit to {self.uri}"):
                    if self._commit(latest, schema, columns, files, removal, transaction):
                        break
                may_be_committed = False
                if attempt == COMMIT_ATTEMPTS - 1:
                    raise build_conflict(self.uri, f"it committed first {COMMIT_ATTEMPTS} times")
        except BaseException:
            if not may_be_committed:
                with suppress(Exception):
                    self._open_filesystem().delete_dir(folder)
            raise
        return sum(file.rows for file in files)

    def fit_rows(self, table: Any, rows: DataFrame, partition_by: Sequence[str]) -> tuple[DataFrame, list[str], Any]:
        """Adapt `rows` to a Delta table. Return the rows, the partition columns and the merged schema.

        The columns are renamed to the table's letter case. `table` is None if the table does not exist yet.
        """
        existing = [] if table is None else json.loads(table.schema().to_json())["fields"]
        spelling = {column["name"].lower(): column["name"] for column in existing}  # Delta ignores letter case
        rows = rows.toDF(*(spelling.get(name.lower(), name) for name in rows.columns))
        partition_by = [spelling.get(name.lower(), name) for name in partition_by]
        columns = partition_by if table is None else table.metadata().partition_columns
        self._check_table(table, rows, partition_by, columns)
        fields = merge_schema_fields(self.uri, existing, json.loads(rows.schema.json())["fields"])
        with reraise_as_data_error(f"Delta cannot store the columns {rows.schema.simpleString()}"):
            return rows, columns, import_deltalake().Schema.from_json(json.dumps({"type": "struct", "fields": fields}))

    def _check_table(self, table: Any, rows: DataFrame, partition_by: Sequence[str], columns: Sequence[str]) -> None:
        if unsupported := find_unwritable_features(table, rows):
            features = ", ".join(sorted(unsupported))
            raise ConfigError(f"{self.uri} needs unsupported Delta features: {features}. {USE_CONNECTOR}")
        if partition_by and {*partition_by} != {*columns}:
            raise ConfigError(
                f"{self.uri} must be partitioned by {', '.join(partition_by)}; got {list(columns)}. Name the table's "
                "partition columns, or choose another output path."
            )
        for name in columns:
            if name not in rows.columns:
                raise ConfigError(f"{self.uri} is partitioned by {name!r}, which the output lacks. Keep that column.")
            if not isinstance(kind := rows.schema[name].dataType, PARTITION_TYPES):
                raise ConfigError(
                    f"deltalake cannot partition by {name!r}, which has the type {kind.simpleString()}. {USE_CONNECTOR}"
                )

    def _open_filesystem(self) -> fs.FileSystem:
        import_deltalake()
        from deltalake.fs import DeltaStorageHandler

        if not is_remote(self.uri):
            os.makedirs(self.uri, exist_ok=True)
        return fs.PyFileSystem(DeltaStorageHandler(self.uri, to_text_options(self.settings)))

    def _write_files(
        self, rows: DataFrame, columns: Sequence[str], partition: Partition | None, folder: str
    ) -> list[Row]:
        use_driver_python(rows.sparkSession)
        if partition is not None:
            rows = rows.drop(*map(quote_column, columns))
        elif columns:  # a task then has one open file at a time
            rows = rows.sortWithinPartitions(*map(quote_column, columns))
        write = partial(self._write_task_files, folder, columns, partition)
        with translate_spark_errors():
            return rows.mapInArrow(write, "name string, size long, rows long, partition string").collect()

    def _write_task_files(
        self, folder: str, columns: Sequence[str], known: Partition | None, batches: Iterator[pa.RecordBatch]
    ) -> Iterator[pa.RecordBatch]:
        """Write one Spark task's rows to one Parquet file per table partition.

        The last input column is not data. It names the table constraint that the row violates, if any.
        """
        runs = (run for batch in batches for run in _split_by_partition(batch, columns, known))
        for partition, group in itertools.groupby(runs, key=lambda run: run[0]):
            name = f"{folder}/{uuid.uuid4().hex}.parquet"
            count = 0
            with reraise_as_data_error(f"Cannot write to {self.uri}"):
                filesystem = self._open_filesystem()
                with ExitStack() as stack:
                    for _, batch in group:
                        data = self._remove_violation_column(batch)
                        if not count:
                            options = {"compression": self.compression, "store_schema": False}
                            writer = stack.enter_context(pq.ParquetWriter(name, data.schema, filesystem, **options))
                        writer.write_batch(data)
                        count += data.num_rows
                size = filesystem.get_file_info(name).size
            description = {"name": [name], "size": [size], "rows": [count], "partition": [json.dumps(partition)]}
            yield pa.record_batch(description)

    def _remove_violation_column(self, batch: pa.RecordBatch) -> pa.RecordBatch:
        last = batch.num_columns - 1
        if len(violations := batch.column(last).drop_null()):
            raise DataError(f"A row violates the constraint {violations[0]} of {self.uri}. The table is unchanged.")
        return batch.remove_column(last)

    def _plan_commit(self, pinned: Any, written: Sequence[Partition] | None) -> tuple[Any, _Removal]:
        """Return the latest `DeltaTable` and the files that the commit must remove.

        Raise ConflictError if those files differ from the ones in the `pinned` version. deltalake's own check misses
        rows that were appended to the partitions. The commit therefore fails if another commit comes first, and this
        check is then repeated.
        """
        latest = self.open_table()
        if _describe_table(latest) != _describe_table(pinned):
            raise build_conflict(self.uri, "the table was created, deleted or altered")
        if latest is None:
            return None, _Removal()
        removed = select_files(latest, written)
        if latest.version() != pinned.version():
            require_unchanged(self.uri, identify_files(select_files(pinned, written)), identify_files(removed))
        self._require_removable(removed)
        return latest, _Removal() if written is None else self._plan_removal(latest, written, removed)

    def _plan_removal(self, table: Any, written: Sequence[Partition], removed: Sequence[Field]) -> _Removal:
        """Describe for deltalake how to remove the files `removed`, which belong to the `written` partitions.

        Use one filter condition per partition column if that selects exactly those files. Otherwise list the files.
        """
        if len(written) == 1:
            return _Removal(condition=_match_partition(written[0]))
        if all(None not in values.values() for values in written):
            condition = [(name, "in", sorted({str(values[name]) for values in written})) for name in written[0]]
            if len(table.file_uris(file_pruning_predicate=condition)) == len(removed):
                return _Removal(condition=condition)
        if any((action.get("deletion_vector") or {}).get("storageType") for action in removed):
            raise ConfigError(
                f"deltalake cannot replace these partitions of {self.uri} in one transaction, because they have "
                f"deletion vectors. The table is unchanged. Score one partition at a time. {USE_CONNECTOR}"
            )
        return _Removal(files=removed)

    def _require_removable(self, actions: Sequence[Field]) -> None:
        for path in (action["path"] for action in actions):
            if not is_removable(path):
                raise ConfigError(
                    f"deltalake cannot remove {path} from {self.uri}, because it encodes that name differently from "
                    f"the file's writer. The table is unchanged. {USE_CONNECTOR}"
                )

    def _commit(
        self,
        table: Any,
        schema: Any,
        columns: Sequence[str],
        files: Sequence[Row],
        removal: _Removal,
        transaction: tuple[str, str] | None,
    ) -> bool:
        """Commit the version that follows `table`. Return False if another writer committed that version first."""
        from deltalake import CommitProperties, Transaction
        from deltalake.transaction import AddAction, RemoveAction, create_table_with_add_actions

        now = int(time.time() * 1000)
        actions: list[Any] = []
        for added in files:
            stats = json.dumps({"numRecords": added.rows})
            actions.append(AddAction(added.name, added.size, json.loads(added.partition), now, True, stats))
        names = dict.fromkeys((file.name for file in files), "")
        signed = transaction and [Transaction(transaction[0], sign_files(transaction[1], names))]
        properties = CommitProperties(app_transactions=signed, max_commit_retries=0)
        try:
            if table is None:
                self._open_filesystem()  # creates a local folder
                create_table_with_add_actions(
                    self.uri, schema, actions, "error", list(columns), storage_options=to_text_options(self.settings),
                    commit_properties=properties,
                )  # fmt: skip
            elif removal.files is None:
                condition = removal.condition
                table.create_write_transaction(
                    actions, "overwrite", schema, columns, condition, commit_properties=properties
                )
            else:
                # An append ignores its schema, so new columns need a commit of their own, which changes no row.
                if new_columns := schema.fields[len(table.schema().fields) :]:
                    table.alter.add_columns(new_columns, commit_properties=CommitProperties(max_commit_retries=0))
                for file in removal.files:
                    values = {name: _format_partition_value(value) for name, value in file["partition"].items()}
                    actions.append(RemoveAction(unquote(file["path"]), True, now, file["size_bytes"], values))
                table.create_write_transaction(actions, "append", schema, columns, commit_properties=properties)
        except import_deltalake().exceptions.DeltaError as error:
            if LOST_RACE.search(str(error)):
                return False
            raise
        return True


@dataclass(frozen=True)
class _Removal:
    """The files that a commit removes: the listed `add` actions, or those that match a condition, or else all."""

    condition: list[Any] | None = None
    files: Sequence[Field] | None = None


def select_files(table: Any, partitions: Sequence[Partition] | None) -> list[Field]:
    """Return the `add` actions of a `DeltaTable`'s files in some partitions, or of all its files for None."""
    actions = pa.table(table.get_add_actions(flatten=False))
    if partitions is not None:
        conditions = list(map(_match_partition, partitions))
        selected = set()
        for start in range(0, len(conditions), PARTITIONS_PER_SCAN):
            selected.update(table.file_uris(file_pruning_predicate=conditions[start : start + PARTITIONS_PER_SCAN]))
        actions = actions.filter(pa.array([uri in selected for uri in table.file_uris()], pa.bool_()))
    return list(actions.to_pylist())


def identify_files(actions: Sequence[Field]) -> dict[str, str]:
    """Map the path of each `add` action to its deletion vector, or to ""."""
    vectors = {action["path"]: action.get("deletion_vector") or {} for action in actions}
    return {path: str(vector) if vector.get("storageType") else "" for path, vector in vectors.items()}


def sign_files(source: str, files: Mapping[str, str]) -> int:
    """Return a 63-bit hash of the rows' `source` and their data `files`, to use as a Delta transaction version.

    `files` is the result of `identify_files`. The files are included because Delta keeps a transaction version after a
    RESTORE or another writer's changes.
    """
    return int.from_bytes(blake2b(repr((source, sorted(files.items()))).encode(), digest_size=8).digest(), "big") >> 1


def _match_partition(values: Partition) -> list[tuple[str, str, str]]:
    return [(name, "=", value or "") for name, value in values.items()]


def _describe_table(table: Any) -> object:
    """Return a `DeltaTable`'s ID, partitioning, properties, schema and protocol for comparison, or None for None."""
    if table is None:
        return None
    metadata = table.metadata()
    schema = table.schema().to_json()
    return metadata.id, metadata.partition_columns, metadata.configuration, schema, str(table.protocol())


def is_removable(path: str) -> bool:
    """Return whether deltalake would repeat a path of the log exactly. Otherwise the file's rows would stay visible.

    Unlike Spark, deltalake percent-encodes characters outside ASCII.
    """
    return quote(unquote(path), safe="!$&'()+,/:;=@") == path


def find_unwritable_features(table: Any, rows: DataFrame | None = None) -> set[str]:
    """Return the features that keep deltalake from writing `rows` to a `DeltaTable`. `table` may be None."""
    if table is None:
        return set()
    features = {*(table.protocol().writer_features or ())}
    unsupported = (features - WRITER_FEATURES) | find_unreadable_features(table)
    unsupported |= {name for key, name in UNSUPPORTED_COLUMNS.items() if f'"{key}"' in table.schema().to_json()}
    if rows is not None and '"timestamp_ntz"' in rows.schema.json():  # deltalake would not upgrade the protocol
        unsupported |= {"timestampNtz"} - features
    return unsupported


def _split_by_partition(
    batch: pa.RecordBatch, columns: Sequence[str], known: Partition | None
) -> Iterator[tuple[Partition, pa.RecordBatch]]:
    """Yield each run of rows with equal partition values, without the partition columns."""
    if known is not None or not columns:
        if batch.num_rows:
            yield known or {}, batch
        return
    data = batch.drop_columns(list(columns))
    start = 0
    for values, run in itertools.groupby(zip(*map(_to_comparable_values, batch.select(columns).columns), strict=True)):
        length = sum(1 for _ in run)
        yield dict(zip(columns, map(_format_partition_value, values), strict=True)), data.slice(start, length)
        start += length


def _to_comparable_values(column: pa.Array) -> list[Any]:
    """Convert a column to Python values. Times are in UTC, because local times repeat when daylight saving ends."""
    is_instant = pa.types.is_timestamp(column.type) and column.type.tz is not None
    values: list[Any] = (column.cast(pa.timestamp("us", "UTC")) if is_instant else column).to_pylist()
    return values


def _format_partition_value(value: Any) -> str | None:
    """Format a partition value as the Delta protocol specifies. An empty string means null."""
    if isinstance(value, datetime) and value.tzinfo:  # Spark reads a time without a zone in the session's zone
        return value.astimezone(UTC).replace(tzinfo=None).isoformat(timespec="microseconds") + "Z"
    if isinstance(value, bool):
        return str(value).lower()
    return None if value is None or value == "" else str(value)
