"""`from_onnx` compared with ONNX Runtime across operators and opsets, and its errors for unsupported models."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from onnx import TensorProto, helper, numpy_helper

from sparkdl._base.typing import Array
from sparkdl.nn import GELU, LSTM, MSE, Ctx, Dense, Graph, Input, Layout, Model, MultiHeadAttention, Sequential, SiLU
from sparkdl.nn.onnx import from_onnx, to_onnx
from tests.support.case_groups import within
from tests.support.onnx_cases import collect_supported_cases, list_import_errors, outputs
from tests.support.onnx_foreign import Foreign, close, onnx_outputs

RNG = np.random.default_rng(5)
HALF = np.float32(0.5)
Build = Callable[[Foreign], str]

SEQUENCE, IMAGE, VECTOR = (3, 4), (3, 6, 6), (4,)


def single(op: str, *inputs: Any, **options: Any) -> Build:
    """Build a one-operator model. Each input is "in" or a constant."""
    return lambda f: f.add(op, *(i if isinstance(i, str) else f.constant(i) for i in inputs), **options)


def floats(*shape: int) -> Array:
    return (RNG.random(shape) + 0.2).astype(np.float32)


def check(opset: int, in_shape: Any, build: Build, rows: int = 3, **options: Any) -> Any:
    f = Foreign(in_shape, opset)
    model = f.build(build(f))
    x = 3 * RNG.standard_normal((rows, *in_shape)).astype(np.float32)
    got = from_onnx(model, **options)
    close(outputs(got, x), onnx_outputs(model, x))
    return got


def cast_there_and_back(f: Foreign) -> str:
    return f.add("Cast", f.add("Cast", "in", to=TensorProto.INT64), to=TensorProto.FLOAT)


def padded_by_value(f: Foreign) -> str:
    return f.add("Pad", "in", pads=[0, 0, 1, 0, 0, 2], value=1.5)


VERSIONS: dict[str, tuple[int, Any, Build]] = {
    "cast": (17, VECTOR, cast_there_and_back),
    "cast-float16": (17, VECTOR, lambda f: f.add("Cast", f.add("Cast", "in", to=10), to=1)),
    "pad-10": (10, SEQUENCE, padded_by_value),
    "pad-axes": (18, IMAGE, single("Pad", "in", np.array([1, -2]), np.float32(2), np.array([-1]))),
    "pad-edge": (17, IMAGE, single("Pad", "in", np.array([0, 1, 0, 2, 0, 0, 1, 0]), mode="edge")),
    "softmax-11": (11, SEQUENCE, single("Softmax", "in")),
    "softmax-11-axis": (11, IMAGE, single("Softmax", "in", axis=2)),
    "softmax-13": (13, SEQUENCE, single("Softmax", "in")),
    "log_softmax-11": (11, SEQUENCE, single("LogSoftmax", "in")),
    "clip-6": (7, VECTOR, single("Clip", "in", min=-0.5, max=1.0)),
    "clip-11": (11, VECTOR, single("Clip", "in", np.float32(-0.5))),
    "squeeze-11": (11, (1, 4), single("Squeeze", "in", axes=[1])),
    "squeeze-13": (13, (1, 4), single("Squeeze", "in", np.array([-2]))),
    "unsqueeze-11": (11, VECTOR, single("Unsqueeze", "in", axes=[1, 3])),
    "reduce_mean-13": (13, IMAGE, single("ReduceMean", "in", axes=[1], keepdims=0)),
    "reduce_mean-18": (18, IMAGE, single("ReduceMean", "in", np.array([-3]))),
    "reduce_sum-11": (11, IMAGE, single("ReduceSum", "in", axes=[2, 3])),
    "split-11": (11, (5,), single("Split", "in", axis=1, split=[2, 3], outputs=2, which=1)),
    "split-18": (18, (5,), single("Split", "in", axis=1, num_outputs=2, outputs=2, which=1)),
    "slice-9": (9, IMAGE, single("Slice", "in", starts=[1, 0], ends=[4, -1], axes=[2, 3])),
    "slice-steps": (17, IMAGE, single("Slice", "in", *np.array([[5, 0], [-9, 3], [2, 1], [-2, 2]]))),
    "upsample-9": (9, IMAGE, single("Upsample", "in", np.array([1, 1, 2, 3], np.float32))),
    "resize-10": (10, IMAGE, single("Resize", "in", np.array([1, 1, 2, 2], np.float32))),
    "resize-sizes": (18, IMAGE, single("Resize", "in", "", "", np.array([9, 4]), mode="linear", axes=[2, 3])),
    "resize-shrunk": (
        17,
        IMAGE,
        single("Resize", "in", "", np.array([1, 1, 0.6, 0.6], np.float32), mode="nearest", nearest_mode="floor"),
    ),
    "resize-corners": (
        18,
        IMAGE,
        single(
            "Resize",
            "in",
            "",
            "",
            np.array([9, 4]),
            mode="cubic",
            axes=[2, 3],
            coordinate_transformation_mode="align_corners",
        ),
    ),
    "conv-3d": (17, (3, 5, 6, 4), single("Conv", "in", floats(2, 3, 3, 2, 1), floats(2), strides=[2, 1, 1])),
    "pool-3d": (17, (3, 5, 6, 4), single("MaxPool", "in", kernel_shape=[3, 2, 1], pads=[1, 0, 0, 1, 0, 0])),
    "pool-gaps": (17, IMAGE, single("MaxPool", "in", kernel_shape=[2, 2], dilations=[2, 3])),
    "conv-same_lower": (17, IMAGE, single("Conv", "in", floats(2, 3, 2, 4), auto_pad="SAME_LOWER", strides=[2, 1])),
    "pool-same_lower": (17, IMAGE, single("MaxPool", "in", kernel_shape=[2, 2], auto_pad="SAME_LOWER")),
    "conv_transpose-1d": (17, SEQUENCE, single("ConvTranspose", "in", floats(3, 2, 3), strides=[2], pads=[1, 0])),
    "conv_transpose-shape": (
        17,
        IMAGE,
        single("ConvTranspose", "in", floats(3, 2, 3, 3), strides=[2, 3], output_shape=[12, 17]),
    ),
    "layer_norm-axes": (17, IMAGE, single("LayerNormalization", "in", floats(6, 6), floats(6, 6), axis=2)),
    "lstm-reverse": (
        17,
        (5, 3),
        lambda f: f.add(
            "Squeeze",
            f.add(
                "LSTM",
                f.add("Transpose", "in", perm=[1, 0, 2]),
                f.weight(1, 8, 3),
                f.weight(1, 8, 2),
                hidden_size=2,
                direction="reverse",
                outputs=2,
                which=1,
            ),
            f.constant([0]),
        ),
    ),
}


@within("name", VERSIONS)
def test_operators_follow_their_opset_semantics(name: str) -> None:
    check(*VERSIONS[name])


@pytest.mark.parametrize("name", ["resize-10", "resize-sizes", "resize-corners"])
def test_resizing_is_not_learned(name: str) -> None:
    got = check(*VERSIONS[name])
    assert Layout(got.net.declare_params(got.in_shape)).num_trainable == 0


def build_broadcast(first: str, second: str) -> Build:
    """Build a model that broadcasts (N, 3, 1) against (N, 1, 4)."""
    return lambda f: f.add(
        first,
        f.add("ReduceMean", "in", axes=[2]),
        f.add(second, f.add("ReduceMean", "in", axes=[1])),
    )


def scores(f: Foreign) -> str:
    """Build softmax(x x^T) with a causal mask."""
    mask = f.constant(np.triu(np.full((3, 3), -np.inf, np.float32), 1))
    products = f.add("MatMul", "in", f.add("Transpose", "in", perm=[0, 2, 1]))
    return f.add("MatMul", f.add("Softmax", f.add("Add", products, mask), axis=-1), "in")


def with_token(f: Foreign) -> str:
    """Prepend a learned class token, expanded to the batch size."""
    rows = f.add("Shape", "in", start=0, end=1)
    sizes = f.add("Concat", rows, f.constant([1, 4]), axis=0)
    return f.add("Concat", f.add("Expand", f.weight(1, 1, 4), sizes), "in", axis=1)


def build_layer_norm(f: Foreign) -> str:
    """Build layer normalization from primitive operators, as before opset 17."""
    centred = f.add("Sub", "in", f.add("ReduceMean", "in", axes=[-1]))
    variance = f.add("ReduceMean", f.add("Pow", centred, f.constant(np.float32(2))), axes=[-1])
    deviation = f.add("Sqrt", f.add("Add", variance, f.constant(np.float32(1e-5))))
    return f.add("Add", f.add("Mul", f.add("Div", centred, deviation), f.weight(4)), f.weight(4))


def heads(f: Foreign) -> str:
    """Merge the batch and head axes, as PyTorch's attention does."""
    x = f.add("Transpose", "in", perm=[1, 0, 2])
    n = f.add("Mul", f.add("Gather", f.add("Shape", "in"), f.constant(0)), f.constant(2))
    sizes = f.add("Concat", f.constant([3]), f.add("Unsqueeze", n, f.constant([0])), f.constant([2]), axis=0)
    y = f.add("Transpose", f.add("Reshape", x, sizes), perm=[1, 0, 2])
    y = f.add("MatMul", y, f.add("Transpose", y, perm=[0, 2, 1]))
    return f.add("Reshape", y, f.constant([-1, 2, 3, 3]))


