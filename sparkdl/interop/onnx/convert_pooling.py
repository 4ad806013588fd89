"""Converters for ONNX pooling and reduction operators."""

from __future__ import annotations

import math
from typing import Any

from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx.convert_linear import read_kernel_geometry, read_padding, to_channels_last
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext
from sparkdl.interop.onnx.tensors import INDEPENDENCE_RULE, SymbolicTensor
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv1d import AvgPool1D, MaxPool1D
from sparkdl.nn.layers.conv3d import AvgPool3D, MaxPool3D
from sparkdl.nn.layers.elementwise import Elementwise, Power
from sparkdl.nn.layers.pooling import AvgPool2D, GlobalAvgPool, MaxPool2D
from sparkdl.nn.layers.shape import Pad, Reduce

POOLS: dict[tuple[str, int], type[Layer]] = {
    ("AveragePool", 1): AvgPool1D,
    ("AveragePool", 2): AvgPool2D,
    ("AveragePool", 3): AvgPool3D,
    ("MaxPool", 1): MaxPool1D,
    ("MaxPool", 2): MaxPool2D,
    ("MaxPool", 3): MaxPool3D,
}


def _convert_pool(reader: GraphImportContext, op: OnnxNode) -> None:
    x = to_channels_last(reader, reader.get_tensor_input(op))
    size, stride, dilations = win = read_kernel_geometry(op, x.shape[:-1])
    extent = [(k - 1) * d + 1 for k, d in zip(size, dilations, strict=True)]
    op.seen.add("storage_order")  # only affects the unsupported Indices output
    sides, ceil = read_padding(op, x.shape[:-1], win), bool(op.get_attribute("ceil_mode"))
    include_pad = op.kind == "AveragePool" and bool(op.get_attribute("count_include_pad"))
    options: dict[str, Any] = {"count_include_pad": include_pad} if op.kind == "AveragePool" else {}
    if any(d != 1 for d in dilations):
        if op.kind == "AveragePool":
            raise InvalidValueError(f"average pooling requires dilations of 1; got {dilations}")
        options["dilation"] = dilations if len(size) > 1 else dilations[0]
    if sides != "same" and any(2 * lo > k for (lo, _), k in zip(sides, extent, strict=True)):
        x, sides = _add_padding_before_pooling(reader, op, x, sides, include_pad), ((0, 0),) * len(size)
    elif sides != "same" and not include_pad:
        # Exporters may express ceil_mode as trailing padding of more than half the window.
        inside = tuple((lo, min(hi, k // 2)) for (lo, hi), k in zip(sides, extent, strict=True))
        ceil |= inside != sides
        sides = inside
    options["ceil_mode"] = ceil
    layer: Any = POOLS[op.kind, len(size)]
    if len(size) == 1:
        layer = layer(size[0], stride[0], sides if sides == "same" else sides[0], **options)
    else:
        layer = layer(size, stride, sides, **options)
    reader.set_layer_output(op, layer, x)


def _add_padding_before_pooling(
    reader: GraphImportContext, op: OnnxNode, x: SymbolicTensor, sides: Any, include_pad: bool
) -> SymbolicTensor:
    """Add explicit Pad layers, because pooling layers only pad up to half the window size."""
    if any(max(side) >= k for side, k in zip(sides, op.get_attribute("kernel_shape"), strict=True)):
        raise InvalidValueError(f"padding must be smaller than the pooling window; got {sides}")
    if op.kind == "AveragePool" and not include_pad:
        raise InvalidValueError(
            f"padding of more than half the pooling window requires count_include_pad=1; got {sides}"
        )
    for place, (before, after) in enumerate(sides):
        x = reader.tensors.apply_layer(Pad(place, before, after, 0.0 if include_pad else -math.inf), x)
    return x


def _reduce_axes(
    reader: GraphImportContext, x: SymbolicTensor, reduction: str, axes: list[int], keepdims: bool
) -> SymbolicTensor:
    """Reduce a tensor over `axes`, keeping them with length 1 if `keepdims` is true."""
    sample_axes = sorted(axis for i in axes for axis in x.axes[i])
    if 0 in sample_axes:
        raise InvalidValueError(
            f"{INDEPENDENCE_RULE}, but this node reduces the batch axis {next(i for i in axes if 0 in x.axes[i])}."
        )
    y = x.node_output
    if sample_axes:
        images = reduction == "mean" and len(x.shape) in (2, 3) and sample_axes == list(range(1, len(x.shape)))
        pool = GlobalAvgPool() if images else Reduce(reduction, [axis - 1 for axis in sample_axes])
        y = reader.net.add_layer(pool, y)
    left = [axis for axis in range(len(x.shape) + 1) if axis not in sample_axes]
    groups = [tuple(left.index(axis) for axis in group if axis in left) for group in x.axes]
    return SymbolicTensor(*y, tuple(group for i, group in enumerate(groups) if keepdims or i not in axes))


def _make_reduce_converter(
    reduction: str, layer_before: Layer | None = None, layer_after: Layer | None = None
) -> Converter:
    def convert_node(reader: GraphImportContext, op: OnnxNode) -> None:
        x, axes = reader.get_tensor_input(op), reader.get_int_list_option(op, "axes")
        x = x if layer_before is None else reader.tensors.apply_layer(layer_before, x)
        if op.get_attribute("noop_with_empty_axes") and not axes:
            chosen: list[int] = []
        else:
            chosen = sorted({axis % len(x.axes) for axis in axes or range(len(x.axes))})
        y = _reduce_axes(reader, x, reduction, chosen, bool(op.get_attribute("keepdims")))
        reader.set_output(op, y if layer_after is None else reader.tensors.apply_layer(layer_after, y))

    return convert_node


def _make_global_pool_converter(reduction: str) -> Converter:
    def convert_node(reader: GraphImportContext, op: OnnxNode) -> None:
        x = reader.get_tensor_input(op)
        reader.set_output(op, _reduce_axes(reader, x, reduction, [*range(2, len(x.axes))], keepdims=True))

    return convert_node


POOLING_CONVERTERS: dict[str, Converter] = {
    "AveragePool": _convert_pool,
    "GlobalAveragePool": _make_global_pool_converter("mean"),
    "GlobalMaxPool": _make_global_pool_converter("max"),
    "MaxPool": _convert_pool,
    "ReduceL1": _make_reduce_converter("sum", layer_before=Elementwise("abs")),
    "ReduceL2": _make_reduce_converter("sum", layer_before=Power(2), layer_after=Elementwise("sqrt")),
    "ReduceMax": _make_reduce_converter("max"),
    "ReduceMean": _make_reduce_converter("mean"),
    "ReduceMin": _make_reduce_converter("min"),
    "ReduceSum": _make_reduce_converter("sum"),
    "ReduceSumSquare": _make_reduce_converter("sum", layer_before=Power(2)),
}
