"""Scored rows in a Delta table: Spark writes the files, and one commit puts them in the place of the old ones."""

from __future__ import annotations

import json
import posixpath
import re
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import blake2b
from typing import Any

from pyspark.sql import DataFrame

from sparkdl.api._filesystem import files_at
from sparkdl.backends.spark.errors import readable_errors
from sparkdl.data.spark.columns import named_column
from sparkdl.errors import ConfigError, DataError
from sparkdl.storage.files import Files

__all__ = ["DeltaOutput"]


@dataclass(frozen=True)
class DeltaOutput:
    """One partition of a Delta table, which readers see as it was or as it will be.

    path: of the table, made if there is none. column, value: the partition. writer: who writes there, and source: what
    the rows are made of. The table's log keeps both as an application's transaction, so that the same rows are not
    written twice. options: of `deltalake`, such as a store's credentials.

    Errors: ConfigError without the package deltalake, or where the path holds something else; DataError where the
    columns do not fit the table's.
    """

    path: str
    column: str
    value: str
    writer: str
    source: str
    options: Mapping[str, str] = field(default_factory=dict)

    def holds(self) -> bool:
        """Whether the partition has these rows already."""
        table = self._table()
        if table is None or table.transaction_version(self._application) != self._number:
            return False
        return bool(table.file_uris(file_pruning_predicate=self._here))

    def write(self, rows: DataFrame, count: Callable[[], int]) -> int:
        """Put the rows in the partition's place; returns how many, by `count`, which knows once they are written.

        Without any the table stays as it is. Files of a write that has failed are no part of the table.
        """
        table = self._table()
        fields = _merged(self.path, [] if table is None else _fields(table.schema()), _fields_of(rows))
        files, folder = files_at(self.path), f"scored-{uuid.uuid4().hex}"  # the log, not a folder, tells the value
        try:
            with readable_errors():
                _plain(rows.drop(self.column)).write.parquet(posixpath.join(self.path, folder))
            if written := count():
                self._commit(table, fields, self._added(files, folder))
                return written
        except BaseException:
            files.delete(posixpath.join(self.path, folder))
            raise
        files.delete(posixpath.join(self.path, folder))
        return 0

    @property
    def _application(self) -> str:
        return f"{self.writer} {self.column}={self.value}"

    @property
    def _number(self) -> int:
        """A transaction's number: Delta keeps the last one of each application."""
        return int.from_bytes(blake2b(self.source.encode(), digest_size=8).digest()) >> 1

    @property
    def _here(self) -> list[tuple[str, str, str]]:
        return [(self.column, "=", self.value)]

    def _table(self) -> Any:
        """The table as it is now, None where the path is empty."""
        try:
            from deltalake import DeltaTable
        except ImportError as e:
            raise ConfigError("writing Delta tables needs deltalake: pip install 'sparkdl-train[delta]'.") from e
        files, options = files_at(self.path), dict(self.options) or None
        if not files.exists(self.path):
            return None
        if not DeltaTable.is_deltatable(self.path, options):
            if any(not name.startswith("scored-") for name in files.listdir(self.path)):
                raise ConfigError(f"{self.path} holds files and is no Delta table. Choose another output path.")
            return None
        table = DeltaTable(self.path, storage_options=options)
        if (parts := table.metadata().partition_columns) != [self.column]:
            by = f"by {', '.join(parts)}" if parts else "not at all"
            raise ConfigError(f"{self.path} is partitioned {by}, not by {self.column}. Choose another output path.")
        return table

    def _added(self, files: Files, folder: str) -> list[Any]:
        from deltalake.transaction import AddAction

        names = [f"{folder}/{name}" for name in files.listdir(posixpath.join(self.path, folder)) if name[0] not in "._"]
        sizes, now = (files.size(posixpath.join(self.path, name)) for name in names), int(time.time() * 1000)
        return [
            AddAction(name, size, {self.column: self.value}, now, True, "{}")
            for name, size in zip(names, sizes, strict=True)
        ]

    def _commit(self, table: Any, fields: Sequence[dict[str, Any]], added: list[Any]) -> None:
        from deltalake import CommitProperties, Schema, Transaction
        from deltalake.exceptions import DeltaError
        from deltalake.transaction import create_table_with_add_actions

        schema = Schema.from_json(json.dumps({"type": "struct", "fields": fields}))
        told = CommitProperties(app_transactions=[Transaction(self._application, self._number)])
        try:
            if table is None:
                create_table_with_add_actions(
                    self.path, schema, added, "error", [self.column], storage_options=dict(self.options) or None,
                    commit_properties=told,
                )  # fmt: skip
            else:
                table.create_write_transaction(
                    added, "overwrite", schema, [self.column], self._here, commit_properties=told
                )
        except DeltaError as e:
            raise DataError(
                f"{self.path} did not take the rows of {self.column} = {self.value}: {e}. Try again."
            ) from e


def _plain(rows: DataFrame) -> DataFrame:
    """The rows with vectors as arrays, which other readers understand."""
    from pyspark.ml.functions import vector_to_array  # brings pandas and scipy, for which no other night should wait

    vectors = {name for name, kind in rows.dtypes if kind == "vector"}
    columns = ((name, named_column(name)) for name in rows.columns)
    return rows.select(*((vector_to_array(c) if name in vectors else c).alias(name) for name, c in columns))


def _fields_of(rows: DataFrame) -> list[dict[str, Any]]:
    """The columns as Delta describes them, which is as Spark does; each may be null."""
    return [{**field, "nullable": True, "metadata": {}} for field in json.loads(_plain(rows).schema.json())["fields"]]


def _fields(schema: Any) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = json.loads(schema.to_json())["fields"]
    return found


def _merged(path: str, old: list[dict[str, Any]], new: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """The table's columns, then new ones. A commit would else take from older partitions what these rows lack."""
    kinds = {column["name"]: column["type"] for column in old}
    for name, kind in ((column["name"], column["type"]) for column in new):
        if _kind(known := kinds.get(name, kind)) != _kind(kind):
            raise DataError(
                f"column {name!r} is {_kind(kind)}, and {_kind(known)} in {path}. Choose another output path, or write "
                "that table anew."
            )
    return [*old, *(column for column in new if column["name"] not in kinds)]


def _kind(described: Any) -> str:
    """A type as text, whether or not its parts may be null."""
    return re.sub(r'"(containsNull|valueContainsNull|nullable)": \w+', "", json.dumps(described, sort_keys=True)).strip(
        '"'
    )
