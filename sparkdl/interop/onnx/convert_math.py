"""Converters for ONNX arithmetic, activation and cast operators."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.common import ELEMENTWISE, FUNCTIONS, require_onnx_package, to_shortest_decimal
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext, Operand
from sparkdl.interop.onnx.tensors import SymbolicTensor
from sparkdl.nn.containers.graph import DEFAULT_INPUT, Graph, Merge, Node
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ELU, GELU, LeakyReLU, LogSoftmax, ReLU, Softmax, Softplus, Tanh
from sparkdl.nn.layers.attention import PositionalEncoding
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise, Power, PReLU
from sparkdl.nn.layers.parameter import Expand, Parameter

LOWEST = float(np.finfo(np.float32).min)  # what PyTorch and early versions write for "no limit"
LINEAR = (Conv1D, Conv2D, Conv2DTranspose, Dense)


def add_arithmetic(
    reader: GraphImportContext, operation: Merge, a: Operand, b: Operand, trainable: bool = False
) -> SymbolicTensor:
    """Add layers to the imported network that add, subtract, multiply or divide a and b, as selected by `operation`.

    The operands broadcast as in NumPy. One may be a constant array, which becomes trainable if `trainable` is true.
    """
    if isinstance(a, SymbolicTensor) and isinstance(b, SymbolicTensor):
        return reader.tensors.add_merge_node(operation, reader.tensors.broadcast([a, b]))
    is_tensor_first = isinstance(a, SymbolicTensor)
    x, c = (a, b) if is_tensor_first else (b, a)
    assert isinstance(x, SymbolicTensor)
    assert isinstance(c, np.ndarray)
    if c.size == 1:
        x = x._replace(axes=((),) * (c.ndim - len(x.axes)) + x.axes)
        if trainable:
            return _add_learned_scalar(reader, operation, x, c, is_tensor_first)
        layers = _build_scalar_arithmetic_layers(operation, to_shortest_decimal(c.item()), is_tensor_first)
        return reader.tensors.apply_layers(x, *layers)
    wide = np.broadcast_shapes(c.shape, reader.tensors.get_shape(x))
    if wide != reader.tensors.get_shape(x):
        x = reader.tensors.expand(x, wide)
    c = reader.tensors.align_constant_axes(c, x)
    if operation == "add" and trainable and len(x.shape) == 2 and c.shape == x.shape:
        return reader.tensors.apply_layer(PositionalEncoding(learned=True), x, {"P": c})
    y = reader.tensors.add_broadcast_constant(c, x, trainable)
    return reader.tensors.add_merge_node(operation, [x, y] if is_tensor_first else [y, x])


def _add_learned_scalar(
    reader: GraphImportContext, operation: Merge, x: SymbolicTensor, scalar: Array, tensor_first: bool
) -> SymbolicTensor:
    """Combine x with a trainable scalar, in as many layers as a fixed one takes, so that no other name changes."""
    if operation == "divide" and not tensor_first:
        x = reader.tensors.apply_layer(Power(-1.0), x)
        operation = "multiply"
    inputs = (DEFAULT_INPUT, "expanded") if tensor_first else ("expanded", DEFAULT_INPUT)
    nodes = [
        Node("scalar", DEFAULT_INPUT, Parameter((1,) if x.shape else ())),
        Node("expanded", "scalar", Expand(x.shape)),
        Node("result", inputs, merge=operation),
    ]
    value = scalar.reshape((1,) if x.shape else ())
    return reader.tensors.apply_layer(Graph(nodes, "result"), x, {"scalar/value": value})


def _build_scalar_arithmetic_layers(operation: Merge, scalar: float, tensor_first: bool) -> list[Layer]:
    """Return layers that compute `tensor <operation> scalar`, with the operands swapped unless `tensor_first`."""
    if operation == "add":
        return [Affine(1.0, scalar)]
    if operation == "subtract":
        return [Affine(1.0, -scalar) if tensor_first else Affine(-1.0, scalar)]
    if operation == "multiply":
        return [Affine(scalar)]
    return [Affine(1 / scalar if scalar else math.inf)] if tensor_first else [Power(-1.0), Affine(scalar)]


def _make_arithmetic_converter(operation: Merge) -> Converter:
    def convert_node(reader: GraphImportContext, op: OnnxNode) -> None:
        if operation == "divide" and reader.is_input_integer(op, 0 if reader.is_input_dynamic(op, 0) else 1):
            raise InvalidValueError("integer division is not supported. Cast the operands to float before exporting")
        y, *others = _align_inputs_for_old_opset_broadcast(op, reader.list_operands(op))
        for i, x in enumerate(others, 1):
            learned = any(op.inputs[k] in reader.learned for k in range(i + 1) if not reader.is_input_dynamic(op, k))
            if operation == "add" and i == 1 and (biased := _fold_add_into_bias(reader, op)) is not None:
                y = biased
            elif isinstance(y, SymbolicTensor) or isinstance(x, SymbolicTensor):
                y = add_arithmetic(reader, operation, y, x, learned)
            else:
                y = np.asarray(y + x)  # only Sum has more than two
        assert isinstance(y, SymbolicTensor)
        reader.set_output(op, y)

    return convert_node


def _align_inputs_for_old_opset_broadcast(op: OnnxNode, inputs: list[Operand]) -> list[Operand]:
    """Align an operator's second input for broadcasting, as ONNX opsets before 7 define it.

    The second input's axes line up with the first input's axes, starting at the node's `axis` attribute.
    """
    if not op.get_attribute("broadcast") or (axis := op.get_attribute("axis")) is None:
        return inputs
    (x, y), rank = inputs, [len(a.axes) if isinstance(a, SymbolicTensor) else a.ndim for a in inputs]
    after = rank[0] - axis % rank[0] - rank[1]
    if isinstance(y, SymbolicTensor):
        return [x, y._replace(axes=y.axes + ((),) * after)]
    return [x, y.reshape(*y.shape, *(1,) * after)]


def _fold_add_into_bias(reader: GraphImportContext, op: OnnxNode) -> SymbolicTensor | None:
    """Fold an added constant into the preceding linear layer as its bias. Return None if that is not possible."""
    for i in (0, 1):
        is_only_dynamic = reader.is_input_dynamic(op, i) and not reader.is_input_dynamic(op, 1 - i)
        if not (is_only_dynamic and reader.is_sole_consumer(op, i)):
            continue
        x, b = reader.get_tensor_input(op, i), reader.get_constant_input(op, 1 - i)
        if b.ndim == 0 and op.inputs[1 - i] not in reader.learned:  # a literal, such as an epsilon
            continue
        node = reader.net.nodes.get(x.name)
        if node is None or not isinstance(node.layer, LINEAR) or node.layer.bias or b.ndim > len(x.axes) or not x.shape:
            continue
        if np.broadcast_shapes(b.shape, reader.tensors.get_shape(x)) != reader.tensors.get_shape(x):
            continue
        aligned = reader.tensors.align_constant_axes(b, x)
        if aligned.size == x.shape[-1] == aligned.shape[-1]:
            reader.net.update_layer(x.name, lambda layer: replace(layer, bias=True), {"b": aligned.ravel()})  # type: ignore[type-var]
            return x
    return None


def make_layer_converter(*builders: Callable[[OnnxNode], Layer]) -> Converter:
    """Make a converter that applies a fixed sequence of layers, each built from the node's attributes."""

    def convert_node(reader: GraphImportContext, op: OnnxNode) -> None:
        layers = [build(op) for build in builders]
        reader.set_output(op, reader.tensors.apply_layers(reader.get_tensor_input(op), *layers))

    return convert_node


