"""ONNX export, round trips and import of third-party graphs, all compared with ONNX Runtime."""

from __future__ import annotations

import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import onnx
import pytest

from sparkdl._base.inputs import Inputs
from sparkdl._base.typing import Array, Shape
from sparkdl.interop.onnx.common import require_onnx_package
from sparkdl.interop.onnx.write import WALKERS
from sparkdl.nn import (
    LSTM,
    MSE,
    Concat,
    Conv2D,
    Ctx,
    Dense,
    Flatten,
    GlobalAvgPool,
    Graph,
    Layer,
    Layout,
    MemberDense,
    Model,
    Node,
    Permute,
    ReLU,
    Sequential,
)
from sparkdl.nn.onnx import ImportedNetwork, from_onnx, to_onnx
from sparkdl.nn.zoo import ZOO
from tests.catalogue import LAYERS, LayerCase
from tests.support.case_groups import within
from tests.support.onnx_cases import outputs
from tests.support.onnx_foreign import Foreign, close, onnx_outputs

RNG = np.random.default_rng(11)


class AnyLoss(MSE):
    """A loss that accepts any output shape."""

    def check_shapes(self, out_shape: Shape) -> None:
        pass


def random_params(net: Layer, in_shape: Shape) -> Array:
    """Perturb each parameter relative to its initial scale, so that deep networks neither explode nor die."""
    layout = Layout(net.declare_params(in_shape))
    vec = layout.init(RNG)
    for view in layout.view_by_name(vec).values():
        view += 0.1 * (view.std() or 1) * RNG.standard_normal(view.shape)
    return vec.astype(np.float32)


def count_operators(model: Any) -> Counter[str]:
    return Counter(node.op_type for node in model.graph.node)


def check_round_trip(net: Layer, in_shape: Shape, x: Array) -> tuple[Any, ImportedNetwork]:
    model, vec = Model(net, AnyLoss(), in_shape), random_params(net, in_shape)
    written = to_onnx(model, vec)
    y = onnx_outputs(written, x)
    close(y, model.predict_raw(vec, x))
    read = from_onnx(written)
    assert read.in_shape == in_shape
    close(outputs(read, x), y)
    return written, read


def is_exportable(case: LayerCase) -> bool:
    """Locally connected layers and those that mask another value than 0 cannot be exported."""
    return case.mark is None and type(case.layer) in WALKERS


def is_importable(case: LayerCase) -> bool:
    """Layers with named inputs, per-member weights or masks cannot be imported."""
    if "classifier-tokens" in case.id or case.id in ("mark_steps", "embedding-leading"):
        return False
    return not isinstance(case.layer, MemberDense) and not isinstance(case.in_shape, Inputs)


@within("case", [c for c in LAYERS if is_exportable(c) and is_importable(c)])
def test_layer_outputs_survive_a_round_trip(case: LayerCase) -> None:
    x = case.make_x(RNG, (3, *case.in_shape)).astype(np.float32)
    check_round_trip(case.layer, case.in_shape, x)


@pytest.mark.parametrize(
    "case", [c for c in LAYERS if is_exportable(c) and not is_importable(c)], ids=lambda case: case.id
)
def test_export_only_layers_match_onnx_runtime(case: LayerCase) -> None:
    """Each named feature becomes a separate graph input."""
    model, vec = Model(case.layer, AnyLoss(), case.in_shape), random_params(case.layer, case.in_shape)
    x = case.make_x(RNG, (3, *case.in_shape)).astype(np.float32)
    inputs: Any = x
    if isinstance(case.in_shape, Inputs):
        parts = case.in_shape.iter_column_slices()
        inputs = {p.name: x[:, at].reshape(3, *p.shape).astype(np.int64 if p.size else np.float32) for p, at in parts}
    close(onnx_outputs(to_onnx(model, vec), inputs), model.predict_raw(vec, x))


