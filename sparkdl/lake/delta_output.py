"""Idempotent replacement of one partition of a Delta table."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property

from pyspark.sql import DataFrame

from sparkdl.api.filesystem import identify
from sparkdl.lake.output.delta import DeltaWriter, identify_files, select_files, sign_files
from sparkdl.lake.output.pins import Pins
from sparkdl.lake.output.tables import create_delta_writer, require_room_for_table, vectors_to_arrays
from sparkdl.read.tables.scans import reraise_as_data_error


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
        """Return whether the partition has exactly the files that were written from the same model and input data."""
        table = self._table_writer.open_table()
        with reraise_as_data_error(f"Cannot open {self.path}"):
            if table is None or (signature := table.transaction_version(self._application)) is None:
                return False
            files = identify_files(select_files(table, [{self.column: self.value}]))
            return bool(signature == sign_files(self.source, files))

    def write(self, rows: DataFrame, *, _pins: Pins | None = None) -> int:
        """Overwrite the table's partition with a DataFrame, and return the number of rows written.

        An empty DataFrame leaves the table unchanged.

        Raises:
            ConfigError: If the path holds other files, or the table uses an unsupported feature.
            DataError: If the rows do not match the table's column types or violate one of its constraints.
            ConflictError: If another writer changes the partition meanwhile.
        """
        transaction = self._application, self.source
        return self._table_writer.write(
            vectors_to_arrays(rows), [self.column], value=self.value, transaction=transaction, pins=_pins
        )

    @cached_property
    def _table_writer(self) -> DeltaWriter:
        location = identify(self.path, self.options)
        require_room_for_table(location, "delta")
        return create_delta_writer(location, self.options)

    @property
    def _application(self) -> str:
        """The Delta application id, under which the log records the last write of the partition."""
        return f"{self.writer} {self.column}={self.value}"
