"""Scoring in Spark's Declarative Pipelines, whose query functions may not analyze a DataFrame."""

import os
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from tests.support.spark_processes import FREE_CONNECT_PORT, environment

pytestmark = pytest.mark.long

SPEC = "name: scoring\nstorage: {storage}\nlibraries:\n  - glob:\n      include: views.py\n"
VIEWS = """
from pyspark import pipelines as dp
from pyspark.sql import SparkSession, functions as F
import sparkdl

spark = SparkSession.active()
model = sparkdl.load("model")

@dp.materialized_view
def scored():
    df = spark.range(5).selectExpr("double(id) as x")
    try:
        model.transform(df)
    except sparkdl.errors.ConfigError as error:
        remedy = str(error).partition("use ")[2].removesuffix(".")
    return eval(remedy)
"""


def test_transform_names_a_remedy_that_works(tmp_path):
    rows = pa.table({"x": [row / 8 for row in range(40)], "y": [row / 4 for row in range(40)]})
    model = sparkdl.fit(rows, "mlp", label="y", epochs=1, workers=1)
    model.save(tmp_path / "model")
    (tmp_path / "spark-pipeline.yml").write_text(SPEC.format(storage=(tmp_path / "storage").as_uri()))
    (tmp_path / "views.py").write_text(VIEWS)
    programs = Path(sys.executable).parent
    env = environment(PATH=f"{programs}{os.pathsep}{os.environ['PATH']}") | FREE_CONNECT_PORT
    del env["PYSPARK_PYTHON"]  # sparkdl then tries to set the interpreter, which a pipeline forbids too
    command = [programs / "spark-pipelines", "run"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=400)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    scored = pq.read_table(tmp_path / "spark-warehouse" / "scored")
    assert scored.num_rows == 5
    assert scored["prediction"].to_pylist() == pytest.approx(model.predict(scored.select(["x"])).ravel(), abs=1e-4)
