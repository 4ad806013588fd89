"""`fit` starts from the weights of an imported ONNX network, and leaves its inputs and targets unchanged."""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from onnx import TensorProto, helper

import sparkdl
from sparkdl.errors import ConfigError
from sparkdl.nn.onnx import from_onnx
from tests.support.onnx_cases import outputs
from tests.support.onnx_foreign import Foreign

pytestmark = pytest.mark.long

X = (3 + np.random.default_rng(0).standard_normal((16, 4))).astype(np.float32)
REGRESSION = sparkdl.DataSpec("x", "y", task="regression")


def build_file(tied: bool) -> Any:
    f = Foreign((4,))
    W = f.weight(4, 4)
    hidden = f.add("Tanh", f.add("MatMul", "in", W))
    hidden = f.add("MatMul", hidden, f.add("Transpose", W) if tied else f.weight(4, 4))
    return f.build(f.add("Gemm", hidden, f.weight(4, 2), f.weight(2)))


def fit(df: pd.DataFrame, net: Any, spec: sparkdl.DataSpec, lr: float = 1e-12, **options: Any) -> Any:
    training = {"epochs": 1, "batch_size": 16}
    return sparkdl.fit(df, net, spec, optimizer={"name": "sgd", "lr": lr}, training=training, **options)


@pytest.mark.parametrize("tied", [False, True])
@pytest.mark.parametrize("whole", [False, True])
def test_regression_starts_from_the_imported_weights(whole: bool, tied: bool, tmp_path: Path) -> None:
    got = from_onnx(build_file(tied))
    df = pd.DataFrame({"x": list(X), "y": list(100 + 10 * X[:, :2])})
    fit(df, got if whole else got.net, REGRESSION).save(tmp_path / "model")
    predictions = sparkdl.load(tmp_path / "model").predict(df)
    np.testing.assert_allclose(predictions, outputs(got, X), atol=1e-5)


def test_changed_parameters_are_used_and_checked() -> None:
    got = from_onnx(build_file(tied=False))
    df = pd.DataFrame({"x": list(X), "y": np.arange(16) % 2})
    spec = sparkdl.DataSpec("x", "y")
    np.testing.assert_allclose(fit(df, got._replace(params=2 * got.params), spec).params, 2 * got.params, atol=1e-6)
    assert not np.allclose(fit(df, got, spec, lr=0.1).params, got.params)
    with pytest.raises(ValueError, match="params must have the shape"):
        fit(df, got._replace(params=got.params[1:]), spec)
    with pytest.raises(ConfigError, match="channels_last"):
        fit(df, got, sparkdl.DataSpec("x", "y", shape=(2, 2)))


def test_multilabel_fit_keeps_the_output_bias() -> None:
    got = from_onnx(build_file(tied=False))
    df = pd.DataFrame({"x": list(X), "y": [["a"], ["a", "b"]] * 8})
    np.testing.assert_allclose(fit(df, got, sparkdl.DataSpec("x", "y")).params, got.params, atol=1e-6)


@pytest.mark.parametrize("tied", [False, True])
def test_columns_map_to_the_inputs_of_the_file(tied: bool) -> None:
    f = Foreign((2,))
    W = f.weight(2, 2)
    items = f.add("ReduceMean", f.add("Gather", W if tied else f.weight(2, 2), "ids"), axes=[1], keepdims=0)
    model = f.build(f.add("Add", f.add("MatMul", "in", W), items))
    model.graph.input.append(helper.make_tensor_value_info("ids", TensorProto.INT64, ["N", 3]))
    got = from_onnx(model)
    ids = np.random.default_rng(0).integers(0, 2, (16, 3))
    df = pd.DataFrame({"x": list(X[:, :2]), "ids": list(ids), "y": list(X[:, 2:])})
    predictions = fit(df, got, sparkdl.DataSpec(["x", "ids"], "y", task="regression")).predict(df)
    np.testing.assert_allclose(predictions, outputs(got, np.hstack([X[:, :2], ids], dtype=np.float32)), atol=1e-5)


def test_fit_warns_once_of_what_the_file_lost(caplog: pytest.LogCaptureFixture) -> None:
    file = build_file(tied=False)
    file.producer_name = "pytorch"
    with caplog.at_level(logging.WARNING):
        got = from_onnx(file)
        assert not caplog.records
        fit(pd.DataFrame({"x": list(X), "y": list(X[:, :2])}), got, REGRESSION)
    assert caplog.text.count("requires_grad") == 1


@pytest.mark.parametrize("freeze", [[], ["*W*"]])
def test_a_model_with_tied_weights_is_exported_quantized_and_embedded(freeze: list[str], tmp_path: Path) -> None:
    df = pd.DataFrame({"x": list(X), "y": list(X[:, :2])})
    model = fit(df, from_onnx(build_file(tied=True)), REGRESSION, lr=0.01, freeze=freeze)
    model.save_onnx(tmp_path / "model.onnx")
    np.testing.assert_allclose(outputs(from_onnx(tmp_path / "model.onnx"), X), model.predict(df), atol=1e-5)
    np.testing.assert_allclose(model.quantized().predict(df), model.predict(df), atol=1e-5)
    assert model.embed(df).shape == (16, 4)
    with pytest.raises(ConfigError, match="state_dict"):
        model.state_dict()


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_integers_that_the_file_computes_with_are_not_rounded(dtype: str) -> None:
    f = Foreign((2,))
    gap = f.add("Cast", f.add("Sub", "end", "start"), to=TensorProto.FLOAT)
    model = f.build(f.add("Mul", f.add("MatMul", "in", f.weight(2, 2)), gap))
    model.graph.input.extend(helper.make_tensor_value_info(x, TensorProto.INT64, ["N", 1]) for x in ("start", "end"))
    df = pd.DataFrame({"x": list(X[:, :2]), "start": 7, "end": 8, "y": list(X[:, 2:])})
    spec = sparkdl.DataSpec(["x", "start", "end"], "y", task="regression")
    large = df.assign(start=1_700_000_001, end=1_700_000_002)
    small = sparkdl.fit(df, from_onnx(model), spec, training={"epochs": 1, "dtype": dtype})
    if dtype == "float64":
        np.testing.assert_array_equal(small.predict(large), small.predict(df))
    else:
        with pytest.raises(sparkdl.errors.DataError, match="too large for float32"):
            fit(large, from_onnx(model), spec)
