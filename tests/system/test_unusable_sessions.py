"""A fit names the cause if its session starts new Python processes for each task, or has stopped."""

import subprocess
import sys

import pytest

from tests.support.spark_processes import environment

pytestmark = pytest.mark.long

PROGRAM = """
import sparkdl
from pyspark.sql import SparkSession

builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
spark = builder.config("spark.python.worker.reuse", "false").getOrCreate()
df = spark.range(8, numPartitions=1).selectExpr("id / 8 AS x", "id % 2 AS y")
model = sparkdl.fit(df, "mlp", sparkdl.DataSpec(["x"], "y"), strategy="tree", epochs=1, training={"dashboard": False})
spark.stop()
builder.getOrCreate()
for call in (lambda df: sparkdl.fit(df, label="y"), model.evaluate, model.transform):
    try:
        call(df)
    except sparkdl.errors.DataError as error:
        print(error)
"""


def test_messages_name_the_setting_and_the_stopped_session():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment(), capture_output=True, text=True, timeout=600
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert done.stderr.count("spark.python.worker.reuse is false") == 1
    assert done.stdout.count("whose session has stopped") == 3
