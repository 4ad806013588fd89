"""Tables that the Spark session knows, and what SQL selects: partitions are told apart by counts and hashes of rows."""

from __future__ import annotations

import logging
from collections.abc import Collection
from dataclasses import replace

from pyspark.errors import PySparkException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl.backends.spark.errors import readable_errors
from sparkdl.config.retraining import LakeConfig
from sparkdl.data.schema import check_columns
from sparkdl.data.spark.columns import named_column
from sparkdl.data.spark.materialize import readable
from sparkdl.errors import DataError
from sparkdl.lake.partitions.manifest import Manifest, Partition
from sparkdl.lake.partitions.values import canonical
from sparkdl.lake.sources.base import LakeSource
from sparkdl.lake.sources.columns import among, literal, row_hash, typed_column
from sparkdl.lake.sources.settings import few_partitions
from sparkdl.lake.sources.snapshots import SnapshotSource

__all__ = ["QuerySource"]

log = logging.getLogger(__name__)

FIRST = {"date": "0001-01-01", "timestamp": "0001-01-01 00:00:00", "int": str(1 - 2**63), "string": ""}


class QuerySource:
    """Rows of `lake.table`, or what `lake.sql` selects. base: where `{lake}` comes from, if it is no table.

    What SQL selects is kept in the executors' memory or on their disks until `close`: a night reads it several times.
    """

    def __init__(self, spark: SparkSession, lake: LakeConfig, base: LakeSource | None = None) -> None:
        self._spark, self._lake, self._base = spark, lake, base
        self._held: tuple[Manifest, DataFrame] | None = None

    def manifest(self, until: str) -> Manifest:
        """See LakeSource. One aggregation reads all rows up to there."""
        lake, last = self._lake, canonical(until, self._lake.type, "the night")
        version = self._base.newest() if isinstance(self._base, SnapshotSource) else None
        seen = Manifest("table" if lake.sql is None else "sql", lake.type, (), lake.since, last, version)
        self.close()
        df = self._kept(seen)
        counted = df.groupBy(self._value(df).cast("string").alias("value")).agg(
            F.count("*").alias("rows"),
            F.sum(row_hash(df, rounded=True).cast("decimal(38,0)")).alias("hashes"),
            F.max(named_column(lake.partition).cast("string")).alias("written"),
        )
        partitions = []
        with readable_errors():
            found = counted.collect()
        for row in found:
            if row["value"] is not None:
                partitions.append(Partition(row["value"], f"{row['rows']} {row['hashes']}", rows=row["rows"]))
            elif row["written"] is None:
                log.warning("%s rows are left out: their %s is null", f"{row['rows']:,}", lake.partition)
            else:
                canonical(row["written"], lake.type, f"a value of the column {lake.partition}")
        return replace(seen, partitions=tuple(partitions))

    def read(self, seen: Manifest, values: Collection[str]) -> DataFrame:
        """See LakeSource."""
        df = self._kept(seen)
        return df.withColumn(self._lake.partition, self._value(df)).where(
            among(self._lake.partition, values, seen.type)
        )

    def everything(self, seen: Manifest) -> DataFrame:
        """See LakeSource."""
        return self._selected(seen)

    def close(self) -> None:
        """See LakeSource."""
        if self._held is not None and self._lake.sql is not None:
            self._held[1].unpersist()
        self._held = None

    def _kept(self, seen: Manifest) -> DataFrame:
        """The rows within the manifest's limits, selected once a night."""
        limits = replace(seen, partitions=())
        if self._held is None or self._held[0] != limits:
            self.close()
            df = self._selected(limits)
            if self._lake.sql is not None:
                with few_partitions(self._spark):
                    df.persist()
            self._held = limits, df
        return self._held[1]

    def _selected(self, seen: Manifest) -> DataFrame:
        """The rows within the manifest's limits; those without a value are among them."""
        lake, sql = self._lake, self._lake.sql
        assert seen.until is not None
        bounds = {"start": seen.since or FIRST[lake.type], "end": seen.until}
        try:
            if sql is None:
                df = self._spark.table(lake.table or "")
            else:
                rows = {} if "{lake}" not in sql else {"lake": self._lake_rows(seen)}
                given = {name: F.expr(literal(v, lake.type)) for name, v in bounds.items() if f":{name}" in sql}
                df = self._spark.sql(sql, given or None, **rows)
        except (PySparkException, KeyError) as e:
            raise DataError(f"lake.{'table' if sql is None else 'sql'}: {readable(e)}") from e
        check_columns((lake.partition,), df.columns)
        return df.where(self._within(df, seen))

    def _lake_rows(self, seen: Manifest) -> DataFrame:
        """What `{lake}` stands for: nothing of it is later than the night."""
        df = self._base.everything(seen) if self._base is not None else self._spark.table(self._lake.table or "")
        return df.where(self._within(df, seen)) if self._lake.partition in df.columns else df

    def _within(self, df: DataFrame, seen: Manifest) -> Column:
        value = self._value(df)
        inside = value <= F.expr(literal(seen.until or "", seen.type))
        if seen.since is not None:
            inside &= value >= F.expr(literal(seen.since, seen.type))
        return value.isNull() | inside

    def _value(self, df: DataFrame) -> Column:
        name = self._lake.partition
        return typed_column(named_column(name), df.schema[name].dataType, self._lake.type)
