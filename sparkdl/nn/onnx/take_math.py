"""How operators are read that compute entry by entry, or along one axis: `(reader, operator)` puts its outputs."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.graph import Merge
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.activation import ELU, GELU, LeakyReLU, LogSoftmax, ReLU, Softmax, Softplus, Tanh
from sparkdl.nn.layers.attention import PositionalEncoding
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise, HardSwish, Power, PReLU
from sparkdl.nn.onnx.common import ELEMENTWISE, FUNCTIONS, decimal, library
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Operand, Reader, Taker
from sparkdl.nn.onnx.tensors import Tensor

__all__ = ["MATH", "arithmetic"]

LOWEST = float(np.finfo(np.float32).min)  # what PyTorch and early versions write for "no limit"
LINEAR = (Conv1D, Conv2D, Conv2DTranspose, Dense)


def arithmetic(r: Reader, how: Merge, a: Operand, b: Operand, learned: bool = False) -> Tensor:
    """a + b, a - b, a b or a / b, as NumPy broadcasts them; one may be a constant."""
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        return r.tensors.merged(how, r.tensors.broadcast([a, b]))
    x, c = (a, b) if isinstance(a, Tensor) else (b, a)
    assert isinstance(x, Tensor)
    assert isinstance(c, np.ndarray)
    if c.size == 1:
        x = x._replace(axes=((),) * (c.ndim - len(x.axes)) + x.axes)
        for layer in _with_number(how, decimal(c.item()), isinstance(a, Tensor)):
            x = r.tensors.layer(layer, x)
        return x
    wide = np.broadcast_shapes(c.shape, r.tensors.sizes(x))
    if wide != r.tensors.sizes(x):
        x = r.tensors.expanded(x, wide)
    c = r.tensors.array_like(c, x)
    if how == "add" and learned and len(x.shape) == 2 and c.shape == x.shape:
        return r.tensors.layer(PositionalEncoding(learned=True), x, {"P": c})
    y = r.tensors.constant_like(c, x, learned)
    return r.tensors.merged(how, [x, y] if isinstance(a, Tensor) else [y, x])


def _with_number(how: Merge, c: float, first: bool) -> list[Layer]:
    """x and c in this order, or c and x unless x is the first."""
    if how == "add":
        return [Affine(1.0, c)]
    if how == "subtract":
        return [Affine(1.0, -c) if first else Affine(-1.0, c)]
    if how == "multiply":
        return [Affine(c)]
    return [Affine(1 / c if c else math.inf)] if first else [Power(-1.0), Affine(c)]


def _arithmetic(how: Merge) -> Taker:
    def take(r: Reader, op: Operator) -> None:
        if how == "divide" and r.is_integer(op, 0 if r.is_computed(op, 0) else 1):
            raise InvalidValueError("it divides whole numbers, which rounds; numbers here are real")
        y, *others = _early(op, [r.operand(op, i) for i in range(len(op.inputs))])
        for i, x in enumerate(others, 1):
            learned = any(op.inputs[k] in r.learned for k in range(i + 1) if not r.is_computed(op, k))
            if how == "add" and i == 1 and (biased := _biased(r, op)) is not None:
                y = biased
            elif isinstance(y, Tensor) or isinstance(x, Tensor):
                y = arithmetic(r, how, y, x, learned)
            else:
                y = np.asarray(y + x)  # only Sum has more than two
        assert isinstance(y, Tensor)
        r.put(op, y)

    return take


def _early(op: Operator, inputs: list[Operand]) -> list[Operand]:
    """The inputs; before version 7, the second may say which axis of the first its own begin at."""
    if not op.option("broadcast") or (axis := op.option("axis")) is None:
        return inputs
    (x, y), rank = inputs, [len(a.axes) if isinstance(a, Tensor) else a.ndim for a in inputs]
    after = rank[0] - axis % rank[0] - rank[1]
    return [x, y._replace(axes=y.axes + ((),) * after) if isinstance(y, Tensor) else y.reshape(*y.shape, *(1,) * after)]


def _biased(r: Reader, op: Operator) -> Tensor | None:
    """A linear layer without a bias that nobody else reads, with the constant that is added as its bias."""
    for i in (0, 1):
        if not r.is_computed(op, i) or r.is_computed(op, 1 - i) or not r.is_alone(op, i):
            continue
        x, b = r.value(op, i), r.constant(op, 1 - i)
        node = r.net.nodes.get(x.name)
        if node is None or not isinstance(node.layer, LINEAR) or node.layer.bias or b.ndim > len(x.axes) or not x.shape:
            continue
        if np.broadcast_shapes(b.shape, r.tensors.sizes(x)) != r.tensors.sizes(x):
            continue
        laid = r.tensors.array_like(b, x)
        if laid.size == x.shape[-1] == laid.shape[-1]:
            r.net.amended(x.name, lambda layer: replace(layer, bias=True), {"b": laid.ravel()})  # type: ignore[type-var]
            return x
    return None


def _elementwise(layer: Callable[[Reader, Operator], Layer]) -> Taker:
    def take(r: Reader, op: Operator) -> None:
        r.put(op, r.tensors.layer(layer(r, op), r.value(op)))

    return take


def _clip(r: Reader, op: Operator) -> Layer:
    low, high = r.number(op, "min", -math.inf), r.number(op, "max", math.inf)
    return Clip(low if low > LOWEST else None, high if high < -LOWEST else None)


def _power(r: Reader, op: Operator) -> None:
    exponent = r.constant(op, 1)
    if exponent.size != 1:
        raise InvalidValueError(f"its exponent is a constant {exponent.shape}; known is one number")
    r.put(op, r.tensors.layer(Power(decimal(exponent.item())), r.value(op)))


def _chain(*layers: Callable[[Operator], Layer]) -> Taker:
    """Layers one after the other."""

    def take(r: Reader, op: Operator) -> None:
        x = r.value(op)
        for layer in layers:
            x = r.tensors.layer(layer(op), x)
        r.put(op, x)

    return take


def _softsign(r: Reader, op: Operator) -> None:
    """x / (1 + |x|)."""
    x = r.value(op)
    r.put(op, arithmetic(r, "divide", x, r.tensors.layer(Affine(1.0, 1.0), r.tensors.layer(Elementwise("abs"), x))))


def _mish(r: Reader, op: Operator) -> None:
    """x tanh(softplus(x))."""
    x = r.value(op)
    r.put(op, arithmetic(r, "multiply", x, r.tensors.layer(Tanh(), r.tensors.layer(Softplus(), x))))


def _prelu(r: Reader, op: Operator) -> None:
    x, slope = r.value(op), r.constant(op, 1)
    if op.version < 7 and slope.size > 1:  # one for each channel then
        slope = slope.reshape(-1, *(1,) * (len(x.axes) - 2))
    laid = r.tensors.array_like(slope, x)
    if laid.size == 1 or laid.size == laid.shape[-1]:
        r.put(op, r.tensors.layer(PReLU(shared=laid.size == 1), x, {"slope": laid.ravel()}))
        return
    above = r.tensors.layer(ReLU(), x)
    below = arithmetic(r, "multiply", arithmetic(r, "subtract", x, above), slope, learned=True)
    r.put(op, arithmetic(r, "add", above, below))


def _softmax(r: Reader, op: Operator) -> None:
    """Before version 13 it is over all axes from `axis` on."""
    x, axis = r.value(op), op.option("axis")
    sizes, axis = r.tensors.sizes(x), axis % len(x.axes)
    if op.version < 13:
        x = r.tensors.reshaped(x, (*sizes[:axis], math.prod(sizes[axis:])))
    y = r.tensors.layer(Softmax() if op.kind == "Softmax" else LogSoftmax(), r.tensors.axes_last(x, [axis]))
    r.put(op, r.tensors.reshaped(y, sizes))


def _cast(r: Reader, op: Operator) -> None:
    """Numbers are real here, and have the precision of the parameters: only what rounds is a layer."""
    x, names = r.value(op), library().TensorProto.DataType
    to, source = names.Name(op.option("to")), names.Name(r.types[op.inputs[0]].tensor_type.elem_type)
    if to in ("FLOAT", "DOUBLE") or _holds(to, source):
        r.put(op, x)
    elif to in ("INT32", "INT64"):
        y = x if r.is_integer(op) else r.tensors.layer(Elementwise("trunc"), x)
        r.put(op, y)
        r.before_rounding[y.name] = x.name
    elif to == "BOOL":  # 1 for all but 0
        r.put(op, r.tensors.layer(Elementwise("abs"), r.tensors.layer(Elementwise("sign"), x)))
    elif to in ("FLOAT16", "BFLOAT16"):
        r.put(op, r.tensors.layer(Elementwise(to.lower()), x))
    else:
        raise InvalidValueError(
            f"it rounds {source} to {to}; known are FLOAT, DOUBLE, FLOAT16, BFLOAT16, INT32, INT64, BOOL"
        )
    op.seen |= {"saturate", "round_mode"}  # of types that are refused


def _holds(to: str, source: str) -> bool:
    """Whether a type of whole numbers has all those of another, as INT16 has those of UINT8."""
    new, old = (re.fullmatch(r"(U?INT)(\d+)", name) for name in (to, source))
    if new is None or old is None:
        return False
    more = int(new[2]) - int(old[2])
    return more >= 0 if new[1] == old[1] else new[1] == "INT" and more > 0


def _dropout(r: Reader, op: Operator) -> None:
    ratio = r.number(op, "ratio", 0.5)
    training = not op.option("is_test") if "is_test" in op.defaults else bool(r.number(op, "training_mode", 0))
    op.seen.add("seed")
    if training and ratio:
        raise InvalidValueError("it is in training mode, where its outputs are random. Export the model for inference")
    r.put(op, r.value(op))


def _same(r: Reader, op: Operator) -> None:
    r.put(op, r.value(op))


def _fixed(layer: Any) -> Taker:
    return _elementwise(lambda r, op: layer)


MATH: dict[str, Taker] = {
    **{name: _fixed(cls()) for cls, name in ELEMENTWISE.items()},
    **{name: _fixed(Elementwise(function)) for function, name in FUNCTIONS.items()},
    "Add": _arithmetic("add"),
    "Cast": _cast,
    "Celu": _chain(lambda op: Affine(1 / op.option("alpha")), lambda op: ELU(), lambda op: Affine(op.option("alpha"))),
    "Clip": _elementwise(_clip),
    "Div": _arithmetic("divide"),
    "Dropout": _dropout,
    "Elu": _elementwise(lambda r, op: ELU(op.option("alpha"))),
    "Gelu": _elementwise(lambda r, op: GELU(op.option("approximate") == "tanh")),
    "HardSigmoid": _chain(lambda op: Affine(op.option("alpha"), op.option("beta")), lambda op: Clip(0.0, 1.0)),
    "HardSwish": _fixed(HardSwish()),
    "Identity": _same,
    "LeakyRelu": _elementwise(lambda r, op: LeakyReLU(op.option("alpha"))),
    "LogSoftmax": _softmax,
    "Mish": _mish,
    "Mul": _arithmetic("multiply"),
    "Neg": _fixed(Affine(-1.0)),
    "PRelu": _prelu,
    "Pow": _power,
    "Reciprocal": _fixed(Power(-1.0)),
    "Selu": _chain(lambda op: ELU(op.option("alpha")), lambda op: Affine(op.option("gamma"))),
    "Softmax": _softmax,
    "Softsign": _softsign,
    "Sub": _arithmetic("subtract"),
    "Sum": _arithmetic("add"),
}