def _convert_clip(reader: GraphImportContext, op: OnnxNode) -> None:
    low, high = reader.get_float_option(op, "min", -math.inf), reader.get_float_option(op, "max", math.inf)
    layer = Clip(low if low > LOWEST else None, high if high < -LOWEST else None)
    reader.set_layer_output(op, layer, reader.get_tensor_input(op))


def _convert_power(reader: GraphImportContext, op: OnnxNode) -> None:
    exponent = reader.get_constant_input(op, 1)
    if exponent.size != 1:
        raise InvalidValueError(f"the exponent must be a scalar; got shape {exponent.shape}")
    reader.set_layer_output(op, Power(to_shortest_decimal(exponent.item())), reader.get_tensor_input(op))


def _convert_softsign(reader: GraphImportContext, op: OnnxNode) -> None:
    """Convert Softsign to x / (1 + |x|)."""
    x = reader.get_tensor_input(op)
    divisor = reader.tensors.apply_layers(x, Elementwise("abs"), Affine(1.0, 1.0))
    reader.set_output(op, add_arithmetic(reader, "divide", x, divisor))


def _convert_mish(reader: GraphImportContext, op: OnnxNode) -> None:
    """Convert Mish to x tanh(softplus(x))."""
    x = reader.get_tensor_input(op)
    gate = reader.tensors.apply_layers(x, Softplus(), Tanh())
    reader.set_output(op, add_arithmetic(reader, "multiply", x, gate))


