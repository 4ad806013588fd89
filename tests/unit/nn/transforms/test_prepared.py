"""A network that is prepared for scoring must give the outputs of the network itself."""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from sparkdl import nn
from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array
from sparkdl.compiled import blas, use_compiled_kernels
from sparkdl.compiled.byte_tiles import get_int8_register_bytes
from sparkdl.nn import preparation
from sparkdl.nn.operators import products
from sparkdl.nn.operators.program import Argument, Step, Variable
from sparkdl.nn.transforms import prepare
from sparkdl.nn.transforms.quantize import export_int8_tensors, quantize_model, split_int8_tensors
from sparkdl.ops.fast import epilogue

pytestmark = pytest.mark.skipif(not get_int8_register_bytes(), reason="needs AVX2")

CONV = ((1, 1), (0, 0), (1, 1), 1)  # stride, padding, dilation and groups
NORM = ("%gamma", "%beta", "%mean", "%var")
VARIABLES = {"W": (8, 8, 1, 1), "K": (8, 8, 3, 3), "L": (8, 8), "row": (8,), "channel": (8, 1, 1), "image": (8, 8, 8)}
VARIABLES |= {name[1:]: (8,) for name in NORM}
POINTWISE = ("conv2d", "%x", "%W", "%beta", *CONV)
LINEAR = ("linear", "%x", "%L", None)
# Steps, each named by its position, and the number of them that remain. All axes are equally long.
GRAPHS: dict[str, tuple[list[tuple[Any, ...]], int]] = {
    "block": (
        [
            POINTWISE,
            ("batch_norm", "%0", *NORM, False, 0.1, 0.01, None),
            ("getitem", "%1", 0),
            ("add_into", "%2", "%x"),
            ("relu_into", "%3"),
        ],
        1,
    ),
    "layer scale": (
        [POINTWISE, ("dropout", "%0", 0.5, False), ("exp", "%channel"), ("mul", "%2", "%1"), ("add", "%x", "%3", 1)],
        1,
    ),
    "window": ([("conv2d", "%x", "%K", None, (1, 1), "same", (1, 1), 1), ("hardtanh", "%0", 0.0, 6.0)], 1),
    "exact GELU": ([LINEAR, ("gelu", "%0", "none")], 1),
    "tanh GELU": ([LINEAR, ("gelu", "%0", "tanh")], 2),
    "other limits": ([POINTWISE, ("hardtanh", "%0", 0.0, 1.0)], 2),
    "factor of another axis": ([POINTWISE, ("mul", "%0", "%row")], 2),
    "norm of another axis": ([LINEAR, ("batch_norm", "%0", *NORM, False, 0.1, 0.01, True), ("getitem", "%1", 0)], 3),
    "batch statistics": ([POINTWISE, ("batch_norm", "%0", *NORM, True, 0.1, 0.01, None), ("getitem", "%1", 0)], 3),
    "broadcast residual": ([LINEAR, ("add", "%0", "%image", 1), ("silu", "%1")], 1),
    "weighted residual": ([LINEAR, ("add", "%0", "%x", 2)], 2),
    "scaled sum": ([LINEAR, ("add", "%0", "%x", 1), ("mul", "%1", 2.0)], 2),
    "sum after the activation": ([LINEAR, ("hardswish", "%0"), ("add", "%1", "%row", 1)], 2),
    "two readers": ([LINEAR, ("relu", "%0"), ("mul", "%1", "%0")], 3),
    "computed weights": ([("mean", "%x", (0, 1), False), ("linear", "%x", "%0", None)], 2),
    "sum into a constant": (
        [("linear", "%image", "%L", None), ("mean", "%x", (0,), False), ("add_into", "%0", "%1"), ("mul", "%x", "%2")],
        3,
    ),
}
BLOCK = nn.Sequential((nn.Conv2D(24, 1, bias=False), nn.BatchNorm(), nn.HardSwish(), nn.Conv2D(24, 3, groups=24)))
GATE = nn.Node("gate", "a", nn.Sequential((nn.Conv2D(8, 1), nn.Sigmoid())))
NETS = {
    "residual": (nn.Sequential((nn.Residual(BLOCK, nn.Conv2D(24, 1)), nn.ReLU(), nn.Dropout(0.5))), 4),
    "concat": (nn.Concat((nn.Checkpointed(BLOCK), nn.Conv2D(4, 3, padding_mode="reflect"))), 4),
    "strides": (nn.Sequential((nn.Conv2D(8, 1, 2), nn.Clip(0, 6), nn.Conv2D(8, 1, padding=1), nn.BatchNorm())), 2),
    "graph": (
        nn.Graph(
            (
                nn.Node("a", "input", nn.Conv2D(8, 3, groups=2)),
                GATE,
                nn.Node("b", ("a", "gate"), merge="multiply", shares="a"),
                nn.Node("c", ("b", "input"), nn.SiLU(), merge="add"),
            ),
            ("c", "gate"),
        ),
        8,
    ),
}


@pytest.fixture(autouse=True)
def compiled_kernels() -> Iterator[None]:
    """Use the kernels even with SPARKDL_COMPILED=0, because no network is prepared without them."""
    with use_compiled_kernels(True):
        yield


@pytest.fixture(autouse=True)
def fused_steps(monkeypatch: pytest.MonkeyPatch) -> list[list[Step]]:
    """Prepare even tiny networks, and collect the steps of each preparation."""
    collected: list[list[Step]] = []

    def fuse(*args: Any, **options: Any) -> list[Step]:
        collected.append(products.fuse_products(*args, **options))
        return collected[-1]

    monkeypatch.setattr(preparation, "MIN_MADDS", 0)
    monkeypatch.setattr(preparation, "MIN_REUSE", 0)
    monkeypatch.setattr(prepare, "fuse_products", fuse)
    return collected


