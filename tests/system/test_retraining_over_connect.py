"""Retraining and scoring from a Spark Connect client, which needs a process without a classic session."""

import subprocess
import sys

import pytest

from tests.support.spark_processes import FREE_CONNECT_PORT, ROOT, environment

CLIENT = """
import sys
from pathlib import Path
import pyarrow.parquet as pq
import pytest
from pyspark.sql import SparkSession
from sparkdl.config import from_dict
from sparkdl.data.spark.files import read_files
from sparkdl.errors import DataError
from sparkdl.lake import Registry, ServedModel, retrain, score_partition
from tests.support.lakes import ROWS, TABLES, day
from tests.support.spark_processes import PRELOADED_WORKERS, SMALL_QUERIES

folder = sys.argv[1]
for number in range(1, 5):
    pq.write_to_dataset(day(number), f"{folder}/lake/day={number}")
settings = SMALL_QUERIES | PRELOADED_WORKERS | {"spark.sql.shuffle.partitions": "2"}
spark = SparkSession.builder.remote("local[2]").config(map=settings).getOrCreate()
result = retrain(from_dict(TABLES, folder=folder), "3", spark=spark)
assert (result.decision, result.record["rows"]) == ("promoted", 2 * ROWS), result
served = ServedModel(Registry.at(f"{folder}/registry", "blobs"))
for form in ("parquet", "delta"):
    assert score_partition(served, "4", f"{folder}/{form}", form=form, spark=spark) == ("000001", ROWS)
assert read_files(spark, f"{folder}/delta").count() == ROWS
with pytest.raises(DataError, match="files of the Delta table"):
    read_files(spark, next(Path(folder).glob("delta/scored-*")))
query = TABLES["lake"] | {"sql": "SELECT * FROM {lake} WHERE y RLIKE '.{1}' AND day <= :end"}
assert retrain(from_dict(TABLES | {"lake": query}, folder=folder), "4", dry_run=True).record["rows"] == ROWS
spark.stop()
"""


@pytest.mark.long
def test_retrain_and_score_over_spark_connect(tmp_path):
    pytest.importorskip("deltalake")
    env = environment()
    command = [sys.executable, "-c", CLIENT, str(tmp_path / "a folder")]
    result = subprocess.run(
        command, cwd=ROOT, env=env | FREE_CONNECT_PORT, capture_output=True, text=True, timeout=800, check=False
    )
    assert result.returncode == 0, result.stderr[-4000:]
