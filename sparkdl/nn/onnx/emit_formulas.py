"""How formulas, parameters and parts are written: `(writer, layer, parameters, x, path) -> y`."""

from __future__ import annotations

import numpy as np

from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise, HardSwish, Power, PReLU
from sparkdl.nn.layers.parameter import Expand, Parameter
from sparkdl.nn.layers.shape import Pad, Reduce, Slice, Take
from sparkdl.nn.onnx.common import FUNCTIONS, Value
from sparkdl.nn.onnx.emit import Emitter
from sparkdl.nn.onnx.writer import Writer

__all__ = ["FORMULA_EMITTERS"]

FLOAT, INT64, FLOAT16, BFLOAT16 = 1, 7, 10, 16  # types of ONNX
ROUNDED = {"trunc": INT64, "float16": FLOAT16, "bfloat16": BFLOAT16}
FAR = 2**62  # an end that every axis is shorter than


def _number(w: Writer, value: float) -> str:
    """The name of a constant number."""
    return w.weight(f"number_{value!r}", np.array(value, np.float32))


def _elementwise(w: Writer, layer: Elementwise, p: Params, x: Value, path: str) -> Value:
    if layer.function in FUNCTIONS:
        return w.node(FUNCTIONS[layer.function], [x.name], x.shape, x.order)
    rounded = w.node("Cast", [x.name], x.shape, x.order, to=ROUNDED[layer.function])
    return w.node("Cast", [rounded.name], x.shape, x.order, to=FLOAT)


def _affine(w: Writer, layer: Affine, p: Params, x: Value, path: str) -> Value:
    if layer.scale != 1:
        x = w.node("Mul", [x.name, _number(w, layer.scale)], x.shape, x.order)
    if layer.shift != 0:
        x = w.node("Add", [x.name, _number(w, layer.shift)], x.shape, x.order)
    return x


def _power(w: Writer, layer: Power, p: Params, x: Value, path: str) -> Value:
    return w.node("Pow", [x.name, _number(w, layer.exponent)], x.shape, x.order)


def _clip(w: Writer, layer: Clip, p: Params, x: Value, path: str) -> Value:
    limits = ["" if limit is None else _number(w, limit) for limit in (layer.low, layer.high)]
    return w.node("Clip", [x.name, *limits], x.shape, x.order)


def _hard_swish(w: Writer, layer: HardSwish, p: Params, x: Value, path: str) -> Value:
    return w.node("HardSwish", [x.name], x.shape, x.order)


def _prelu(w: Writer, layer: PReLU, p: Params, x: Value, path: str) -> Value:
    """Slopes stand on the channels' axis, wherever that is."""
    shape = [len(p["slope"]) if axis == x.axis(-1) else 1 for axis in range(1, len(x.order))]
    name = f"{path}/slope_{x.axis(-1)}_{len(x.order)}"
    return w.node("PRelu", [x.name, w.weight(name, p["slope"].reshape(shape))], x.shape, x.order)


def _parameter(w: Writer, layer: Parameter, p: Params, x: Value, path: str) -> Value:
    """The value, repeated for as many rows as x has."""
    at = x.order.index(0)
    rows = w.node("Shape", [x.name], (), start=at, end=at + 1)
    sizes = w.node("Concat", [rows.name, w.integers(*layer.shape)], (), axis=0) if layer.shape else rows
    return w.node("Expand", [w.weight(f"{path}/value", p["value"]), sizes.name], tuple(layer.shape))


def _expand(w: Writer, layer: Expand, p: Params, x: Value, path: str) -> Value:
    shape = tuple(layer.shape)
    x = w.plain(w.reshaped(x, (1,) * (len(shape) - len(x.shape)) + x.shape))
    return w.node("Expand", [x.name, w.integers(1, *shape)], shape)


def _slice(w: Writer, layer: Slice, p: Params, x: Value, path: str) -> Value:
    start, stop = layer.start, layer.stop
    if start is None:
        start = 0 if layer.step > 0 else FAR
    if stop is None:
        stop = FAR if layer.step > 0 else -FAR
    inputs = [x.name, *(w.integers(int(n)) for n in (start, stop, x.axis(layer.axis + 1), layer.step))]
    return w.node("Slice", inputs, layer.out_shape(x.shape), x.order)


def _take(w: Writer, layer: Take, p: Params, x: Value, path: str) -> Value:
    indices = w.weight(f"{path}/indices", np.array(layer.indices, np.int64))
    return w.node("Gather", [x.name, indices], layer.out_shape(x.shape), x.order, axis=x.axis(layer.axis + 1))


def _pad(w: Writer, layer: Pad, p: Params, x: Value, path: str) -> Value:
    at = x.axis(layer.axis + 1)
    pads = [n if axis == at else 0 for n in (layer.before, layer.after) for axis in range(len(x.order))]
    return w.node("Pad", [x.name, w.integers(*pads), _number(w, layer.value)], layer.out_shape(x.shape), x.order)


def _reduce(w: Writer, layer: Reduce, p: Params, x: Value, path: str) -> Value:
    gone = [axis + 1 for axis in layer.axes]
    left = [axis for axis in range(len(x.order)) if axis not in gone]
    order = tuple(left.index(axis) for axis in x.order if axis in left)
    inputs = [x.name, w.integers(*sorted(x.axis(axis) for axis in gone))]
    return w.node(f"Reduce{layer.how.capitalize()}", inputs, layer.out_shape(x.shape), order, keepdims=0)


FORMULA_EMITTERS: dict[type[Layer], Emitter] = {
    Affine: _affine,
    Clip: _clip,
    Elementwise: _elementwise,
    Expand: _expand,
    HardSwish: _hard_swish,
    PReLU: _prelu,
    Pad: _pad,
    Parameter: _parameter,
    Power: _power,
    Reduce: _reduce,
    Slice: _slice,
    Take: _take,
}