@within("case", [c for c in LAYERS if not is_exportable(c)])
def test_unsupported_layers_are_rejected(case: LayerCase) -> None:
    model = Model(case.layer, AnyLoss(), case.in_shape)
    reason = "masked time steps are not supported" if type(case.layer) in WALKERS else "layer type is not supported"
    with pytest.raises(ValueError, match=f"^to_onnx: .*{reason}"):
        to_onnx(model, model.init(RNG))


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "in_shape", "transposes", "kind"),
    [
        ("densenet121", (28, 28, 1), 1, Graph),
        ("googlenet", (28, 28, 3), 1, Graph),
        ("lstm_classifier", (7, 5), 1, Sequential),
        ("mobilenet_v1", (28, 28, 3), 1, Sequential),
        ("resnet20", (28, 28, 3), 1, Graph),
        ("transformer_classifier", (7, 5), 0, Graph),
        ("vgg11", (28, 28, 3), 1, Sequential),
        ("lenet5", (28, 28, 3), 2, Sequential),
    ],
)
def test_zoo_networks_round_trip_with_few_transposes(name: str, in_shape: Shape, transposes: int, kind: type) -> None:
    """There is at most one Transpose at the input, and one at the output unless global pooling removes the need."""
    net = ZOO[name](in_shape, 10)
    x = RNG.standard_normal((2, *in_shape)).astype(np.float32)
    written, read = check_round_trip(net, in_shape, x)
    assert count_operators(written)["Transpose"] == transposes
    assert type(read.net) is kind
    assert not np.allclose(*outputs(read, x)), "the outputs must depend on the input"


@pytest.mark.parametrize("rows", [0, 1, 5])
def test_export_accepts_any_batch_size(rows: int) -> None:
    net = Sequential([Conv2D(3, 3), ReLU(), Flatten(), Dense(2)])
    check_round_trip(net, (4, 5, 2), RNG.standard_normal((rows, 4, 5, 2)).astype(np.float32))


def test_sequential_round_trips_unchanged() -> None:
    net = Sequential([Dense(3), ReLU(), Dense(2, bias=False)])
    model, vec = Model(net, MSE(), (4,)), random_params(net, (4,))
    read = from_onnx(to_onnx(model, vec))
    assert (read.net, read.in_shape) == (net, (4,))
    assert np.array_equal(read.params, vec)


def test_float64_becomes_float32() -> None:
    model = Model(Dense(2), MSE(), (3,))
    vec = RNG.random(8)
    assert np.array_equal(from_onnx(to_onnx(model, vec)).params, vec.astype(np.float32))


def test_import_accepts_paths_and_bytes(tmp_path: Path) -> None:
    model = Model(Dense(2), MSE(), (3,))
    vec = random_params(model.net, (3,))
    written = to_onnx(model, vec)
    onnx.save(written, tmp_path / "net.onnx")
    for source in (tmp_path / "net.onnx", str(tmp_path / "net.onnx"), written.SerializeToString()):
        assert np.array_equal(from_onnx(source).params, vec)


@dataclass(frozen=True)
class Doubled(Layer):
    """A custom layer."""

    def out_shape(self, in_shape: Shape) -> Shape:
        return in_shape

    def forward(self, p: Any, x: Array, ctx: Ctx) -> tuple[Array, None]:
        return 2 * x, None

    def backward(self, p: Any, cache: None, dy: Array, g: Any, ctx: Ctx) -> Array:
        return 2 * dy


def test_custom_layers_are_rejected() -> None:
    model = Model(Sequential([Dense(2), Doubled()]), MSE(), (3,))
    with pytest.raises(ValueError, match=r"^to_onnx: .*Doubled\(\) cannot be exported: this layer type"):
        to_onnx(model, model.init(RNG))


def test_missing_onnx_package_gives_install_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    require_onnx_package.cache_clear()
    monkeypatch.setitem(sys.modules, "onnx", None)
    model = Model(Dense(1), MSE(), (1,))
    for act in (lambda: to_onnx(model, model.init(RNG)), lambda: from_onnx(b"")):
        with pytest.raises(ImportError, match=r"pip install onnx$"):
            act()
    require_onnx_package.cache_clear()