def softplus(f: Foreign) -> str:
    """log(1 + e^x), and x itself where that would overflow."""
    scaled = f.add("Mul", "in", f.constant(np.float32(60)))
    exact = f.add("Log", f.add("Add", f.add("Exp", scaled), f.constant(np.float32(1))))
    return f.add("Where", f.add("Greater", scaled, f.constant(np.float32(20))), scaled, exact)


FORMS: dict[str, tuple[Any, Build]] = {
    "times-number": (VECTOR, single("Mul", np.float32(0.3), "in")),
    "number-less": (VECTOR, single("Sub", np.float32(0.3), "in")),
    "number-over": (VECTOR, single("Div", np.array([[2]], np.float32), "in")),
    "over-vector": (VECTOR, single("Div", "in", floats(4))),
    "vector-over": (VECTOR, lambda f: f.add("Div", f.weight(4), f.add("Exp", "in"))),
    "more-axes": (SEQUENCE, lambda f: f.add("Mul", f.add("ReduceMean", "in", axes=[1]), f.weight(3, 4))),
    "channels": (IMAGE, single("Mul", "in", floats(3, 1, 1))),
    "prelu": (IMAGE, single("PRelu", "in", floats(3, 1, 1))),
    "prelu-pixels": (IMAGE, single("PRelu", "in", floats(3, 1, 6))),
    "both-ways": (SEQUENCE, build_broadcast("Add", "Neg")),
    "over-both-ways": (SEQUENCE, build_broadcast("Div", "Exp")),
    "product-left": (SEQUENCE, single("MatMul", floats(5, 3), "in")),
    "product-vector": (SEQUENCE, single("MatMul", "in", floats(4))),
    "product-stack": (IMAGE, single("MatMul", "in", floats(3, 6, 2))),
    "gemm": (VECTOR, single("Gemm", "in", floats(5, 4), floats(1, 5), transB=1, alpha=2.0, beta=0.5)),
    "where": (SEQUENCE, single("Where", np.eye(3, 4) > 0, "in", np.float32(-1))),
    "limits": (VECTOR, lambda f: f.add("Min", f.add("Max", f.constant(np.float32(-1)), "in"), f.constant(HALF))),
    "gather": (IMAGE, single("Gather", "in", np.array([[0, -1], [1, 1]]), axis=2)),
    "gather-one": (IMAGE, single("Gather", "in", np.array(-1), axis=1)),
    "tile": (SEQUENCE, single("Tile", "in", np.array([1, 2, 3]))),
    "concat-steps": (SEQUENCE, lambda f: f.add("Concat", "in", f.add("Relu", "in"), axis=1)),
    "scores": (SEQUENCE, scores),
    "token": (SEQUENCE, with_token),
    "normalised": (SEQUENCE, build_layer_norm),
    "heads": (SEQUENCE, heads),
    "softplus-above": (VECTOR, softplus),
    "largest": (SEQUENCE, lambda f: f.add("Max", "in", f.add("Neg", "in"), f.weight(4))),
    "smallest": (SEQUENCE, lambda f: f.add("Min", "in", f.weight(3, 1))),
    "not-less": (VECTOR, lambda f: f.add("Where", f.add("GreaterOrEqual", "in", f.weight(4)), "in", f.constant(HALF))),
    "pixels": (IMAGE, lambda f: f.add("DepthToSpace", f.add("Conv", "in", f.weight(8, 3, 1, 1)), blocksize=2)),
    "pixels-crd": (
        IMAGE,
        lambda f: f.add("DepthToSpace", f.add("Conv", "in", f.weight(8, 3, 1, 1)), blocksize=2, mode="CRD"),
    ),
    "blocks": (IMAGE, single("SpaceToDepth", "in", blocksize=3)),
    "norm": (SEQUENCE, single("ReduceL2", "in", axes=[-1])),
    "einsum": (SEQUENCE, single("Einsum", "in", floats(2, 4), equation="ntd,ed->net")),
    "einsum-both": (IMAGE, single("Einsum", "in", "in", equation="bhqd,bhkd->bhqk")),
    "dropout": (VECTOR, single("Dropout", "in", np.float32(0.3), np.array(False))),
}


