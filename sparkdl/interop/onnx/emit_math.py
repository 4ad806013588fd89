"""ONNX emitters for elementwise, constant, slicing and reduction layers."""

from __future__ import annotations

import numpy as np

from sparkdl.interop.onnx.common import FLOAT, FUNCTIONS, INT64, ExportedTensor
from sparkdl.interop.onnx.emit import Emitter
from sparkdl.interop.onnx.writer import GraphWriter
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise, Power, PReLU
from sparkdl.nn.layers.parameter import Expand, Parameter
from sparkdl.nn.layers.shape import Pad, Reduce, Slice, Take

FLOAT16, BFLOAT16 = 10, 16  # ONNX element types
ROUNDING_CASTS = {"trunc": INT64, "float16": FLOAT16, "bfloat16": BFLOAT16}
UNBOUNDED = 2**62  # a slice bound beyond the end of any axis


def _add_scalar_constant(writer: GraphWriter, value: float) -> str:
    """Add a float32 scalar constant and return its name."""
    return writer.add_weight(f"number_{value!r}", np.array(value, np.float32))


def _emit_elementwise(
    writer: GraphWriter, layer: Elementwise, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    if layer.function in FUNCTIONS:
        return writer.add_node(FUNCTIONS[layer.function], [x.name], x.shape, x.order)
    rounded = writer.add_node("Cast", [x.name], x.shape, x.order, to=ROUNDING_CASTS[layer.function])
    return writer.add_node("Cast", [rounded.name], x.shape, x.order, to=FLOAT)


def _emit_affine(writer: GraphWriter, layer: Affine, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    if layer.scale != 1:
        x = writer.add_node("Mul", [x.name, _add_scalar_constant(writer, layer.scale)], x.shape, x.order)
    if layer.shift != 0:
        x = writer.add_node("Add", [x.name, _add_scalar_constant(writer, layer.shift)], x.shape, x.order)
    return x


def _emit_power(writer: GraphWriter, layer: Power, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return writer.add_node("Pow", [x.name, _add_scalar_constant(writer, layer.exponent)], x.shape, x.order)


def _emit_clip(writer: GraphWriter, layer: Clip, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    limits = ["" if limit is None else _add_scalar_constant(writer, limit) for limit in (layer.low, layer.high)]
    return writer.add_node("Clip", [x.name, *limits], x.shape, x.order)


def _emit_prelu(writer: GraphWriter, layer: PReLU, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    """Emit PRelu with the slopes aligned to the tensor's current channel axis."""
    shape = [len(p["slope"]) if axis == x.to_onnx_axis(-1) else 1 for axis in range(1, len(x.order))]
    name = f"{path}/slope_{x.to_onnx_axis(-1)}_{len(x.order)}"
    return writer.add_node("PRelu", [x.name, writer.add_weight(name, p["slope"].reshape(shape))], x.shape, x.order)


def _emit_parameter(writer: GraphWriter, layer: Parameter, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    """Export a Parameter layer as an ONNX constant that is repeated for every sample in the batch x."""
    at = x.order.index(0)
    sizes = writer.add_node("Shape", [x.name], (), start=at, end=at + 1)
    if layer.shape:
        sizes = writer.add_node("Concat", [sizes.name, writer.add_int_constant(*layer.shape)], (), axis=0)
    return writer.add_node("Expand", [writer.add_weight(f"{path}/value", p["value"]), sizes.name], tuple(layer.shape))


def _emit_expand(writer: GraphWriter, layer: Expand, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    shape = tuple(layer.shape)
    x = writer.restore_axis_order(writer.reshape(x, (1,) * (len(shape) - len(x.shape)) + x.shape))
    return writer.add_node("Expand", [x.name, writer.add_int_constant(1, *shape)], shape)


def _emit_slice(writer: GraphWriter, layer: Slice, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    start, stop = layer.start, layer.stop
    if start is None:
        start = 0 if layer.step > 0 else UNBOUNDED
    if stop is None:
        stop = UNBOUNDED if layer.step > 0 else -UNBOUNDED
    bounds = (writer.add_int_constant(int(n)) for n in (start, stop, x.to_onnx_axis(layer.axis + 1), layer.step))
    inputs = [x.name, *bounds]
    return writer.add_node("Slice", inputs, layer.out_shape(x.shape), x.order)


def _emit_take(writer: GraphWriter, layer: Take, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    indices = writer.add_weight(f"{path}/indices", np.array(layer.indices, np.int64))
    axis = x.to_onnx_axis(layer.axis + 1)
    return writer.add_node("Gather", [x.name, indices], layer.out_shape(x.shape), x.order, axis=axis)


def _emit_pad(writer: GraphWriter, layer: Pad, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    at = x.to_onnx_axis(layer.axis + 1)
    pads = [n if axis == at else 0 for n in (layer.before, layer.after) for axis in range(len(x.order))]
    inputs = [x.name, writer.add_int_constant(*pads), _add_scalar_constant(writer, layer.value)]
    return writer.add_node("Pad", inputs, layer.out_shape(x.shape), x.order)


def _emit_reduce(writer: GraphWriter, layer: Reduce, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    reduced = [axis + 1 for axis in layer.axes]
    remaining = [axis for axis in range(len(x.order)) if axis not in reduced]
    order = tuple(remaining.index(axis) for axis in x.order if axis in remaining)
    inputs = [x.name, writer.add_int_constant(*sorted(x.to_onnx_axis(axis) for axis in reduced))]
    return writer.add_node(f"Reduce{layer.how.capitalize()}", inputs, layer.out_shape(x.shape), order, keepdims=0)


FORMULA_EMITTERS: dict[type[Layer], Emitter] = {
    Affine: _emit_affine,
    Clip: _emit_clip,
    Elementwise: _emit_elementwise,
    Expand: _emit_expand,
    PReLU: _emit_prelu,
    Pad: _emit_pad,
    Parameter: _emit_parameter,
    Power: _emit_power,
    Reduce: _emit_reduce,
    Slice: _emit_slice,
    Take: _emit_take,
}
