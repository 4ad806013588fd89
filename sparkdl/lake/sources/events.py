"""The tables of events that `[[lake.events]]` attaches to the rows of the lake."""

from __future__ import annotations

from collections.abc import Collection
from functools import cached_property

from pyspark.sql import DataFrame, SparkSession

from sparkdl.config.retraining import EventsConfig
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.base import LakeSource, verify_reads
from sparkdl.read.spark.event_join import join_on_spark
from sparkdl.read.spark.tables import read_catalog_table


class EventTable:
    """A table of events, pinned to its state at the first read.

    `source` reads the table, and is None for a Spark catalog table. An earlier state is never read, so deleted events
    cannot return.
    """

    def __init__(self, spark: SparkSession, config: EventsConfig, source: LakeSource | None) -> None:
        self._spark = spark
        self._config = config
        self._source = source

    def attach(self, rows: DataFrame) -> DataFrame:
        """Add the column of histories to `rows`."""
        try:
            return join_on_spark(self._config.to_join(), rows, self._events)
        except DataError as error:
            error.args = (f"lake.events, for the column {self._config.column!r}: {error}",)
            raise

    def restore(self, rows: DataFrame, wanted: Collection[str]) -> DataFrame:
        """Attach the event histories to the stored predictions `rows`, if their column is in `wanted` and is missing.

        `rows` is returned unchanged if it lacks the key or time columns of the join.
        """
        join = self._config.to_join()
        is_possible = {*join.key, join.time} <= {*rows.columns}
        return self.attach(rows) if is_possible and join.column in {*wanted} - {*rows.columns} else rows

    def verify_reads(self, failure: str = "") -> None:
        """Raise ConflictError if another writer has changed or removed the files that were read."""
        verify_reads(self._source, failure)

    @cached_property
    def _events(self) -> DataFrame:
        if self._source is None:
            return read_catalog_table(self._spark, self._config.table or "", self._config.options)
        return self._source.read_all(Manifest("events", "string", until=""))