@within("name", FORMS)
def test_tensor_arithmetic_matches_onnx_runtime(name: str) -> None:
    check(17, *FORMS[name])


def test_expanded_activations_are_fused() -> None:
    def gelu(f: Foreign) -> str:
        error = f.add("Erf", f.add("Div", "in", f.constant(np.float32(math.sqrt(2)))))
        product = f.add("Mul", "in", f.add("Add", error, f.constant(np.float32(1))))
        return f.add("Mul", product, f.constant(HALF))

    assert check(17, VECTOR, gelu).net == Sequential([GELU()])
    assert check(17, VECTOR, lambda f: f.add("Mul", f.add("Sigmoid", "in"), "in")).net == Sequential([SiLU()])


def test_last_step_slice_is_fused_into_the_recurrent_layer() -> None:
    def last(f: Foreign) -> str:
        x = f.add("Transpose", "in", perm=[1, 0, 2])
        y = f.add("LSTM", x, f.weight(1, 8, 3), f.weight(1, 8, 2), hidden_size=2)
        y = f.add("Transpose", f.add("Squeeze", y, f.constant([1])), perm=[1, 0, 2])
        return f.add("Gemm", f.add("Gather", y, f.constant(-1), axis=1), f.weight(2, 3))

    assert check(17, (5, 3), last).net == Sequential([LSTM(2, bias=False), Dense(3, bias=False)])


