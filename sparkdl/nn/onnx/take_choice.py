"""How operators are read that compare numbers, and choose among them: `(reader, operator)` puts its outputs.

Truth is 1 and falsehood 0 here.
"""

from __future__ import annotations

import functools

import numpy as np

from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise
from sparkdl.nn.onnx.common import decimal
from sparkdl.nn.onnx.operator import Operator
from sparkdl.nn.onnx.reader import Operand, Reader, Taker
from sparkdl.nn.onnx.take_math import arithmetic
from sparkdl.nn.onnx.tensors import Tensor

__all__ = ["CHOICES"]


def _greater(r: Reader, a: Operand, b: Operand) -> Tensor:
    """a > b."""
    sign = r.tensors.layer(Elementwise("sign"), arithmetic(r, "subtract", a, b))
    return r.tensors.layer(Clip(0.0, 1.0), sign)


def _not(r: Reader, x: Tensor) -> Tensor:
    return r.tensors.layer(Affine(-1.0, 1.0), x)


def _select(r: Reader, condition: Operand, a: Operand, b: Operand) -> Tensor:
    """a where the condition holds, else b."""
    lead = next(x for x in (condition, a, b) if isinstance(x, Tensor))
    condition = condition.astype(np.float32) if isinstance(condition, np.ndarray) else condition
    return r.tensors.merged("select", r.tensors.broadcast([r.tensors.tensor(x, lead) for x in (condition, a, b)]))


def _compare(swapped: bool, negated: bool) -> Taker:
    def take(r: Reader, op: Operator) -> None:
        a, b = r.operand(op, 0), r.operand(op, 1)
        y = _greater(r, b, a) if swapped else _greater(r, a, b)
        r.put(op, _not(r, y) if negated else y)

    return take


def _extreme(largest: bool) -> Taker:
    """The largest or the smallest of several numbers."""

    def either(r: Reader, a: Operand, b: Operand) -> Operand:
        if isinstance(a, np.ndarray) and isinstance(b, np.ndarray):
            return np.asarray(np.maximum(a, b) if largest else np.minimum(a, b))
        for x, c in ((a, b), (b, a)):
            if isinstance(x, Tensor) and isinstance(c, np.ndarray) and c.size == 1 and c.ndim <= len(x.axes):
                limit = decimal(c.item())
                return r.tensors.layer(Clip(low=limit) if largest else Clip(high=limit), x)
        return _select(r, _greater(r, a, b) if largest else _greater(r, b, a), a, b)

    def take(r: Reader, op: Operator) -> None:
        y = functools.reduce(functools.partial(either, r), [r.operand(op, i) for i in range(len(op.inputs))])
        assert isinstance(y, Tensor)
        r.put(op, y)

    return take


def _where(r: Reader, op: Operator) -> None:
    r.put(op, _select(r, r.operand(op, 0), r.operand(op, 1), r.operand(op, 2)))


CHOICES: dict[str, Taker] = {
    "Greater": _compare(swapped=False, negated=False),
    "GreaterOrEqual": _compare(swapped=True, negated=True),
    "Less": _compare(swapped=True, negated=False),
    "LessOrEqual": _compare(swapped=False, negated=True),
    "Max": _extreme(largest=True),
    "Min": _extreme(largest=False),
    "Not": lambda r, op: r.put(op, _not(r, r.value(op))),
    "Where": _where,
}