def conv_net(f: Foreign) -> str:
    y = f.add("Conv", "in", f.weight(6, 3, 3, 3), f.weight(6), auto_pad="SAME_UPPER", strides=[2, 2])
    y = f.add("BatchNormalization", y, f.weight(6), f.weight(6), f.weight(6), f.constant(np.ones(6, np.float32)))
    y = f.add("Relu", y)
    y = f.add("MaxPool", y, kernel_shape=[3, 3], strides=[2, 2], pads=[1, 1, 1, 1])
    y = f.add("Add", f.add("Conv", y, f.weight(6, 1, 3, 3), group=6, pads=[1, 1, 1, 1]), f.weight(1, 6, 1, 1))
    y = f.add("Dropout", f.add("Mul", y, f.add("Sigmoid", y)))
    y = f.add("Flatten", f.add("GlobalAveragePool", y))
    return f.add("Gemm", y, f.weight(4, 6), f.weight(4), transB=1)


def flattened(f: Foreign) -> str:
    y = f.add("Conv", f.add("Pad", "in", f.constant([0, 0, 1, 2, 0, 0, 2, 1]), mode="reflect"), f.weight(2, 3, 2, 3))
    y = f.add("Concat", y, f.add("Tanh", y), axis=1)
    y = f.add("Reshape", y, f.constant([0, -1]))
    return f.add("Add", f.weight(5), f.add("MatMul", y, f.weight(4 * 10 * 10, 5)))


def channels_kept(f: Foreign) -> str:
    y = f.add("Slice", "in", f.constant([1, 2]), f.constant([-1, 2**31]), f.constant([2, 3]))
    y = f.add("Pad", y, f.constant([0, 1, 0, 0, 0, 2, 0, 0]))
    y = f.add("Sum", y, f.add("Elu", y), f.add("InstanceNormalization", y, f.weight(6), f.weight(6)))
    y = f.add("Resize", y, "", f.constant(np.array([1, 1, 2, 3], np.float32)), mode="linear")
    return f.add("Softmax", f.add("AveragePool", y, kernel_shape=[3, 3], pads=[0, 1, 1, 0], ceil_mode=1), axis=1)


def means(f: Foreign) -> str:
    y = f.add("ReduceMean", f.add("ConvTranspose", "in", f.weight(3, 2, 2, 2), strides=[2, 2]), axes=[2, 3])
    return f.add("Sub", f.add("Squeeze", y, f.constant([2, 3])), f.add("ReduceMean", "in", axes=[1, 3], keepdims=0))


FOREIGN = {"conv_net": conv_net, "flattened": flattened, "channels_kept": channels_kept, "means": means}


@pytest.mark.parametrize("name", FOREIGN)
@pytest.mark.parametrize("channels_last", [False, True])
def test_channels_first_models_are_imported(name: str, channels_last: bool) -> None:
    if name == "means":
        f = Foreign((3, 2, 7))
        model = f.build(FOREIGN[name](f))
    else:
        f = Foreign((3, 8, 9))
        model = f.build(FOREIGN[name](f))
    x = RNG.standard_normal((2, *f.in_shape)).astype(np.float32)
    read = from_onnx(model, channels_last=channels_last)
    assert read.in_shape == ((*f.in_shape[1:], 3) if channels_last else f.in_shape)
    expected = onnx_outputs(model, x)
    close(outputs(read, np.moveaxis(x, 1, -1) if channels_last else x), expected)


def test_with_channels_last_a_chain_needs_no_permute() -> None:
    f = Foreign((3, 8, 9))
    y = f.add("Relu", f.add("Conv", "in", f.weight(6, 3, 3, 3)))
    model = f.build(f.add("Gemm", f.add("Flatten", f.add("GlobalAveragePool", y)), f.weight(6, 2)))
    assert from_onnx(model, channels_last=True).net == Sequential(
        [Conv2D(6, (3, 3), (1, 1), ((0, 0), (0, 0)), (1, 1), bias=False), ReLU(), GlobalAvgPool(), Dense(2, bias=False)]
    )
    net = from_onnx(model).net
    assert isinstance(net, Sequential)
    assert net.layers[0] == Permute((1, 2, 0))


