"""Converts ONNX Einsum to batched matrix multiplication."""

from __future__ import annotations

import math

import numpy as np

from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.convert_linear import add_matmul
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext, Operand
from sparkdl.interop.onnx.tensors import SymbolicTensor


def _convert_einsum(reader: GraphImportContext, op: OnnxNode) -> None:
    """Import a two-operand ONNX Einsum node, such as "bhqd,bhkd->bhqk", as a batched matrix multiplication."""
    text = op.get_attribute("equation").replace(" ", "")
    inputs, _, out = text.partition("->")
    names = inputs.split(",")
    letters = [set(part) for part in (*names, out)]
    supported = len(names) == 2 and "->" in text and text.replace("->", "").replace(",", "").isalpha()
    if not supported or any(len(set(part)) < len(part) for part in (*names, out)):
        raise InvalidValueError(
            f"the Einsum equation must have two operands, '->', and no ellipsis or repeated index; got {text!r}"
        )
    if (letters[0] ^ letters[1]) != (letters[0] ^ letters[1]) & letters[2]:
        raise InvalidValueError(f"each summed index must occur in both operands of the Einsum equation; got {text!r}")
    a, b = reader.get_operand(op, 0), reader.get_operand(op, 1)
    sizes = dict(zip("".join(names), (*_get_operand_shape(reader, a), *_get_operand_shape(reader, b)), strict=True))
    rows = {name for x, part in ((a, names[0]), (b, names[1])) for name in part if _is_batch_axis(x, part.index(name))}
    both = letters[0] & letters[1]
    batch = "".join(name for name in out if name in both or name in rows)
    summed = "".join(name for name in names[0] if name in both and name not in out)
    left, right = ("".join(name for name in part if name not in batch + summed) for part in names)
    a = _reshape_for_batched_matmul(reader, a, names[0], [batch, left, summed], sizes)
    b = _reshape_for_batched_matmul(reader, b, names[1], [batch, summed, right], sizes)
    y = reader.tensors.reshape(add_matmul(reader, a, b), [sizes[name] for name in batch + left + right])
    reader.set_output(op, y.transpose([(batch + left + right).index(name) for name in out]))


def _reshape_for_batched_matmul(
    reader: GraphImportContext, x: Operand, subscripts: str, subscript_groups: list[str], sizes: dict[str, int]
) -> Operand:
    """Transpose and reshape an operand to (*batch, rows, columns). Missing batch axes get length 1."""
    batch, *matrix = subscript_groups
    order = [subscripts.index(name) for name in "".join(subscript_groups) if name in subscripts]
    shape = [sizes[name] if name in subscripts else 1 for name in batch]
    shape += [math.prod(sizes[name] for name in part) for part in matrix]
    x = x.transpose(order)
    return x.reshape(shape) if isinstance(x, np.ndarray) else reader.tensors.reshape(x, shape)


def _get_operand_shape(reader: GraphImportContext, x: Operand) -> tuple[int, ...]:
    return reader.tensors.get_shape(x) if isinstance(x, SymbolicTensor) else x.shape


def _is_batch_axis(x: Operand, axis: int) -> bool:
    return isinstance(x, SymbolicTensor) and 0 in x.axes[axis]


EINSUM: dict[str, Converter] = {"Einsum": _convert_einsum}
