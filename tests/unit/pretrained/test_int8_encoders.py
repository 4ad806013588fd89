"""Quantized image encoders, alone and inside a model."""

import io
import logging
import pickle
import shutil
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import sparkdl
from sparkdl import nn, pretrained
from sparkdl.api.inference.spark import suggest_int8
from sparkdl.ops.int8 import has_int8_kernel
from sparkdl.pretrained.images import ImageProcessor
from tests.support.pretrained import GOLDEN, TEXTS, make_images

ROWS = pd.DataFrame({"image": make_images() * 8, "label": list("abc") * 8})


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A random ResNet that is wide enough for int8."""
    torch = pytest.importorskip("torch")
    hf = pytest.importorskip("transformers")
    torch.manual_seed(0)
    model = hf.ResNetModel(
        hf.ResNetConfig(embedding_size=8, hidden_sizes=[128, 256], depths=[1, 1], layer_type="basic")
    )
    for tensor in model.state_dict().values():
        if tensor.is_floating_point() and tensor.ndim == 1:
            tensor += 0.2 * torch.randn_like(tensor)
    path = tmp_path_factory.mktemp("wide_resnet")
    model.save_pretrained(path)
    hf.ConvNextImageProcessorPil(size={"shortest_edge": 32}).save_pretrained(path)
    return path


def fit(folder, tune):
    spec = sparkdl.DataSpec(["image"], "label", columns={"image": sparkdl.data.Image(folder, tune)})
    return sparkdl.fit(ROWS, "tabular", spec, training={"epochs": 1}, workers=1)


@pytest.mark.parametrize("size", [(400, 300), (90, 700), (25, 31), (3, 200)])
@pytest.mark.parametrize("options", [{}, {"squash": True}, {"shorter_side": None}, {"shorter_side": 28}], ids=str)
def test_a_draft_shows_the_same_part_of_a_photo(size, options):
    gradient = Image.radial_gradient("L").resize(size)
    file = io.BytesIO()
    gradient.save(file, "JPEG")
    exact = replace(ImageProcessor(32, 37, 3), **options)
    difference = exact([file.getvalue()]).astype(int) - replace(exact, draft=True)([file.getvalue()])
    assert np.abs(difference).mean() < 2


@pytest.mark.long
def test_a_quantized_resnet_is_close_and_can_be_stored_and_exported(folder, tmp_path):
    encoder = pretrained.load(folder)
    small = encoder.quantized()
    assert small.is_quantized
    expected, vectors = encoder.encode(make_images()), small.encode(make_images())
    assert 0 < (vectors - expected).std() < 0.03 * expected.std()
    for again in (pretrained.Encoder.from_tensors(small.to_tensors()), small.quantized()):
        np.testing.assert_array_equal(again.encode(make_images()), vectors)
    small.export(tmp_path / "exported")
    assert (pretrained.load(tmp_path / "exported").encode(make_images()) - expected).std() < 0.03 * expected.std()


@pytest.mark.long
@pytest.mark.parametrize("tune", ["frozen", "full"])
def test_a_quantized_model_covers_its_encoder(folder, tune, tmp_path):
    model = fit(folder, tune)
    small = model.quantized()
    small.save(tmp_path / "int8")
    loaded = sparkdl.load(tmp_path / "int8")
    filters = [value for value in loaded.model.layout.constants.values() if len(value.shape) == 4]
    assert loaded.get_encoder("image").is_quantized if tune == "frozen" else len(filters) == 4
    assert not model.get_encoder("image").is_quantized
    np.testing.assert_array_equal(loaded.predict(ROWS), small.predict(ROWS))
    np.testing.assert_allclose(small.predict(ROWS), model.predict(ROWS), atol=0.05)


def test_a_small_file_of_texts_gets_no_suggestion(spark, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.spark._int8_hints", set())
    net = nn.TextEncoder(vocabulary=30_000, positions=512, width=384, depth=6, heads=12, hidden=1536)
    texts = pd.DataFrame({"text": [np.random.default_rng(i).bytes(60).hex() for i in range(400)]})
    texts.to_parquet(tmp_path / "texts.parquet")
    with caplog.at_level(logging.INFO, "sparkdl"):
        suggest_int8(spark.read.parquet(str(tmp_path / "texts.parquet")), ["text"], [(net, (512,))], "Few")
        suggest_int8(spark.range(10**8).selectExpr("string(id) as text"), ["text"], [(net, (512,))], "Many")
    assert "Few" not in caplog.text
    assert ("Many" in caplog.text) == has_int8_kernel("float32")


def test_the_table_model_gets_no_suggestion(spark, caplog, monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.spark._int8_hints", set())
    rows = pd.DataFrame({"a": np.sin(np.arange(200)), "kind": ["up", "down"] * 100, "y": np.arange(200) % 3})
    model = sparkdl.fit(rows, label="y", epochs=1).model
    with caplog.at_level(logging.INFO, "sparkdl"):
        suggest_int8(spark.range(10**10), ["id"], [(model.net, model.in_shape)], "Quantize")
    assert "Quantize" not in caplog.text


def test_spark_scores_in_int8_and_a_long_job_suggests_it_once(spark, folder, caplog, monkeypatch):
    monkeypatch.setattr("sparkdl.api.inference.spark._int8_hints", set())
    model = fit(folder, "frozen")
    small = model.quantized()
    few = spark.createDataFrame([(image,) for image in make_images()], ["image"])
    many = spark.range(10**8).selectExpr("cast(string(id) as binary) as image")
    with caplog.at_level(logging.INFO, "sparkdl"):
        scored = [row.probability.toArray() for row in small.transform(few).collect()]
        small.transform(many)
        model.transform(many.limit(3))
        assert "int8" not in caplog.text
        model.transform(many)
        model.transform(many)
    assert caplog.text.count("model.quantized()") == has_int8_kernel("float32")
    np.testing.assert_allclose(scored, small.predict(ROWS[:3]), atol=1e-5)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["image", "text"])
def test_a_quantized_model_gives_its_exact_frozen_encoder_or_warns(folder, kind, tmp_path, caplog):
    values = make_images()
    if kind == "text":
        hf = pytest.importorskip("transformers")
        folder = shutil.copytree(GOLDEN / "bert", tmp_path / "bert")
        hf.BertModel(hf.BertConfig.from_pretrained(folder, hidden_size=64)).save_pretrained(folder)
        values = TEXTS[:3]
    spec = {"features": ["x"], "label": "label", "columns": {"x": {"kind": kind, "encoder": str(folder)}}}
    small = sparkdl.fit(ROWS.assign(x=values * 8), "tabular", spec, epochs=1, workers=1).quantized().quantized()
    assert small.data.encoders["x"].is_quantized
    small.get_encoder().export(tmp_path / "exact")
    small.data.encoders["x"].export(tmp_path / "column")
    for encoder in (small.get_encoder(), pretrained.load(tmp_path / "exact"), pretrained.load(tmp_path / "column")):
        np.testing.assert_allclose(encoder.encode(values), pretrained.load(folder).encode(values), atol=1e-6)
    assert "rounded" not in caplog.text
    small.save(tmp_path / "int8")
    for copy in (sparkdl.load(tmp_path / "int8"), pickle.loads(pickle.dumps(small))):
        caplog.clear()
        copy.get_encoder().export(tmp_path / "rounded", overwrite=True)
        assert caplog.text.count("rounded to int8") == 2