def _convert_prelu(reader: GraphImportContext, op: OnnxNode) -> None:
    x, slope = reader.get_tensor_input(op), reader.get_constant_input(op, 1)
    if op.version < 7 and slope.size > 1:  # slopes were per channel
        slope = slope.reshape(-1, *(1,) * (len(x.axes) - 2))
    aligned = reader.tensors.align_constant_axes(slope, x)
    if aligned.size == 1 or aligned.size == aligned.shape[-1]:
        reader.set_layer_output(op, PReLU(shared=aligned.size == 1), x, {"slope": aligned.ravel()})
        return
    above = reader.tensors.apply_layer(ReLU(), x)
    below = add_arithmetic(reader, "multiply", add_arithmetic(reader, "subtract", x, above), slope, trainable=True)
    reader.set_output(op, add_arithmetic(reader, "add", above, below))


def _convert_softmax(reader: GraphImportContext, op: OnnxNode) -> None:
    """Import an ONNX Softmax or LogSoftmax node.

    Before opset 13, these operators normalize jointly over their `axis` attribute and all later axes.
    """
    x, axis = reader.get_tensor_input(op), op.get_attribute("axis")
    sizes, axis = reader.tensors.get_shape(x), axis % len(x.axes)
    if op.version < 13:
        x = reader.tensors.reshape(x, (*sizes[:axis], math.prod(sizes[axis:])))
    softmax = Softmax() if op.kind == "Softmax" else LogSoftmax()
    y = reader.tensors.apply_layer(softmax, reader.tensors.move_axes_last(x, [axis]))
    reader.set_output(op, reader.tensors.reshape(y, sizes))


def _convert_cast(reader: GraphImportContext, op: OnnxNode) -> None:
    """Import an ONNX Cast node. sparkdl computes in floats, so only a cast that changes values adds a layer."""
    x, names = reader.get_tensor_input(op), require_onnx_package().TensorProto.DataType
    to, source = names.Name(op.get_attribute("to")), names.Name(reader.types[op.inputs[0]].tensor_type.elem_type)
    if to in ("FLOAT", "DOUBLE") or _is_widening_cast(to, source):
        reader.set_output(op, x)
    elif to in ("INT32", "INT64"):
        y = x if reader.is_input_integer(op) else reader.tensors.apply_layer(Elementwise("trunc"), x)
        reader.set_output(op, y)
        reader.before_rounding[y.name] = x.name
    elif to == "BOOL":  # 1 for all but 0
        reader.set_output(op, reader.tensors.apply_layers(x, Elementwise("sign"), Elementwise("abs")))
    elif to in ("FLOAT16", "BFLOAT16"):
        reader.set_layer_output(op, Elementwise(to.lower()), x)
    else:
        raise InvalidValueError(
            f"cannot cast {source} to {to}; supported targets: FLOAT, DOUBLE, FLOAT16, BFLOAT16, INT32, INT64, BOOL"
        )
    op.seen |= {"saturate", "round_mode"}  # these only affect unsupported types


