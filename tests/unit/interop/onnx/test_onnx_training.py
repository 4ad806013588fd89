"""Files from PyTorch's exporters train as their modules do, and report what they have lost."""

from __future__ import annotations

import functools
import json
from typing import Any

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.nn.codec import decode_layer, encode
from sparkdl.nn.imported import get_import_record
from sparkdl.nn.onnx import ImportedNetwork, from_onnx, to_onnx
from tests.catalogue import GOLDEN
from tests.support.onnx_cases import outputs
from tests.support.onnx_foreign import Foreign, close, onnx_outputs

LR = 0.1
TOKEN_MODULES = ("TwoTower", "LanguageModel")


@functools.cache
def export(name: str, exporter: str) -> tuple[Any, Any, bytes]:
    """Return a module, an input and its file."""
    torch = pytest.importorskip("torch")
    pytest.importorskip("onnxscript")
    from tests.support import onnx_training_modules as modules

    torch.manual_seed(0)
    module = getattr(modules, name)()
    x = torch.randint(0, 9, (3, 4)) if name in TOKEN_MODULES else torch.randn(3, 6)
    options = {
        "script-train": {"do_constant_folding": False, "training": torch.onnx.TrainingMode.TRAINING},
        "dynamo-train": {"optimize": False},
    }.get(exporter, {})
    return module, x, modules.export(module.train(bool(options)), x, exporter.startswith("dynamo"), **options)


def take_step(got: ImportedNetwork, x: Array, dy: Array) -> tuple[nn.Layout, Array]:
    """Return the parameters after one SGD step on the loss sum(y * dy). Buffers take their new values."""
    layout = nn.Layout(got.net.declare_params(got.in_shape))
    grad = np.zeros_like(got.params)
    ctx = nn.Ctx(train=True, rng=np.random.default_rng(0))
    p = layout.view_by_layer(got.params)
    got.net.backward(p, got.net.forward(p, x, ctx)[1], dy, layout.view_by_layer(grad), ctx)
    params = grad / len(x)
    params[: layout.num_trainable] = (got.params - LR * grad)[: layout.num_trainable]
    return layout, params


def get_warning(got: ImportedNetwork) -> str:
    record = get_import_record(got.net)
    assert record is not None
    return record.warning


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "exporter"),
    [
        *((n, e) for n in ("TiedAutoencoder", "TwoTower", "Siamese") for e in ("script", "dynamo-train")),
        *((n, e) for n in ("LanguageModel", "Scalars") for e in ("script", "script-train", "dynamo")),
    ],
)
def test_gradient_step_matches_torch(name: str, exporter: str) -> None:
    module, x, file = export(name, exporter)
    torch = pytest.importorskip("torch")
    got = from_onnx(file)
    samples = x.numpy().astype(np.float32)
    y = module(x)
    close(outputs(got, samples), y.detach().numpy())

    dy = torch.randn_like(y)
    weights = dict(module.named_parameters())
    grads = torch.autograd.grad(y, list(weights.values()), dy)
    stepped = {key: w - LR * g for (key, w), g in zip(weights.items(), grads, strict=True)}
    expected = torch.func.functional_call(module, stepped, (x,)).detach().numpy()
    layout, params = take_step(got, samples, dy.numpy())
    assert layout.num_trainable == sum(w.numel() for w in weights.values())
    close(outputs(got._replace(params=params), samples), expected)

    rebuilt = decode_layer(json.loads(json.dumps(encode(got.net))))
    close(outputs(ImportedNetwork(rebuilt, got.in_shape, params), samples), expected)
    if y.ndim == 2:
        close(onnx_outputs(to_onnx(nn.Model(got.net, nn.MSE(), got.in_shape), params), samples), expected)


@pytest.mark.long
def test_learned_scalars_do_not_rename_other_layers() -> None:
    got = from_onnx(export("TwoTower", "script")[2])
    assert "temperature" in got.net.declare_params(got.in_shape)
    f = Foreign((3,))
    model = f.build(f.add("Gemm", f.add("Mul", "in", f.weight(1)), f.weight(3, 2)))
    assert list(from_onnx(model).net.declare_params((3,))) == ["dense_1/W"]
    model.graph.initializer[0].name = model.graph.node[0].input[1] = "temperature"
    assert list(from_onnx(model).net.declare_params((3,))) == ["graph_0/scalar/value", "dense_1/W"]


