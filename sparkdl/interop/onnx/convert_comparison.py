"""Converters for ONNX comparison and selection operators. Booleans are represented as 0 and 1."""

from __future__ import annotations

import functools

import numpy as np

from sparkdl.interop.onnx.common import to_shortest_decimal
from sparkdl.interop.onnx.convert_math import add_arithmetic
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext, Operand
from sparkdl.interop.onnx.tensors import SymbolicTensor
from sparkdl.nn.layers.elementwise import Affine, Clip, Elementwise


def _add_greater_than(reader: GraphImportContext, a: Operand, b: Operand) -> SymbolicTensor:
    """Add layers to the imported network that output 1 where a > b and 0 elsewhere."""
    difference = add_arithmetic(reader, "subtract", a, b)
    return reader.tensors.apply_layers(difference, Elementwise("sign"), Clip(0.0, 1.0))


def _add_logical_not(reader: GraphImportContext, x: SymbolicTensor) -> SymbolicTensor:
    return reader.tensors.apply_layer(Affine(-1.0, 1.0), x)


def _add_where(reader: GraphImportContext, condition: Operand, a: Operand, b: Operand) -> SymbolicTensor:
    """Add layers to the imported network that compute `where(condition, a, b)` with broadcasting."""
    lead = next(x for x in (condition, a, b) if isinstance(x, SymbolicTensor))
    condition = condition.astype(np.float32) if isinstance(condition, np.ndarray) else condition
    operands = reader.tensors.broadcast([reader.tensors.as_tensor(x, lead) for x in (condition, a, b)])
    return reader.tensors.add_merge_node("select", operands)


def _make_comparison_converter(swap_operands: bool, negate_result: bool) -> Converter:
    def convert_node(reader: GraphImportContext, op: OnnxNode) -> None:
        a, b = reader.get_operand(op, 0), reader.get_operand(op, 1)
        y = _add_greater_than(reader, b, a) if swap_operands else _add_greater_than(reader, a, b)
        reader.set_output(op, _add_logical_not(reader, y) if negate_result else y)

    return convert_node


def _make_min_max_converter(largest: bool) -> Converter:
    """Create a function that imports ONNX's elementwise Max operator if `largest` is true, or else Min."""

    def add_pairwise_min_or_max(reader: GraphImportContext, a: Operand, b: Operand) -> Operand:
        if isinstance(a, np.ndarray) and isinstance(b, np.ndarray):
            return np.asarray(np.maximum(a, b) if largest else np.minimum(a, b))
        for x, c in ((a, b), (b, a)):
            if isinstance(x, SymbolicTensor) and isinstance(c, np.ndarray) and c.size == 1 and c.ndim <= len(x.axes):
                limit = to_shortest_decimal(c.item())
                return reader.tensors.apply_layer(Clip(low=limit) if largest else Clip(high=limit), x)
        return _add_where(reader, _add_greater_than(reader, a, b) if largest else _add_greater_than(reader, b, a), a, b)

    def convert_node(reader: GraphImportContext, op: OnnxNode) -> None:
        y = functools.reduce(functools.partial(add_pairwise_min_or_max, reader), reader.list_operands(op))
        assert isinstance(y, SymbolicTensor)
        reader.set_output(op, y)

    return convert_node


def _convert_equal(reader: GraphImportContext, op: OnnxNode) -> None:
    operands = reader.get_operand(op, 0), reader.get_operand(op, 1)
    if any(isinstance(x, np.ndarray) and not np.isfinite(x).all() for x in operands):
        raise op.build_import_error("its constant must be finite, because the operands are subtracted")
    difference = add_arithmetic(reader, "subtract", *operands)
    differs = reader.tensors.apply_layers(difference, Elementwise("sign"), Elementwise("abs"))
    reader.set_output(op, _add_logical_not(reader, differs))


def _convert_where(reader: GraphImportContext, op: OnnxNode) -> None:
    reader.set_output(op, _add_where(reader, *(reader.get_operand(op, i) for i in range(3))))


COMPARISON_CONVERTERS: dict[str, Converter] = {
    "And": _make_min_max_converter(largest=False),
    "Equal": _convert_equal,
    "Greater": _make_comparison_converter(swap_operands=False, negate_result=False),
    "GreaterOrEqual": _make_comparison_converter(swap_operands=True, negate_result=True),
    "Less": _make_comparison_converter(swap_operands=True, negate_result=False),
    "LessOrEqual": _make_comparison_converter(swap_operands=False, negate_result=True),
    "Max": _make_min_max_converter(largest=True),
    "Min": _make_min_max_converter(largest=False),
    "Not": lambda reader, op: reader.set_output(op, _add_logical_not(reader, reader.get_tensor_input(op))),
    "Or": _make_min_max_converter(largest=True),
    "Where": _convert_where,
}