@pytest.mark.parametrize("steps", [[3, 4], [4, 3, 2, 1, 0]])
def test_slice_of_several_steps_is_not_fused_as_the_last_step(steps: list[int]) -> None:
    def several(f: Foreign) -> str:
        x = f.add("Transpose", "in", perm=[1, 0, 2])
        y = f.add("LSTM", x, f.weight(1, 8, 3), f.weight(1, 8, 2), hidden_size=2)
        y = f.add("Transpose", f.add("Squeeze", y, f.constant([1])), perm=[1, 0, 2])
        return f.add("Flatten", f.add("Gather", y, f.constant(steps), axis=1))

    assert check(17, (5, 3), several).net.out_shape((5, 3)) == (2 * len(steps),)


@pytest.mark.parametrize("rows", [1, 2])
def test_fixed_batch_models_accept_any_batch_size(rows: int) -> None:
    f = Foreign((3, 4, 4))
    y = f.add("Conv", "in", f.weight(2, 3, 3, 3))
    y = f.add("Gemm", f.add("Reshape", y, f.constant([rows, 8])), f.weight(8, 6))
    model = f.build(f.add("Reshape", y, f.constant([rows, 2, 3])))
    whole = onnx_inputs_of(model, 5)
    model.graph.input[0].type.tensor_type.shape.dim[0].dim_value = rows
    expected = [onnx_outputs(model, whole[i : i + rows]) for i in range(0, 4, rows)]
    close(outputs(from_onnx(model), whole[:4]), np.concatenate(expected))


