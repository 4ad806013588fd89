"""The lake of a configuration: what it holds, the rows of a night's window, and what the checks say of new ones."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from sparkdl.config import Config
from sparkdl.data.schema import check_columns
from sparkdl.data.spark.columns import named_column
from sparkdl.data.spark.session import use_own_python
from sparkdl.errors import ConfigError
from sparkdl.lake.partitions.manifest import Manifest
from sparkdl.lake.partitions.values import canonical
from sparkdl.lake.partitions.window import Window
from sparkdl.lake.sources import open_source
from sparkdl.lake.sources.columns import among, unit_hash
from sparkdl.lake.validation.checks import CheckReport, check_rows
from sparkdl.lake.validation.statistics import kinds_of, observe

__all__ = ["LakeTable", "WindowRows"]


@dataclass(frozen=True)
class WindowRows:
    """The rows of a window, read when they are used; each has the partition column.

    fresh: of the new partitions, with all columns. train: what a version is trained on. holdout: what it is judged on.
    older: of older partitions, rows that no version was ever trained on; None where there are none.
    """

    fresh: DataFrame
    train: DataFrame
    holdout: DataFrame
    older: DataFrame | None


class LakeTable:
    """The rows of [lake], as the other sections ask for them. What is kept for a night goes with the context."""

    def __init__(self, config: Config, spark: SparkSession) -> None:
        if config.lake is None:
            raise ConfigError("retraining needs the section [lake]: it says where the rows are.")
        self._config, self._lake, spec = config, config.lake, config.data.spec
        self._columns = tuple(dict.fromkeys((*spec.read_columns, *config.evaluation.slices, config.lake.partition)))
        for name in config.checks.ranges:
            if name not in self._columns:
                raise ConfigError(f"checks.ranges names {name!r}, which is not among {', '.join(self._columns)}.")
        use_own_python(spark)
        self._source = open_source(spark, config.lake, self._columns)

    def manifest(self, until: str) -> Manifest:
        """What there is up to this partition. Errors: DataError."""
        return self._source.manifest(until)

    def rows(self, seen: Manifest, window: Window) -> WindowRows:
        """The rows of a window.

        Which rows are held out, and which are trained on again, follows from a hash of their key, or of the columns
        that are read. It is the same every night for those held out, and another each night for those trained on again.

        Errors: DataError for columns that are missing, files that are damaged or do not go together.
        """
        window_config, evaluation, kind = self._config.window, self._config.evaluation, self._lake.type
        train = self._read(seen, (*window.train, *window.replay))
        check_columns(self._columns, train.columns)
        wanted = among(self._lake.partition, window.train, kind)
        if window.replay:
            again = self._chance(train, f"replay {seen.until}") < window_config.replay
            wanted |= again  # of all that was read, these are the only others
        fresh = _filled(self._source.read(seen, window.fresh), train)
        held = _filled(self._read(seen, window.holdout), train)
        older = _filled(self._read(seen, window.older), train) if window.older else None
        return WindowRows(
            fresh,
            train.where(wanted & (self._chance(train) >= evaluation.share)),
            held.where(~among(self._lake.partition, window.known, kind) | self._unused(held)) if window.known else held,
            None if older is None else older.where(self._unused(older)),
        )

    def check(self, rows: WindowRows, window: Window, before: Mapping[str, Any] | None) -> CheckReport:
        """Read the new rows once, and hold them against the limits and the statistics of a version."""
        spec = self._config.data.spec
        kinds = kinds_of(rows.fresh, spec, self._config.loss.target)
        seen = observe(rows.fresh, self._lake.partition, kinds, spec.missing)
        seen.rows = Counter({canonical(value, self._lake.type): count for value, count in seen.rows.items()})
        return check_rows(seen, window.fresh, spec.label, self._config.checks, before)

    def __enter__(self) -> LakeTable:
        return self

    def __exit__(self, *_: object) -> None:
        self._source.close()

    def _read(self, seen: Manifest, values: Collection[str]) -> DataFrame:
        df = self._source.read(seen, values)
        return df.select(*(named_column(name) for name in self._columns if name in df.columns))

    def _unused(self, df: DataFrame) -> Column:
        """Which rows no version is trained on."""
        return self._chance(df) < self._config.evaluation.share

    def _chance(self, df: DataFrame, salt: str = "") -> Column:
        spec = self._config.data.spec
        return unit_hash(df, spec.key or spec.read_columns, salt)


def _filled(df: DataFrame, like: DataFrame) -> DataFrame:
    """The frame with all columns of another one; partitions that lack one have nulls there."""
    for field in like.schema:
        if field.name not in df.columns:
            df = df.withColumn(field.name, F.lit(None).cast(field.dataType))
    return df