def build_graph(calls: list[tuple[Any, ...]], shapes: dict[str, Any] = VARIABLES, shape: Any = (8, 8, 8)) -> nn.Layer:
    steps = [Step(str(i), operator, tuple(args)) for i, (operator, *args) in enumerate(calls)]
    variables = [Variable(name, size, keys=(name,)) for name, size in shapes.items()]
    return nn.OperatorGraph([Argument("x", shape)], [Argument(steps[-1].name, shape)], variables, steps)


def draw(net: nn.Layer, shape: Any = (8, 8, 8)) -> tuple[nn.Model, Array, Array]:
    rng = np.random.default_rng(0)
    model = nn.Model(net, nn.MSE(), shape)
    params = rng.standard_normal(model.layout.size, np.float32)
    for name, view in model.layout.view_by_name(params).items():
        view[...] = view**2 if name.endswith("var") else view
    return model, params, rng.standard_normal((3, *shape), np.float32)


def check(model: nn.Model, params: Array, x: Array) -> None:
    expected = model.predict_raw(params, x)
    for _ in range(2):  # a call must not change the prepared network
        np.testing.assert_allclose(model.predict(params, x), expected, rtol=1e-4, atol=1e-5 * np.abs(expected).max())


@pytest.mark.parametrize("name", GRAPHS)
def test_imported_steps_are_fused_only_where_that_is_exact(name: str, fused_steps: list[list[Step]]) -> None:
    calls, remaining = GRAPHS[name]
    check(*draw(build_graph(calls)))
    assert list(map(len, fused_steps)) == [remaining]


@pytest.mark.parametrize("name", NETS)
def test_containers_are_fused(name: str, fused_steps: list[list[Step]]) -> None:
    net, remaining = NETS[name]
    model, params, x = draw(net)
    check(model, params, x)
    assert len(fused_steps) == 1
    assert len(fused_steps[0]) <= remaining + 1
    assert len(model.predict(params, x[:0])) == 0


def test_float64_inputs_of_a_graph_are_not_rounded(fused_steps: list[list[Step]]) -> None:
    inputs = (nn.Input("start", (2, 2, 1)), nn.Input("end", (2, 2, 1)))
    duration = nn.Node("duration", ("end", "start"), nn.Conv2D(8, 1), merge="subtract")
    model, params, x = draw(nn.Graph((duration,), "duration", inputs), Inputs(inputs))
    check(model, params, x.astype(np.float64) + 1e9)
    assert len(fused_steps) == 1


def test_changed_weights_are_prepared_again(fused_steps: list[list[Step]]) -> None:
    model, params, x = draw(BLOCK)
    check(model, params, x)
    W = model.layout.view_by_name(params)["conv2d_0/W"]
    W[..., 1] *= -1
    check(model, params, x)
    W[..., [2, 4]] = W[..., [4, 2]]
    check(model, params, x)
    other = params.copy()
    params[:] = 0
    check(model, other, x)
    assert len(fused_steps) == 4
    check(pickle.loads(pickle.dumps(model)), other, x)


@pytest.mark.parametrize("rows", [1, 64])
def test_threads_share_a_product_without_changing_it(rows: int, monkeypatch: pytest.MonkeyPatch) -> None:
    net = nn.Sequential((nn.Residual(nn.Conv2D(200, 1)), nn.ReLU()))
    model, params, x = draw(net, (2, rows, 200))
    expected = model.predict(params, x)
    monkeypatch.setattr(epilogue, "MIN_SHARED_WORK", 1)
    with ThreadPoolExecutor(2) as pool, blas.share_products(pool, 3):
        np.testing.assert_array_equal(model.predict(params, x), expected)


def test_imported_convolutions_are_quantized() -> None:
    calls = [
        ("conv2d", "%x", "%K", None, (1, 1), (2, 2), (2, 2), 1),
        ("relu", "%0"),
        ("conv2d", "%1", "%W", None, *CONV),
    ]
    shape = (128, 4, 5)
    model, params, x = draw(build_graph(calls, {"K": (128, 128, 3, 3), "W": (128, 128, 1, 1)}, shape), shape)
    small, rest = quantize_model(model, params)
    assert {name: W.shape for name, W in small.constants.items()} == {"K": (3, 3, 128, 128), "W": (1, 1, 128, 128)}
    z = model.predict(params, x)
    assert 0 < (small.predict(rest, x) - z).std() < 0.05 * z.std()
    check(small, rest, x)
    restored = small.net.to_state_dict(dict(small.constants))
    for name, W in model.layout.view_by_name(params).items():
        assert (restored[name] - W).std() < 0.03


def test_stored_filters_keep_their_version_and_the_first_is_not_prepared(fused_steps: list[list[Step]]) -> None:
    model, params, x = draw(nn.Sequential((nn.Conv2D(128, 3, 2), nn.ReLU())), (4, 4, 64))
    small, rest = quantize_model(model, params)
    tensors = export_int8_tensors(small)
    outputs = []
    for version, scale in enumerate((tensors["conv2d_0/W:scale"][0], tensors["conv2d_0/W:scale"]), 1):
        _, matrices = split_int8_tensors(tensors | {"conv2d_0/W:scale": scale})
        assert matrices["conv2d_0/W"].version == version
        outputs.append(replace(small, constants=type(small.constants)(matrices)).predict(rest, x))
        assert len(fused_steps) == version - 1
    np.testing.assert_array_equal(outputs[1], small.predict(rest, x))
    assert not np.array_equal(*outputs)