def onnx_inputs_of(model: Any, rows: int) -> Array:
    dims = [d.dim_value for d in model.graph.input[0].type.tensor_type.shape.dim[1:]]
    return RNG.standard_normal((rows, *dims)).astype(np.float32)


def test_batch_axis_can_be_second_or_absent() -> None:
    f = Foreign(("N", 4))
    model = f.build(f.add("MatMul", f.add("Softmax", "in", axis=0), f.weight(4, 2)))
    model.graph.input[0].type.tensor_type.shape.dim[0].dim_value = 3
    x = RNG.standard_normal((3, 5, 4)).astype(np.float32)  # steps, rows, entries
    expected = onnx_outputs(model, x)
    close(outputs(from_onnx(model, rows=1), x.transpose(1, 0, 2)), expected.transpose(1, 0, 2))
    close(outputs(from_onnx(model, in_shape=(3, 5, 4), rows=None), x[None])[0], expected)


def test_multiple_inputs_and_outputs_are_concatenated() -> None:
    f = Foreign((4,))
    mean = f.add("ReduceMean", "more", axes=[1], keepdims=0)
    model = f.build(f.add("Add", "in", mean), f.add("Relu", "more"))
    model.graph.input.append(helper.make_tensor_value_info("more", TensorProto.FLOAT, ["N", 2, 4]))
    got = from_onnx(model)
    assert got.in_shape == (12,)
    assert isinstance(got.net, Graph)
    assert got.net.inputs == (Input("part_0", (4,)), Input("part_1", (2, 4)))
    a, b = floats(3, 4), RNG.standard_normal((3, 2, 4)).astype(np.float32)
    y = outputs(got, np.concatenate([a, b.reshape(3, 8)], axis=1))
    close(y, np.concatenate([a + b.mean(axis=1), np.maximum(b, 0).reshape(3, 8)], axis=1))


def test_dependence_on_batch_size_is_rejected() -> None:
    f = Foreign(VECTOR)
    rows = f.add("Cast", f.add("Gather", f.add("Shape", "in"), f.constant(0)), to=TensorProto.FLOAT)
    model = f.build(f.add("Div", "in", rows))
    with pytest.raises(ValueError, match=r"^from_onnx: the model's output depends on the batch size"):
        from_onnx(model)


def test_weights_are_trained_and_masks_are_not() -> None:
    f = Foreign(SEQUENCE)
    got = from_onnx(f.build(f.add("Add", f.add("Mul", "in", f.weight(4)), scores(f))))
    model = Model(Sequential([got.net]), MSE(), got.in_shape)
    buffers = [s for s in model.layout.segments if not s.trainable]
    assert [s.shape for s in buffers] == [(3, 3)]
    mask = model.layout.view_by_name(got.params)[buffers[0].name]
    grad = np.zeros_like(got.params)
    x = RNG.standard_normal((4, *SEQUENCE)).astype(np.float32)
    model.accumulate_gradients(got.params, grad, x, np.zeros_like(x), None, Ctx(train=True))
    assert np.isfinite(grad).all()
    assert np.array_equal(model.layout.view_by_name(grad)[buffers[0].name] / 4, mask)
    assert model.layout.view_by_name(grad)[next(s.name for s in model.layout.trainable_segments)].all()


