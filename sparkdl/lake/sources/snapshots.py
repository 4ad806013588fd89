"""Tables whose log says which files belong to which version: the part that Delta and Iceberg have in common."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from pyspark.sql import DataFrame

from sparkdl.config.retraining import LakeConfig
from sparkdl.data.spark.columns import named_column
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.sources.base import LakeFile, by_partition, partition_of
from sparkdl.lake.sources.columns import typed_column

__all__ = ["Snapshot", "SnapshotSource", "text_options"]


class Snapshot(NamedTuple):
    """One version of a table. partitioned: whether each file holds one value of the partition column.

    files: pairs of that value and a file. rows: what some of the files hold in this version.
    """

    version: str
    partitioned: bool
    files: Sequence[tuple[str | None, LakeFile]]
    rows: Callable[[Collection[LakeFile]], DataFrame]


class SnapshotSource:
    """A table that `open_at` opens at a version, or at its newest with None."""

    def __init__(self, kind: str, lake: LakeConfig, open_at: Callable[[str | None], Snapshot]) -> None:
        self._kind, self._lake, self._open, self._held = kind, lake, open_at, dict[str, Snapshot]()

    def manifest(self, until: str) -> Manifest:
        """See LakeSource."""
        snapshot = self._at(None)
        if not snapshot.partitioned:
            raise DataError(
                f"{self._lake.path or self._lake.table} is not partitioned by {self._lake.partition}. Correct "
                f'lake.partition; or, if it is a plain column, say lake.sql = "SELECT * FROM {{lake}}".'
            )
        found = by_partition(self._lake, until, snapshot.files)
        partitions = tuple(partition_of(value, files) for value, files in found.items())
        return Manifest(self._kind, self._lake.type, partitions, self._lake.since, until, snapshot.version)

    def read(self, seen: Manifest, values: Collection[str]) -> DataFrame:
        """See LakeSource."""
        snapshot = self._at(seen.version)
        assert seen.until is not None
        found = by_partition(self._lake, seen.until, snapshot.files)
        return self._typed(snapshot.rows([file for value in values for file in found[value]]))

    def everything(self, seen: Manifest) -> DataFrame:
        """See LakeSource."""
        snapshot = self._at(seen.version)
        return self._typed(snapshot.rows([file for _, file in snapshot.files]))

    def close(self) -> None:
        """See LakeSource."""

    def newest(self) -> str:
        """The version that the table has now."""
        return self._at(None).version

    def _at(self, version: str | None) -> Snapshot:
        if version is None or version not in self._held:
            snapshot = self._open(version)
            self._held = {snapshot.version: snapshot}
            return snapshot
        return self._held[version]

    def _typed(self, df: DataFrame) -> DataFrame:
        name = self._lake.partition
        if name not in df.columns:
            return df
        return df.withColumn(name, typed_column(named_column(name), df.schema[name].dataType, self._lake.type))


def text_options(lake: LakeConfig) -> dict[str, str]:
    """The options as text, in which these libraries take them."""
    return {name: str(value).lower() if isinstance(value, bool) else str(value) for name, value in lake.options.items()}
