"""Spark gives the windows that a local table gets."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import sparkdl
from sparkdl.api.inference.scoring_tasks import plan_input
from sparkdl.read.spark.known_plans import classify_query
from tests.support.commands import require_success
from tests.support.pretrained import GOLDEN

BERT = str(GOLDEN / "bert")
TEXTS = ["My card \U0001f600 is bad. 東京\u3002Why? " * 9, None, "", "how"]
DOCUMENTS = pa.table({"doc.id": [1, 2, 3, 4], "body": TEXTS})


@pytest.fixture
def source(tmp_path):
    (tmp_path / "in").mkdir()
    pq.write_table(DOCUMENTS, tmp_path / "in" / "documents.parquet")
    return str(tmp_path / "in")


def test_a_frame_and_a_stream_give_the_local_windows(spark, source, tmp_path):
    model = sparkdl.from_pretrained(BERT)
    expected = model.chunk(DOCUMENTS, "body", overlap=4).to_pylist()
    df = spark.read.parquet(source)
    chunks = model.chunk(df, "body", overlap=4)
    assert [row.asDict() for row in chunks.collect()] == expected
    assert classify_query(plan_input(chunks, ["chunk"], None)) == "scan"  # so its scoring may use all cores
    stream = model.transform(model.chunk(spark.readStream.schema(df.schema).parquet(source), "body", overlap=4))
    writer = stream.writeStream.option("checkpointLocation", str(tmp_path / "state")).trigger(availableNow=True)
    writer.start(str(tmp_path / "out")).awaitTermination()
    assert [row.asDict() for row in spark.read.parquet(str(tmp_path / "out")).drop("prediction").collect()] == expected


def test_the_command_writes_the_local_rows(spark, source, tmp_path):
    options = ["--chunk", "body", "--overlap", 4]
    require_success("predict", BERT, source, tmp_path / "local.parquet", *options)
    require_success(
        "predict", BERT, source, tmp_path / "spark.parquet", *options, "--master", spark.sparkContext.master
    )
    local, other = (pd.read_parquet(tmp_path / f"{name}.parquet") for name in ("local", "spark"))
    pd.testing.assert_frame_equal(local.drop(columns="prediction"), other.drop(columns="prediction"))
    np.testing.assert_allclose(*(np.stack(each["prediction"].dropna()) for each in (local, other)), atol=1e-5)