REFUSED: list[tuple[Any, Build, str]] = [
    (
        VECTOR,
        single("Erf", "in", "in"),
        r"^from_onnx: Erf \(t0_0\) cannot be read: the input shapes \(7, 4\) or attributes",
    ),
    (VECTOR, single("Hardmax", "in"), r"Hardmax .* not supported\. Supported operators: Abs, "),
    (VECTOR, single("Softmax", "in", axis=0), r"computed independently.* along the batch axis 0"),
    (VECTOR, single("Concat", "in", "in", axis=0), "operates along the batch axis 0"),
    (VECTOR, single("ReduceSum", "in", np.array([0])), "reduces the batch axis 0"),
    (VECTOR, single("Reshape", "in", np.array([2, -1])), "moves values between samples"),
    (VECTOR, single("Slice", "in", np.array([1]), np.array([3]), np.array([0])), "slices the batch axis"),
    (VECTOR, single("Add", "in", floats(7, 4)), "a constant varies along the batch axis"),
    (VECTOR, single("Gemm", "in", floats(5, 3)), r"^from_onnx: Gemm \(t0_0\) cannot be read: .*\(5, 3\)"),
    (VECTOR, single("Gemm", "in", floats(4, 3), floats(7)), "the bias must have 1 or 3 elements; got 7"),
    (
        VECTOR,
        single("Squeeze", "in", np.array([1])),
        r"Squeeze .*the input shapes \(7, 4\), \(1,\) .* must be 1 instead of 4",
    ),
    (VECTOR, single("Gather", "in", np.array(9), axis=1), "indices 9 to 9 are out of range for axis 1 of length 4"),
    (VECTOR, single("Pow", "in", floats(4)), r"must be a scalar; got shape \(4,\)"),
    (VECTOR, single("Cast", "in", to=TensorProto.INT8), "cannot cast FLOAT to INT8; supported targets: FLOAT, DOUBLE,"),
    (IMAGE, single("Conv", "in", floats(2, 4, 3, 3)), r"W must have shape \(3, 3, 3, 2\).* got \(3, 3, 4, 2\)"),
    (IMAGE, single("MaxPool", "in", kernel_shape=[2, 2], outputs=2, which=1), "output 1, which is not supported"),
    (IMAGE, single("MaxPool", "in", kernel_shape=[2, 2], pads=[2, 2, 2, 2]), "smaller than the pooling window"),
    (IMAGE, single("AveragePool", "in", kernel_shape=[2, 2], zzz=3), "Unrecognized attribute: zzz"),
    (
        (3, 4, 4, 4, 4),
        single("Conv", "in", floats(2, 3, 1, 1, 1, 1)),
        "1 to 3 spatial axes; got 4",
    ),
]


@within("case", REFUSED)
def test_errors_name_the_operator_and_the_cause(case: tuple[Any, Build, str]) -> None:
    in_shape, build, message = case
    f = Foreign(in_shape)
    with pytest.raises(ValueError, match=message):
        from_onnx(f.build(build(f)))


@pytest.mark.parametrize(
    ("options", "extra", "message"),
    [
        ({}, [np.array([5, 4], np.int32)], "lengths are not supported; all must be 5"),
        ({}, ["", np.ones((1, 7, 2), np.float32)], r"initial state \(input 5\) must be zero"),
        ({"activations": ["Relu", "Tanh", "Tanh"]}, [], "must be Sigmoid, Tanh, Tanh; got Relu,"),
        ({"clip": 3.0}, [], r"attribute clip = 3\.0 is not supported"),
        ({}, ["", "", "", np.ones((1, 6), np.float32)], r"input 7 \(P\) is not supported"),
    ],
)
def test_unsupported_recurrent_options_are_rejected(options: Any, extra: list[Any], message: str) -> None:
    f = Foreign((5, 3))
    inputs = [f.add("Transpose", "in", perm=[1, 0, 2]), f.weight(1, 8, 3), f.weight(1, 8, 2), f.weight(1, 16)]
    more = [a if isinstance(a, str) else f.constant(a) for a in extra]
    y = f.add("LSTM", *inputs, *more, hidden_size=2, **options)
    with pytest.raises(ValueError, match=message):
        from_onnx(f.build(y))


def make_truncated_tensor(dims: list[int]) -> Any:
    tensor = TensorProto(name="w", data_type=TensorProto.FLOAT, raw_data=b"abcd")
    tensor.dims.extend(dims)
    return tensor


