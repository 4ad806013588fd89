"""How sums of products by the names of their axes are read, as stacks of matrices."""

from __future__ import annotations

import math

import numpy as np

from sparkdl.errors import InvalidValueError
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Operand, Reader, Taker
from sparkdl.nn.onnx.take_linear import take_matmul
from sparkdl.nn.onnx.tensors import Tensor

__all__ = ["EINSUM"]


def _einsum(r: Reader, op: Operator) -> None:
    """Two inputs, each axis of which stands in the other or in the output: "bhqd,bhkd->bhqk"."""
    text = op.option("equation").replace(" ", "")
    inputs, _, out = text.partition("->")
    names = inputs.split(",")
    letters = [set(part) for part in (*names, out)]
    usual = len(names) == 2 and "->" in text and text.replace("->", "").replace(",", "").isalpha()
    if not usual or any(len(set(part)) < len(part) for part in (*names, out)):
        raise InvalidValueError(f"its equation is {text!r}; known are two inputs whose axes are named once each")
    if (letters[0] ^ letters[1]) != (letters[0] ^ letters[1]) & letters[2]:
        raise InvalidValueError(f"its equation {text!r} sums over an axis of one input")
    a, b = r.operand(op, 0), r.operand(op, 1)
    sizes = dict(zip("".join(names), (*_sizes(r, a), *_sizes(r, b)), strict=True))
    rows = {name for x, part in ((a, names[0]), (b, names[1])) for name in part if _has_rows(x, part.index(name))}
    both = letters[0] & letters[1]
    batch = "".join(name for name in out if name in both or name in rows)
    summed = "".join(name for name in names[0] if name in both and name not in out)
    left, right = ("".join(name for name in part if name not in batch + summed) for part in names)
    a = _stacked(r, a, names[0], [batch, left, summed], sizes)
    b = _stacked(r, b, names[1], [batch, summed, right], sizes)
    y = r.tensors.reshaped(take_matmul(r, a, b), [sizes[name] for name in batch + left + right])
    r.put(op, y._replace(axes=tuple(y.axes[(batch + left + right).index(name)] for name in out)))


def _stacked(r: Reader, x: Operand, names: str, parts: list[str], sizes: dict[str, int]) -> Operand:
    """x (batch, rows, columns): its axes in this order, those of a matrix joined; what it lacks has length 1."""
    batch, *matrix = parts
    order = [names.index(name) for name in "".join(parts) if name in names]
    shape = [sizes[name] if name in names else 1 for name in batch]
    shape += [math.prod(sizes[name] for name in part) for part in matrix]
    if isinstance(x, np.ndarray):
        return x.transpose(order).reshape(shape)
    return r.tensors.reshaped(x._replace(axes=tuple(x.axes[i] for i in order)), shape)


def _sizes(r: Reader, x: Operand) -> tuple[int, ...]:
    return r.tensors.sizes(x) if isinstance(x, Tensor) else x.shape


def _has_rows(x: Operand, axis: int) -> bool:
    return isinstance(x, Tensor) and 0 in x.axes[axis]


EINSUM: dict[str, Taker] = {"Einsum": _einsum}
