"""Embeddings as Spark columns, from a trained model and from a pretrained encoder."""

import shutil

import numpy as np
import pandas as pd
import pytest
from pyspark.ml import Pipeline, PipelineModel

import sparkdl
from sparkdl import pretrained
from sparkdl.errors import DataError
from sparkdl.ml import PretrainedEncoder
from tests.support.pretrained import GOLDEN, TEXTS, make_images

pytestmark = pytest.mark.long


def test_a_saved_pipeline_embeds_without_the_original_models(spark, tmp_path):
    models = shutil.copytree(GOLDEN, tmp_path / "models")
    texts, images = [None, *TEXTS[:3]], [*make_images(), None]
    df = spark.createDataFrame(list(zip(texts, images, strict=True)), "Body string, photo binary").coalesce(1)
    text_stage = PretrainedEncoder(encoder=str(models / "bert"), inputCol="body", maxLength=6, prompt="why ")
    image_stage = PretrainedEncoder(encoder=str(models / "resnet"), inputCol="photo", outputCol="look")
    Pipeline(stages=[text_stage, image_stage]).fit(df).save(str(tmp_path / "pipeline"))
    shutil.rmtree(models)
    rows = PipelineModel.load(str(tmp_path / "pipeline")).transform(df).collect()
    expected = pretrained.load(GOLDEN / "bert", max_length=6, prompt="why ").encode(texts)
    np.testing.assert_allclose([row.embedding.toArray() for row in rows], expected, atol=1e-5)
    expected = pretrained.load(GOLDEN / "resnet").encode(images)
    np.testing.assert_allclose([row.look.toArray() for row in rows], expected, atol=1e-5)
    with pytest.raises(DataError, match="takes a string column, but 'photo' is binary"):
        text_stage.transform(df, {text_stage.inputCol: "photo"})
    with pytest.raises(DataError, match="already exists"):
        text_stage.transform(df, {text_stage.outputCol: "PHOTO"})


def test_embed_gives_the_same_vectors_on_spark_and_locally(spark):
    rows = pd.DataFrame({"x": np.linspace(-1, 1, 40), "color": ["red", "blue"] * 20, "y": ["a"] * 20 + ["b"] * 20})
    spec = sparkdl.DataSpec(["x", "color"], "y")
    model = sparkdl.fit(rows, {"name": "mlp", "hidden": [7]}, spec, training={"epochs": 1}, workers=1)
    local, df = model.embed(rows), spark.createDataFrame(rows).coalesce(1)
    assert local.shape == (40, 7)
    embedded = model.embed(model.embed(df), "plain", output_types="plain").collect()
    np.testing.assert_allclose([row.embedding.toArray() for row in embedded], local, atol=1e-5)
    np.testing.assert_allclose([row.plain for row in embedded], local, atol=1e-5)