def model_of(*nodes: Any, weights: Any = (), in_shape: Any = ("N", 4), opset: int = 18) -> Any:
    infos = [helper.make_tensor_value_info(n, TensorProto.FLOAT, s) for n, s in (("x", in_shape), ("y", None))]
    tensors = [w if isinstance(w, TensorProto) else numpy_helper.from_array(np.asarray(w[1]), w[0]) for w in weights]
    graph = helper.make_graph(list(nodes), "g", infos[:1], infos[1:], tensors)
    return helper.make_model(graph, opset_imports=[helper.make_opsetid("", opset)])


node = helper.make_node
RELU = node("Relu", ["x"], ["y"])
HOSTILE: dict[str, tuple[Any, str]] = {
    "truncated": (model_of(RELU).SerializeToString()[:-5], "not a valid ONNX model"),
    "empty": (b"", "0 bytes: not a valid ONNX model: it has no output"),
    "circle": (
        model_of(node("Add", ["x", "b"], ["a"]), node("Relu", ["a"], ["b"]), node("Relu", ["b"], ["y"])),
        r"Add \(a\) cannot be read: no earlier node produces the input 'b'",
    ),
    "no-such-output": (model_of(node("Relu", ["x"], ["z"])), "the output 'y' cannot be read: no node produces"),
    "weight": (
        model_of(RELU, weights=[make_truncated_tensor([10**6, 10**6])]),
        r"the weight 'w' \(1000000, 1000000\) is damaged",
    ),
    "constant": (
        model_of(node("ConstantOfShape", ["s"], ["c"]), node("Add", ["x", "c"], ["y"]), weights=[("s", [10**6] * 2)]),
        r"ConstantOfShape \(c\) cannot be read: constant folding needs 1000000000000 elements",
    ),
    "tile": (
        model_of(node("Tile", ["x", "s"], ["y"]), weights=[("s", [1, 10**10])]),
        "has 40000000000 elements per sample",
    ),
    "resize": (
        model_of(node("Resize", ["x", "", "s"], ["y"], mode="linear"), weights=[("s", np.array([1, 1e7], np.float32))]),
        "resizing 4 pixels to 40000000 exceeds the limit",
    ),
    "input": (model_of(RELU, in_shape=("N", 10**10)), "x has 10000000000 elements per sample"),
    "nodes": (model_of(*[RELU] * 20_001), "the model has 20001 nodes; the limit is 20000"),
    "domain": (model_of(node("Relu", ["x"], ["y"], domain="mine")), "operators of the domain 'mine' are not supported"),
    "version": (model_of(RELU, opset=9999), "the model uses opset 9999; the installed onnx supports"),
}


@within("name", HOSTILE)
def test_hostile_files_give_one_clear_error(name: str) -> None:
    source, message = HOSTILE[name]
    with pytest.raises(ValueError, match=f"^from_onnx: .*{message}"):
        from_onnx(source)


def test_dynamic_sizes_and_missing_batch_axis_are_reported() -> None:
    f = Foreign((3, "H", "W"))
    model = f.build(f.add("Conv", "in", f.weight(2, 3, 1, 1)))
    with pytest.raises(ValueError, match=r"in has dynamic sizes \(0 in \[3, 0, 0\]\). Pass in_shape"):
        from_onnx(model)
    assert from_onnx(model, in_shape=(3, 4, 5)).in_shape == (3, 4, 5)
    with pytest.raises(ValueError, match=r"x \(0, 4\) has no batch axis 2\. For unbatched input, pass rows=None"):
        from_onnx(model_of(RELU), rows=2)


@pytest.mark.long
def test_onnx_conformance_cases_pass_or_are_rejected() -> None:
    """The pooling cases take seconds to generate and run in bench/importers/onnx_models.py instead."""
    cases = collect_supported_cases(without=("averagepool", "maxpool"))
    passed = [case for case in cases if not list_import_errors(case)]
    assert len(passed) >= 400, f"{len(passed)} of {len(cases)}"


def test_exported_attention_round_trips() -> None:
    net = Sequential([MultiHeadAttention(2, causal=True)])
    model = Model(net, MSE(), (3, 4))
    params = model.init(RNG)
    got = from_onnx(to_onnx(model, params))
    assert got.net == net
    assert Layout(got.net.declare_params(got.in_shape)).size == params.size
    assert np.array_equal(got.params, params)