def _convert_cast_like(reader: GraphImportContext, op: OnnxNode) -> None:
    """Import a CastLike node that converts a constant, or that does not change the values of a tensor."""
    op.seen |= {1, "saturate", "round_mode"}
    x = reader.get_operand(op, 0)
    to = reader.types[op.outputs[0]].tensor_type.elem_type
    dtype = require_onnx_package().helper.tensor_dtype_to_np_dtype(to)
    if isinstance(x, np.ndarray):
        reader.constants[op.outputs[0]] = np.asarray(x).astype(dtype)
        reader.track_folded_weights(op)
    elif dtype in (np.float32, np.float64) or to == reader.types[op.inputs[0]].tensor_type.elem_type:
        reader.set_output(op, x)
    else:
        raise InvalidValueError(f"CastLike can convert a computed tensor only to float32 or float64; got {dtype}")


def _is_widening_cast(target_type: str, source_type: str) -> bool:
    """Return whether a cast between two integer types preserves every possible value."""
    new, old = (re.fullmatch(r"(U?INT)(\d+)", name) for name in (target_type, source_type))
    if new is None or old is None:
        return False
    more = int(new[2]) - int(old[2])
    return more >= 0 if new[1] == old[1] else new[1] == "INT" and more > 0


def _convert_dropout(reader: GraphImportContext, op: OnnxNode) -> None:
    ratio = reader.get_float_option(op, "ratio", 0.5)
    if "is_test" in op.defaults:
        training = not op.get_attribute("is_test")
    else:
        training = bool(reader.get_float_option(op, "training_mode", 0))
    op.seen.add("seed")
    x = reader.get_tensor_input(op)
    reader.set_output(op, reader.tensors.apply_layer(Dropout(ratio), x) if training and ratio else x)


def _make_converter_from_layer(layer: Any) -> Converter:
    return make_layer_converter(lambda op: layer)


MATH: dict[str, Converter] = {
    **{name: _make_converter_from_layer(cls()) for cls, name in ELEMENTWISE.items()},
    **{name: _make_converter_from_layer(Elementwise(function)) for function, name in FUNCTIONS.items()},
    "Add": _make_arithmetic_converter("add"),
    "Cast": _convert_cast,
    "CastLike": _convert_cast_like,
    "Celu": make_layer_converter(
        lambda op: Affine(1 / op.get_attribute("alpha")), lambda op: ELU(), lambda op: Affine(op.get_attribute("alpha"))
    ),
    "Clip": _convert_clip,
    "Div": _make_arithmetic_converter("divide"),
    "Dropout": _convert_dropout,
    "Elu": make_layer_converter(lambda op: ELU(op.get_attribute("alpha"))),
    "Gelu": make_layer_converter(lambda op: GELU(op.get_attribute("approximate") == "tanh")),
    "HardSigmoid": make_layer_converter(
        lambda op: Affine(op.get_attribute("alpha"), op.get_attribute("beta")), lambda op: Clip(0.0, 1.0)
    ),
    "Identity": make_layer_converter(),
    "LeakyRelu": make_layer_converter(lambda op: LeakyReLU(op.get_attribute("alpha"))),
    "LogSoftmax": _convert_softmax,
    "Mish": _convert_mish,
    "Mul": _make_arithmetic_converter("multiply"),
    "Neg": _make_converter_from_layer(Affine(-1.0)),
    "PRelu": _convert_prelu,
    "Pow": _convert_power,
    "Reciprocal": _make_converter_from_layer(Power(-1.0)),
    "Selu": make_layer_converter(
        lambda op: ELU(op.get_attribute("alpha")), lambda op: Affine(op.get_attribute("gamma"))
    ),
    "Softmax": _convert_softmax,
    "Softsign": _convert_softsign,
    "Sub": _make_arithmetic_converter("subtract"),
    "Sum": _make_arithmetic_converter("add"),
}
