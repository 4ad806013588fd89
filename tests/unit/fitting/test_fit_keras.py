"""Fits of the ONNX files that Keras wrote in scripts/make_keras_exports.py."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest

import sparkdl
from sparkdl import nn
from sparkdl.ml import NeuralNetworkClassificationModel, NeuralNetworkClassifier
from sparkdl.nn.imported import get_import_record
from sparkdl.nn.onnx import from_onnx

pytestmark = pytest.mark.long

GOLDEN = Path(__file__).parents[2] / "golden" / "keras"
with np.load(GOLDEN / "expected.npz") as stored:
    KERAS = dict(stored)
SPEC = sparkdl.DataSpec("x", "y")
UNCHANGED = {"optimizer": {"name": "sgd", "lr": 1e-12}, "training": {"epochs": 1}}


def read(name: str) -> Any:
    return from_onnx(GOLDEN / f"{name}.onnx")


def make_rows(name: str) -> pa.Table:
    return pa.table({"x": KERAS[f"{name}/x"].tolist(), "y": [0, 1] * 3})


@pytest.mark.parametrize(
    "name", ["mlp", "binary", "cnn", "embedding", "lstm", "unrolled_gru", "transformer", "mask_zero", "random_flip_off"]
)
def test_fit_starts_at_the_probabilities_of_keras(name: str, tmp_path: Path) -> None:
    rows = make_rows(name)
    sparkdl.fit(rows, read(name), SPEC, workers=1, **UNCHANGED).save(tmp_path / "model")
    predictions = sparkdl.load(tmp_path / "model").predict(rows)
    np.testing.assert_allclose(predictions.reshape(6, -1), KERAS[f"{name}/y"], atol=1e-5)


@pytest.mark.parametrize("name", ["mlp", "binary"])
def test_the_model_alone_continues_the_fit(name: str) -> None:
    rows = make_rows(name)
    model = sparkdl.fit(rows, read(name), label="y", workers=1, **UNCHANGED)
    predictions = sparkdl.fit(rows, weights=model, workers=1, **UNCHANGED).predict(rows)
    np.testing.assert_allclose(predictions.reshape(6, -1), KERAS[f"{name}/y"], atol=1e-5)


def test_one_hot_labels_do_not_turn_the_softmax_into_sigmoids() -> None:
    one_hot = np.eye(KERAS["mlp/y"].shape[1])[[0, 1] * 3]
    with pytest.raises(sparkdl.errors.ConfigError, match="argmax"):
        sparkdl.fit(KERAS["mlp/x"], one_hot, read("mlp"), task="multilabel")


@pytest.mark.parametrize(
    "loss", ["cross_entropy", nn.SoftmaxCrossEntropy(class_weights="balanced"), nn.Focal(), nn.KLDivergence()]
)
def test_a_named_loss_replaces_the_softmax(loss: Any) -> None:
    classes = [0, 1, 2] * 2
    labels = np.eye(3)[classes].tolist() if loss == nn.KLDivergence() else classes
    rows = pa.table({"x": KERAS["mlp/x"].tolist(), "y": labels})
    model = sparkdl.fit(rows, read("mlp"), SPEC, loss=loss, workers=1, **UNCHANGED)
    np.testing.assert_allclose(model.predict(rows), KERAS["mlp/y"], atol=1e-5)


def test_regression_keeps_the_final_sigmoid() -> None:
    rows = make_rows("binary")
    model = sparkdl.fit(rows, read("binary"), SPEC, loss="mse", workers=1, **UNCHANGED)
    np.testing.assert_allclose(model.predict(rows).ravel(), KERAS["binary/y"].ravel(), atol=1e-5)


@pytest.mark.parametrize("name", ["mlp", "binary"])
def test_all_parameters_of_keras_are_trained(name: str) -> None:
    x = np.random.default_rng(0).normal(size=(500, 4))
    rows = pa.table({"x": x.tolist(), "y": (x[:, 0] > 0.5) * 1})
    options = {"optimizer": {"lr": 0.03}, "training": {"epochs": 15, "batch_size": 32}}
    model = sparkdl.fit(rows, read(name), SPEC, workers=1, **options)
    assert model.params.size == KERAS[f"{name}/size"]
    assert model.evaluate(rows)["accuracy"] > 0.95


def test_estimator_starts_from_the_imported_weights(spark, tmp_path: Path) -> None:
    df = spark.createDataFrame(make_rows("mlp").to_pylist()).coalesce(1)
    estimator = NeuralNetworkClassifier(featuresCol="x", labelCol="y", network=read("mlp"), numWorkers=1, **UNCHANGED)
    estimator.fit(df).save(str(tmp_path / "stage"))
    scored = NeuralNetworkClassificationModel.load(str(tmp_path / "stage")).transform(df)
    np.testing.assert_allclose([row.probability for row in scored.collect()], KERAS["mlp/y"], atol=1e-5)


def test_lost_layers_are_named(caplog: pytest.LogCaptureFixture) -> None:
    sparkdl.fit(make_rows("zero_biases"), read("zero_biases"), SPEC, workers=1, **UNCHANGED)
    assert "dropout" in caplog.text
    assert "no bias in hidden, head" in caplog.text
    warnings = {name: get_import_record(read(name).net).warning for name in ("cnn", "embedding", "transformer")}
    assert "BatchNorm (norm)" in warnings["cnn"]
    assert [name for name, warning in warnings.items() if "bias" in warning] == []
    assert "Normalization layer" in get_import_record(read("normalization").net).warning


def test_batch_norm_that_was_folded_into_a_convolution_is_named() -> None:
    assert "BatchNorm was probably folded" in get_import_record(read("folded_batch_norm").net).warning
    assert "BatchNorm" not in get_import_record(read("depthwise").net).warning


def test_a_random_layer_is_named_with_the_remedy() -> None:
    with pytest.raises(ValueError, match=r"got \w+/flip\. .*training=False"):
        read("random_flip")


def test_a_flip_without_a_random_operator_is_named_with_the_remedy() -> None:
    helper = pytest.importorskip("onnx.helper")
    node = helper.make_node(
        "ReverseSequence", ["x", "lengths"], ["y"], "model/random_flip/ReverseV2_ReverseSequence__9"
    )
    model = helper.make_model(helper.make_graph([node], "graph", [], []), producer_name="tf2onnx")
    with pytest.raises(ValueError, match=r"got model/random_flip\. .*training=False"):
        from_onnx(model)


def test_a_recurrent_loop_names_the_remedy() -> None:
    with pytest.raises(ValueError, match="unroll=True"):
        read("gru")


def test_a_keras_model_names_the_route() -> None:
    # Keras is not a test dependency. Its models are callable, and are recognized by the module of a base class.
    base = type("Model", (), {"__module__": "keras.src.models.model", "__call__": lambda self, *args: None})
    model = type("Custom", (base,), {})()
    for net in (model, [model], "net.keras", lambda: model, lambda shape, outputs: model):
        with pytest.raises(TypeError, match=r"export.*from_onnx"):
            sparkdl.fit(make_rows("mlp"), net, SPEC, workers=1)
    with pytest.raises(TypeError, match=r"export.*from_onnx"):
        NeuralNetworkClassifier(network=model)
    with pytest.raises(TypeError, match=r"export.*from_onnx"):
        from_onnx(model)