@pytest.mark.long
@pytest.mark.parametrize("exporter", ["script-train", "dynamo-train"])
def test_training_exports_keep_dropout_and_batch_norm(exporter: str) -> None:
    file = export("build_regularized", exporter)[2]
    got = from_onnx(file)
    assert isinstance(got.net, nn.Sequential)
    assert nn.Dropout(0.25) in got.net.layers
    assert nn.BatchNorm(momentum=0.9) in got.net.layers
    assert "dropout" not in get_warning(got).lower()
    assert "BatchNorm" not in get_warning(got)
    assert "removed" not in get_warning(got)


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "exporter", "phrases"),
    [
        ("build_regularized", "script", ["no dropout", "BatchNorm", "requires_grad", "optimize=False"]),
        ("build_regularized", "dynamo", ["no dropout", "BatchNorm", "2.weight"]),
        ("TwoTower", "dynamo", ["padding_idx", "temperature"]),
    ],
)
def test_warning_names_what_the_file_lost(name: str, exporter: str, phrases: list[str]) -> None:
    warning = get_warning(from_onnx(export(name, exporter)[2]))
    assert [phrase for phrase in phrases if phrase not in warning] == []


def test_equal_layers_with_one_weight_are_shared() -> None:
    f = Foreign((3,))
    W = f.weight(3, 3)
    got = from_onnx(f.build(f.add("MatMul", f.add("Tanh", f.add("MatMul", "in", W)), f.add("Identity", W))))
    assert isinstance(got.net, nn.Graph)
    assert got.net.nodes[-1].shares == "dense_1"


@pytest.mark.parametrize(("start", "trainable"), [(3, 18), (2, 21)])
def test_slices_of_a_weight_are_tied_if_they_overlap(start: int, trainable: int) -> None:
    f = Foreign((3,))
    W = f.weight(7, 3)
    first, second = (f.add("Slice", W, f.constant([i]), f.constant([i + 3])) for i in (0, start))
    model = f.build(f.add("MatMul", f.add("MatMul", "in", first), second))
    got = from_onnx(model)
    x = np.ones((2, 3), np.float32)
    assert got.params.size == trainable
    close(outputs(got, x), onnx_outputs(model, x))


def test_merged_norm_scales_are_not_tied_in_a_file_without_metadata() -> None:
    got = from_onnx(GOLDEN / "onnx" / "encoder-dynamo-any.onnx")
    assert {"layer_norm_1/gamma", "layer_norm_2/gamma"} <= got.net.declare_params(got.in_shape).keys()


def test_deduplicated_zero_biases_are_not_tied() -> None:
    f = Foreign((3,))
    b = f.constant(np.zeros(3, np.float32))
    got = from_onnx(f.build(f.add("Gemm", f.add("Gemm", "in", f.weight(3, 3), b), f.weight(3, 3), b)))
    assert got.net == nn.Sequential([nn.Dense(3), nn.Dense(3)])
    assert not get_warning(got)


def test_tied_network_updates_running_statistics_unless_frozen() -> None:
    f = Foreign((3,))
    W = f.weight(3, 2)
    ones = f.constant(np.ones(2, np.float32))
    zeros = f.constant(np.zeros(2, np.float32))
    hidden = f.add("BatchNormalization", f.add("MatMul", "in", W), ones, zeros, zeros, ones)
    got = from_onnx(f.build(f.add("MatMul", hidden, f.add("Transpose", W))))
    x = np.random.default_rng(0).standard_normal((5, 3)).astype(np.float32)
    layout, params = take_step(got, x, x)
    before = layout.view_by_name(got.params)
    close(layout.view_by_name(params)["batch_norm_1.mean"], 0.1 * (x @ before[W]).mean(0))

    model, params = nn.freeze(nn.Model(got.net, nn.MSE(), (3,)), got.params, ["batch_norm_1.*"])
    y, _ = got.net.forward(model.layout.view_by_layer(params), x, nn.Ctx(train=True))
    close(y, outputs(got, x))


def test_network_is_initialized_with_the_imported_weights() -> None:
    f = Foreign((3,))
    got = from_onnx(f.build(f.add("Gemm", "in", f.weight(3, 2), f.weight(2))))
    for net in (got.net, nn.Sequential([got.net, nn.ReLU()])):
        assert np.array_equal(nn.Model(net, nn.MSE(), (3,)).init(np.random.default_rng(0)), got.params)
