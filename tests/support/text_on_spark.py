"""Fits on text columns that must work in any Spark session. As a script, it runs them through Spark Connect."""

import numpy as np
import pandas as pd
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

import sparkdl
from sparkdl.data import Text
from tests.support.pretrained import GOLDEN
from tests.support.spark_processes import ROOT

PATH = str(ROOT / "data" / "banking" / "test.parquet")


def check_spark_matches_threads(spark):
    """Train on one detected, one frozen and one LoRA column, and compare with the same fit without Spark."""
    df = spark.read.parquet(PATH).selectExpr("*", "text AS frozen", "text AS lora")
    rows = pd.read_parquet(PATH).assign(frozen=lambda d: d.text, lora=lambda d: d.text)
    columns = {tune: Text(GOLDEN / "bert", tune) for tune in ("frozen", "lora")}
    spec = sparkdl.DataSpec(["text", *columns], "intent", columns=columns)
    remote, local = (sparkdl.fit(data, "mlp", spec, training={"epochs": 1}, workers=2) for data in (df, rows))
    assert remote.data.preprocess.column_kinds["text"] == Text()
    assert remote.data.checksum == local.data.checksum
    tasks = remote.transform(df).select(F.spark_partition_id()).collect()
    # The 400 rows of one file give both slots three tasks of at least 64 rows.
    assert set(tasks) == {(task,) for task in range(6)}
    scored = remote.transform(df, output_types="plain").select("probability").collect()
    np.testing.assert_allclose([p for (p,) in scored], local.predict(rows), atol=1e-3)


if __name__ == "__main__":
    with SparkSession.builder.remote("local[2]").getOrCreate() as session:
        check_spark_matches_threads(session)
