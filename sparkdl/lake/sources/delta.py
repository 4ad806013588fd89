"""The partitions of a Delta table, for retraining."""

from __future__ import annotations

from collections.abc import Sequence

from sparkdl.config.retraining import LakeConfig
from sparkdl.lake.sources.snapshots import format_partition_value
from sparkdl.read.tables.delta import DeltaReader
from sparkdl.read.tables.scans import LakeFile, Scan, TableSource


class DeltaSnapshot:
    """The schema and data files of one version of a Delta table.

    `source` is the table of `lake` with the Spark session's settings. The constructor raises DataError if the table
    uses an unsupported feature.
    """

    def __init__(self, lake: LakeConfig, version: str | None, *, source: TableSource | None = None) -> None:
        self._reader = reader = DeltaReader(source or TableSource("delta", lake.path, options=lake.options), version)
        self.version = reader.version
        self.schema = reader.schema
        self.partitioned = lake.partition in reader.partition_columns
        self.files: list[tuple[str | None, LakeFile]] = [
            (format_partition_value(values.get(lake.partition), lake.type), file)
            for file, values in reader.partitions.items()
        ]

    def plan_scans(self, files: Sequence[LakeFile], slots: int) -> list[tuple[Scan, list[LakeFile]]]:
        return self._reader.plan_scans(files, slots)
