"""Exercise common Spark features so that `archive_spark.sh` can archive the loaded classes."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np
import pyarrow as pa
from pyspark.ml import Pipeline, PipelineModel
from pyspark.ml.feature import StandardScaler, VectorAssembler
from pyspark.sql import SparkSession

__all__ = ["main"]


def same(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
    """Passes rows through Python."""
    yield from batches


def main(folder: str) -> None:
    """Reads, writes, shuffles, and calls Python, in a session of its own."""
    spark = SparkSession.builder.getOrCreate()
    table: Any = pa.table({"k": np.arange(100) % 7, "x": np.arange(100.0), "label": ["a", "b"] * 50})
    spark.createDataFrame(table).write.partitionBy("label").parquet(f"{folder}/rows")
    rows = spark.read.parquet(f"{folder}/rows")
    rows.write.csv(f"{folder}/text", header=True)
    spark.read.csv(f"{folder}/text", header=True, inferSchema=True).groupBy("k").avg("x").toPandas()
    again = rows.repartition(2).mapInArrow(same, rows.schema)
    again.rdd.barrier().mapPartitions(list).persist().collect()
    stages: Any = [VectorAssembler(inputCols=["k", "x"], outputCol="features"), StandardScaler(inputCol="features")]
    Pipeline(stages=stages).fit(rows).save(f"{folder}/model")
    PipelineModel.load(f"{folder}/model").transform(rows).collect()
    spark.stop()


if __name__ == "__main__":
    main(sys.argv[1])
