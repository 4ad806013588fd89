"""Accuracy, layer selection and persistence of int8 models."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.backends.spark.serialization import from_bytes, to_bytes
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.errors import ModelFormatError
from sparkdl.nn import Model, unfreeze
from sparkdl.nn.transforms.quantize import count_quantizable_madds, quantize_model
from sparkdl.nn.transforms.transfer import freeze_at_values
from sparkdl.storage.files import LocalFiles
from sparkdl.storage.tensors import from_safetensors, to_safetensors
from sparkdl.train.checkpoint.model_io import ModelState, load_model, save_model
from sparkdl.train.checkpoint.warm_start import read_weights

FILES = LocalFiles()
NETS = {
    "dense": (nn.Sequential((nn.Dense(96), nn.BatchNorm(), nn.ReLU(), nn.Dense(64), nn.Tanh(), nn.Dense(3))), (70,)),
    "attention": (nn.Sequential((nn.TransformerBlock(4), nn.Flatten(), nn.Dense(3))), (5, 64)),
    "residual": (nn.Sequential((nn.Residual(nn.Dense(64)), nn.Dense(3))), (64,)),
}


def model_of(name: str) -> tuple[Model, Array, Array]:
    """A net with random weights and statistics, and rows for it."""
    rng, (net, in_shape) = np.random.default_rng(5), NETS[name]
    model = Model(net, nn.SoftmaxCrossEntropy(), in_shape)
    params = model.init(rng)
    params[model.layout.num_trainable :] += rng.random(model.layout.size - model.layout.num_trainable)
    return model, params, rng.standard_normal((200, *in_shape)).astype(np.float32)


@pytest.mark.parametrize("name", NETS)
def test_predictions_stay_close(name: str) -> None:
    model, params, x = model_of(name)
    small, rest = quantize_model(model, params)
    assert small.constants
    assert all(min(matrix.shape) >= 64 for matrix in small.constants.values())
    assert rest.size + sum(matrix.size for matrix in small.constants.values()) == small.layout.num_parameters
    z, other = model.predict_raw(params, x), small.predict_raw(rest, x)
    assert 0 < np.abs(z - other).std() < 0.03 * z.std()
    np.testing.assert_allclose(small.predict_raw(rest, x[:1]), other[:1], rtol=1e-5, atol=1e-5)
    whole, floats = unfreeze(small, rest)
    assert whole.constants is None
    assert np.abs(whole.predict_raw(floats, x) - z).std() < 0.03 * z.std()


def test_small_layers_are_not_quantized() -> None:
    model = Model(nn.Sequential((nn.Conv2D(64, 3), nn.Flatten(), nn.Dense(10))), nn.SoftmaxCrossEntropy(), (4, 4, 64))
    params = model.init(np.random.default_rng(0))
    small, rest = quantize_model(model, params)
    assert small.constants is None
    np.testing.assert_array_equal(rest, params)


def test_quantized_model_round_trips_through_save_and_pickle(tmp_path: Path) -> None:
    model, params, x = model_of("dense")
    small, rest = quantize_model(model, params)
    expected = small.predict(rest, x)
    sizes = []
    for name, state in (("whole", ModelState(model, params)), ("small", ModelState(small, rest))):
        save_model(FILES, str(tmp_path / name), state)
        sizes.append((tmp_path / name / "weights.safetensors").stat().st_size)
    assert sizes[1] < 0.35 * sizes[0]
    loaded = load_model(FILES, str(tmp_path / "small"))
    sent, sent_rest = from_bytes(to_bytes((small, rest)))
    for again, values in ((loaded.model, loaded.params), (sent, sent_rest)):
        np.testing.assert_array_equal(again.predict(values, x), expected)
    with pytest.raises(ModelFormatError, match="Start from the unquantized model"):
        read_weights(FILES, str(tmp_path / "small"))


def test_matrices_of_another_shape_are_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save_model(FILES, str(tmp_path / "model"), ModelState(*quantize_model(*model_of("dense")[:2])))
    path, changed = tmp_path / "model/weights.safetensors", "dense_0/W"
    tensors = from_safetensors(path.read_bytes())
    monkeypatch.setattr("sparkdl.train.checkpoint.model_io.verify_checksum", lambda *_: None)
    for other, message in (
        ({changed: tensors[changed][1:]}, "do not match the network"),
        ({changed: tensors[changed][:, 1:]}, "lacks a scale for each of its columns"),
        ({f"{changed}:scale": tensors[changed]}, "lacks a scale for each of its columns"),
    ):
        path.write_bytes(to_safetensors(tensors | other))
        with pytest.raises(ModelFormatError, match=message):
            load_model(FILES, str(tmp_path / "model"))


def build_cnn() -> tuple[Model, Array, Array]:
    """A net with two narrow convolutions, a strided and a Winograd one in int8, and a dense layer."""
    narrow = (nn.Conv2D(32, 3), nn.ReLU(), nn.Conv2D(128, 3), nn.ReLU())
    wide = (nn.Conv2D(256, 3, 2), nn.BatchNorm(), nn.ReLU(), nn.Conv2D(256, 3), nn.MaxPool2D())
    model = Model(nn.Sequential((*narrow, *wide, nn.Flatten(), nn.Dense(64))), nn.SoftmaxCrossEntropy(), (8, 8, 3))
    rng = np.random.default_rng(0)
    return model, model.init(rng), rng.standard_normal((20, 8, 8, 3), np.float32)


@pytest.mark.long
def test_wide_convolutions_are_quantized_saved_and_independent_of_the_batch(tmp_path: Path) -> None:
    model, params, x = build_cnn()
    small, rest = quantize_model(model, params)
    assert list(small.constants) == ["conv2d_4/W", "conv2d_6/W", "dense_9/W"]
    assert count_quantizable_madds(model.net, model.in_shape) == 16 * 9 * 256 * (128 + 256) + 1024 * 64
    z, other = model.predict_raw(params, x), small.predict_raw(rest, x)
    assert 0 < (z - other).std() < 0.05 * z.std()
    if are_kernels_enabled():
        np.testing.assert_array_equal(small.predict_raw(rest, x[7:8]), other[7:8])
    save_model(FILES, str(tmp_path / "cnn"), ModelState(small, rest))
    loaded = load_model(FILES, str(tmp_path / "cnn"))
    for again, values in ((loaded.model, loaded.params), from_bytes(to_bytes((small, rest)))):
        np.testing.assert_array_equal(again.predict_raw(values, x), other)


@pytest.mark.long
def test_a_model_with_int8_dense_layers_keeps_them_when_its_convolutions_follow() -> None:
    model, params, _ = build_cnn()
    small, rest = quantize_model(model, params)
    earlier = freeze_at_values(*unfreeze(small, rest), {"dense_9/W": small.constants["dense_9/W"]})
    assert set(quantize_model(*earlier)[0].constants) == set(small.constants)
