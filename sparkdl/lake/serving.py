"""Scoring with the version in service: a partition at a time, or a stream that takes up new versions as it runs."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Literal

from pyspark.sql import DataFrame, Observation, SparkSession
from pyspark.sql import functions as F

from sparkdl.api import TrainedModel, load
from sparkdl.backends.spark.errors import readable_errors
from sparkdl.config import from_dict
from sparkdl.errors import ConfigError, DataError
from sparkdl.lake.delta_output import DeltaOutput
from sparkdl.lake.partitions.values import canonical
from sparkdl.lake.registry.store import Registry
from sparkdl.lake.sources import open_source

__all__ = ["ServedModel", "score_partition"]

log = logging.getLogger(__name__)

VERSION = "model_version"
OutputForm = Literal["parquet", "delta"]


class ServedModel:
    """Whatever version a registry has in service, looked up again for each DataFrame that it scores.

    So a stream takes up a new version without a restart:
    `stream.writeStream.foreachBatch(lambda rows, number: served.transform(rows).write...)`.
    """

    def __init__(self, registry: Registry, int8: bool = False, tolerant: bool = False) -> None:
        """int8, tolerant: whether it scores as `TrainedModel.quantized` and `TrainedModel.tolerant` do."""
        self.registry, self.int8, self.tolerant = registry, int8, tolerant
        self._loaded: tuple[str, TrainedModel] | None = None

    def current(self) -> tuple[str, TrainedModel]:
        """The version's name and its model. Errors: ConfigError where none is in service."""
        version = self.registry.current()
        if version is None:
            raise ConfigError(f"{self.registry.root} has no version in service. Train one with jobs/retrain.py.")
        if self._loaded is None or self._loaded[0] != version.name:
            model = load(version.model)
            model = model.quantized() if self.int8 else model
            self._loaded = version.name, model.tolerant() if self.tolerant else model
            log.info("scoring with version %s of %s", version.name, self.registry.root)
        return self._loaded

    def transform(self, df: DataFrame) -> DataFrame:
        """As `TrainedModel.transform`, with the version's name in the column `model_version`."""
        return _scored(df, *self.current())


def score_partition(
    served: ServedModel,
    as_of: str,
    out: str,
    *,
    lake: str | None = None,
    form: OutputForm = "parquet",
    options: Mapping[str, str] | None = None,
    spark: SparkSession | None = None,
) -> tuple[str, int | None]:
    """Score one partition of the lake and write it to `out`, in the place of what was there for it.

    Other partitions there are left alone, so that the same call may be repeated. lake: a folder like that of the lake
    that the version was trained on, where the rows lie elsewhere. form: "parquet" for folders by partition, "delta" for
    a table to which each call is one transaction; options: of `deltalake`.

    Returns the version's name and the number of rows; None where a Delta table had the same rows already.
    Errors: DataError where the lake has no such partition, or no rows in it.
    """
    version, model = served.current()
    settings = served.registry.version(version).about["config"]
    other = {} if lake is None else {"path": lake}
    where = from_dict({"data": settings["data"], "lake": settings["lake"] | other}, "the version's configuration").lake
    assert where is not None
    spark, value = spark or SparkSession.builder.getOrCreate(), canonical(as_of, where.type, "the partition")
    source = open_source(spark, where)
    seen = source.manifest(value)
    digest = next((p.digest for p in seen.partitions if p.value == value), None)
    if digest is None:
        latest = f" The latest before it is {seen.values[-1]}." if seen.values else ""
        raise DataError(f"the lake holds no partition {value}.{latest}")
    made_of = f"{version}{served.int8 * ' int8'} {where.path or where.table} {digest}"
    table = DeltaOutput(out, where.partition, value, f"sparkdl {served.registry.name}", made_of, options or {})
    if form == "delta" and table.holds():
        return version, None
    counted = Observation("rows")
    scored = _scored(source.read(seen, [value]), version, model).observe(counted, F.count(F.lit(1)).alias("rows"))
    if form == "delta":
        rows = table.write(scored, lambda: int(counted.get["rows"]))
    else:
        with readable_errors():
            writer = scored.write.partitionBy(where.partition).mode("overwrite")
            writer.option("partitionOverwriteMode", "dynamic").parquet(out)
        rows = int(counted.get["rows"])
    if not rows:
        raise DataError(f"partition {value} of the lake has no rows: {out} is as it was.")
    return version, rows


def _scored(df: DataFrame, version: str, model: TrainedModel) -> DataFrame:
    if VERSION in df.columns:
        raise DataError(f"column {VERSION!r} is in the data already. Drop or rename it.")
    return model.transform(df).withColumn(VERSION, F.lit(version))