@within("case", [("RNN", 1), ("LSTM", 4), ("GRU", 3)])
@within("direction", ["forward", "bidirectional"])
@within("all_steps", [False, True])
def test_recurrent_operators_match_onnx_runtime(case: tuple[str, int], direction: str, all_steps: bool) -> None:
    op, gates = case
    f, h, ways = Foreign((5, 3)), 4, 1 + (direction == "bidirectional")
    options = {"linear_before_reset": 1} if op == "GRU" else {}
    inputs = [f.add("Transpose", "in", perm=[1, 0, 2])]
    inputs += [f.weight(ways, gates * h, 3), f.weight(ways, gates * h, h), f.weight(ways, 2 * gates * h)]
    y = f.add(op, *inputs, outputs=2, which=1 - all_steps, hidden_size=h, direction=direction, **options)
    if all_steps:
        y = f.add("Reshape", f.add("Transpose", y, perm=[2, 0, 1, 3]), f.constant([0, 0, ways * h]))
    elif ways == 1:
        y = f.add("Squeeze", y, f.constant([0]))
    else:
        y = f.add("Reshape", f.add("Transpose", y, perm=[1, 0, 2]), f.constant([-1, 2 * h]))
    model, x = f.build(y), RNG.standard_normal((3, 5, 3)).astype(np.float32)
    read = from_onnx(model)
    close(outputs(read, x), onnx_outputs(model, x))
    assert isinstance(read.net, Sequential)
    assert len(read.net.layers) == 1


def test_in_shape_resolves_dynamic_sizes() -> None:
    f = Foreign((3, "H", "W"))
    model = f.build(f.add("Conv", "in", f.weight(2, 3, 1, 1)))
    with pytest.raises(ValueError, match=r"in has dynamic sizes \(0 in \[3, 0, 0\]\). Pass in_shape"):
        from_onnx(model)
    assert from_onnx(model, in_shape=(3, 4, 5)).in_shape == (3, 4, 5)


def test_unused_nodes_are_pruned() -> None:
    f = Foreign((4,))
    f.add("Tanh", "in")
    assert from_onnx(f.build(f.add("Relu", "in"))).net == Sequential([ReLU()])


def test_shared_weights_are_exported_once() -> None:
    net = Graph([Node("a", "input", Dense(3)), Node("b", "a", shares="a")], "b")
    model = Model(net, AnyLoss(), (3,))
    written = to_onnx(model, model.init(RNG))
    assert count_operators(written)["Gemm"] == 2
    assert len(written.graph.initializer) == 2


def test_tensor_can_be_read_in_two_axis_orders() -> None:
    """Permute emits no node, so its input and output share a name but must not share a cached Transpose."""
    turned = Sequential([Permute((1, 0, 2)), Conv2D(2, 3), Permute((1, 0, 2))])
    net = Concat([Conv2D(2, 3), turned, Sequential([Permute((1, 0, 2)), Permute((1, 0, 2))])])
    check_round_trip(net, (4, 5, 3), RNG.standard_normal((2, 4, 5, 3)).astype(np.float32))


def test_one_permute_serves_all_branches() -> None:
    f = Foreign((3, 4, 5))
    model = f.build(f.add("Concat", *(f.add("Conv", "in", f.weight(2, 3, 1, 1)) for _ in range(3)), axis=1))
    net = from_onnx(model).net
    assert isinstance(net, Graph)
    assert sum(isinstance(node.layer, Permute) for node in net.nodes) == 2  # in and out


def test_pooling_with_wide_padding_is_imported() -> None:
    for pads, in_shape in (([0, 0, 2, 2], (1, 5, 5)), ([0, 0, 3, 3], (1, 9, 9))):
        f = Foreign(in_shape)
        size = 3 if pads[2] == 2 else 5
        model = f.build(f.add("MaxPool", "in", kernel_shape=[size, size], strides=[2, 2], pads=pads))
        x = RNG.standard_normal((2, *in_shape)).astype(np.float32)
        close(outputs(from_onnx(model), x), onnx_outputs(model, x))


def test_stacked_recurrent_layers_are_imported_separately() -> None:
    net = LSTM(3, layers=2)
    _, read = check_round_trip(net, (4, 2), RNG.standard_normal((2, 4, 2)).astype(np.float32))
    assert read.net == Sequential([LSTM(3, return_sequences=True), LSTM(3)])
