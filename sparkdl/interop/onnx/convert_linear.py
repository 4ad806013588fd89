"""Converters for ONNX convolution, matrix multiplication and normalization operators."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.interop.onnx._origins import broadcast, scale
from sparkdl.interop.onnx.convert_math import add_arithmetic
from sparkdl.interop.onnx.operator import OnnxNode
from sparkdl.interop.onnx.reader import Converter, GraphImportContext, Operand
from sparkdl.interop.onnx.tensors import SymbolicTensor
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.conv3d import Conv3D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.elementwise import Affine, Power
from sparkdl.nn.layers.layer_norm import GroupNorm, LayerNorm, RMSNorm
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.shape import Reduce
from sparkdl.ops.window import Pair


def to_channels_last(reader: GraphImportContext, x: SymbolicTensor) -> SymbolicTensor:
    """Rearrange the array behind an ONNX tensor (batch, channels, ...) so that its channels are stored last."""
    return reader.tensors.move_axes_last(x, [*range(2, len(x.axes)), 1], forbid_other_axes=True)


class WindowGeometry(NamedTuple):
    """Kernel size, strides and dilations of a convolution or pooling window."""

    kernel: Shape
    strides: Shape
    dilations: Shape


def read_kernel_geometry(op: OnnxNode, size: Shape, kernel: Shape | None = None) -> WindowGeometry:
    """Read the kernel size, strides and dilations of an ONNX convolution or pooling node.

    `size` is the input's spatial shape. Missing attributes default to 1.
    """
    if len(size) not in (1, 2, 3):
        raise InvalidValueError(
            f"the input of a convolution or pooling node must have 1 to 3 spatial axes; got {len(size)}"
        )
    names = ("kernel_shape", "strides", "dilations")
    window = WindowGeometry(*(tuple(op.get_attribute(name) or (1,) * len(size)) for name in names))
    return window if kernel is None else window._replace(kernel=kernel)


def to_pair(sizes: Shape) -> Pair:
    """Return a shape of length 2 as a (height, width) tuple."""
    height, width = sizes
    return height, width


def read_padding(op: OnnxNode, size: Shape, win: WindowGeometry) -> Any:
    """Return the padding of an ONNX convolution or pooling node: "same", or (before, after) per spatial axis."""
    auto, pads = op.get_attribute("auto_pad") or "NOTSET", op.get_attribute("pads")
    if auto == "SAME_UPPER":
        return "same"
    if auto == "SAME_LOWER":  # odd padding puts the extra element first
        axes = zip(size, *win, strict=True)
        total = (max((math.ceil(n / s) - 1) * s + (k - 1) * d + 1 - n, 0) for n, k, s, d in axes)
        return tuple((n - n // 2, n // 2) for n in total)
    if auto == "VALID" or not pads:
        return ((0, 0),) * len(size)
    return tuple((pads[i], pads[len(size) + i]) for i in range(len(size)))


def _convert_conv(reader: GraphImportContext, op: OnnxNode) -> None:
    W, pad_node, mode = reader.get_constant_input(op, 1), reader.paddings.get(op.inputs[0]), "zeros"
    x = to_channels_last(reader, reader.get_tensor_input(op))
    kernel, strides, dilations = win = read_kernel_geometry(op, x.shape[:-1], W.shape[2:])
    sides = read_padding(op, x.shape[:-1], win)
    if pad_node and sides != "same" and not np.any(sides):  # absorb the preceding Pad node
        source = to_channels_last(reader, pad_node.of)
        if source.shape[-1] == x.shape[-1]:
            sides = tuple(pad_node.sides.get(axis, (0, 0)) for axis in range(2, len(x.axes)))
            x, mode = source, pad_node.mode
    options: Any = {"groups": op.get_attribute("group"), "bias": op.has_input(2), "padding_mode": mode}
    if len(kernel) == 1:
        one = sides if sides == "same" else sides[0]
        layer: Layer = Conv1D(len(W), kernel[0], strides[0], one, dilations[0], **options)
    elif len(kernel) == 3:
        if options.pop("padding_mode") != "zeros":
            raise InvalidValueError("3-D convolutions only support zero padding")
        geometry: Any = (kernel, strides, sides, dilations)
        layer = Conv3D(len(W), *geometry, **options)
    else:
        layer = Conv2D(len(W), to_pair(kernel), to_pair(strides), sides, to_pair(dilations), **options)
    params = {"W": W.transpose(*range(2, W.ndim), 1, 0)} | _read_bias(reader, op)
    reader.set_layer_output(op, layer, x, params)


def _read_bias(reader: GraphImportContext, op: OnnxNode) -> dict[str, Array]:
    return {"b": reader.get_constant_input(op, 2)} if op.has_input(2) else {}


def _convert_conv_transpose(reader: GraphImportContext, op: OnnxNode) -> None:
    x = to_channels_last(reader, reader.get_tensor_input(op))
    W = reader.get_constant_input(op, 1)
    groups = op.get_attribute("group")
    if W.ndim > 4:
        raise InvalidValueError(
            f"the input of a transposed convolution must have 1 or 2 spatial axes; got {W.ndim - 2}"
        )
    win = read_kernel_geometry(op, x.shape[:-1], W.shape[2:])
    sides, extra = _read_conv_transpose_padding(op, x.shape[:-1], win)
    if W.ndim == 3:  # a sequence is an image of one row
        x, W = reader.tensors.permute_and_merge_axes(x, [(), (1,), (2,)]), W.reshape(*W.shape[:2], 1, -1)
        win, sides, extra = WindowGeometry(*((1, *n) for n in win)), ((0, 0), *sides), (0, *extra)
    c, f, kh, kw = W.shape
    W = W.reshape(groups, c // groups, f, kh, kw).transpose(3, 4, 1, 0, 2).reshape(kh, kw, c // groups, groups * f)
    shapes = to_pair(win.strides), sides, to_pair(extra), to_pair(win.dilations)
    params = {"W": W} | _read_bias(reader, op)
    reader.set_layer_output(op, Conv2DTranspose(groups * f, (kh, kw), *shapes, groups, op.has_input(2)), x, params)


def _read_conv_transpose_padding(op: OnnxNode, size: Shape, win: WindowGeometry) -> tuple[Any, Shape]:
    """Return the padding and output padding of a transposed convolution."""
    extra, wanted = tuple(op.get_attribute("output_padding") or (0,) * len(size)), op.get_attribute("output_shape")
    auto = op.get_attribute("auto_pad") or "NOTSET"
    if auto.startswith("SAME") and not wanted:
        wanted = [n * s for n, s in zip(size, win.strides, strict=True)]
    if not wanted:
        return read_padding(op, size, win), extra
    op.seen.add("pads")  # overridden by the output shape
    axes = zip(size, *win, extra, wanted, strict=True)
    total = [s * (n - 1) + e + (k - 1) * d + 1 - out for n, k, s, d, e, out in axes]
    less = [(max(n, 0) // 2, max(n, 0) - max(n, 0) // 2) for n in total]
    sides = tuple(side if auto == "SAME_UPPER" else side[::-1] for side in less)
    return sides, tuple(e + max(-n, 0) for e, n in zip(extra, total, strict=True))


def add_matmul(reader: GraphImportContext, a: Operand, b: Operand, trainable: bool = True) -> SymbolicTensor:
    """Add layers to the imported network that compute `a @ b` with NumPy semantics.

    One operand may be a constant. That constant becomes a trainable parameter if `trainable` is true.
    """
    if trainable and isinstance(a, SymbolicTensor) and not isinstance(b, SymbolicTensor) and b.ndim == 2:
        return _add_dense(reader, a, b)
    x = a if isinstance(a, SymbolicTensor) else b
    if not isinstance(x, SymbolicTensor):
        raise InvalidValueError(
            "both operands of the matrix product are constants; one must be computed from the model's input"
        )
    left, right = (
        reader.tensors.add_constant(m, x, trainable) if not isinstance(m, SymbolicTensor) else m for m in (a, b)
    )
    added_axes = [-2] * (len(left.axes) == 1) + [-1] * (len(right.axes) == 1)
    left = left._replace(axes=((), *left.axes)) if len(left.axes) == 1 else left
    right = right._replace(axes=(*right.axes, ())) if len(right.axes) == 1 else right
    y = reader.tensors.add_merge_node("matmul", reader.tensors.broadcast([left, right], excluded_axes=(-2, -1)))
    kept = [i for i in range(-len(y.axes), 0) if i not in added_axes]
    return y._replace(axes=tuple(y.axes[i] for i in kept))


def _add_dense(reader: GraphImportContext, x: SymbolicTensor, W: Array, b: Array | None = None) -> SymbolicTensor:
    """Add a Dense layer that computes `x @ W + b` to the imported network.

    An input with more than three axes is reshaped to three and back, because Dense accepts no more.
    """
    x = reader.tensors.move_axes_last(x, [-1])
    last = len(x.shape)
    if last > 2:
        groups = [(axis,) for axis in range(1, last + 1) if x.shape[axis - 1] != 1 or axis == last]
        x = reader.tensors.permute_and_merge_axes(x, groups)
    outer, (d, units) = x.shape[:-1], W.shape
    wide = len(outer) > 1
    rows = reader.net.reshape(x.node_output, (math.prod(outer), d)) if wide else x.node_output
    y = reader.net.add_layer(Dense(units, bias=b is not None), rows, {"W": W} | ({} if b is None else {"b": b}))
    return SymbolicTensor(*(reader.net.reshape(y, (*outer, units)) if wide else y), x.axes)


def _convert_matmul(reader: GraphImportContext, op: OnnxNode) -> None:
    reader.set_output(op, add_matmul(reader, reader.get_operand(op, 0), reader.get_operand(op, 1)))


def _convert_gemm(reader: GraphImportContext, op: OnnxNode) -> None:
    """Convert an ONNX Gemm node, `alpha * A @ B + beta * C` with optional transposes, to layers.

    Constant operands are multiplied by alpha or beta in advance.
    """
    op.seen.add("broadcast")  # early opsets need this flag to broadcast C
    alpha, beta = op.get_attribute("alpha"), op.get_attribute("beta")
    a, b = reader.get_operand(op, 0), reader.get_operand(op, 1)
    a, b = (_transpose_matrix(m) if op.get_attribute(name) else m for m, name in ((a, "transA"), (b, "transB")))
    if isinstance(b, np.ndarray):
        b = scale(b, alpha)
    elif isinstance(a, np.ndarray):
        a = scale(a, alpha)
    c: Operand | None = None
    if op.has_input(2):
        c = reader.get_operand(op, 2)
        if isinstance(c, np.ndarray):
            c = scale(c, beta)
    bias = c.ravel() if isinstance(c, np.ndarray) and c.size == math.prod(c.shape[-1:]) else None
    if bias is not None and isinstance(a, SymbolicTensor) and isinstance(b, np.ndarray):
        if bias.size not in (1, b.shape[1]):
            raise InvalidValueError(f"the bias must have 1 or {b.shape[1]} elements; got {bias.size}")
        reader.set_output(op, _add_dense(reader, a, b, broadcast(bias, b.shape[1:])))
        return
    y = add_matmul(reader, a, b)
    if isinstance(a, SymbolicTensor) and isinstance(b, SymbolicTensor) and alpha != 1:
        y = reader.tensors.apply_layer(Affine(alpha), y)
    if isinstance(c, SymbolicTensor) and beta != 1:
        c = reader.tensors.apply_layer(Affine(beta), c)
    reader.set_output(op, y if c is None else add_arithmetic(reader, "add", y, c, trainable=True))


def _transpose_matrix(m: Operand) -> Operand:
    return m._replace(axes=m.axes[::-1]) if isinstance(m, SymbolicTensor) else m.T


def _convert_batch_norm(reader: GraphImportContext, op: OnnxNode) -> None:
    x = reader.tensors.move_axes_last(reader.get_tensor_input(op), [1])
    params = {name: reader.get_constant_input(op, i) for i, name in enumerate(("gamma", "beta", "mean", "var"), 1)}
    op.seen |= {"is_test", "training_mode"}  # the layer follows the mode of each pass
    reader.set_layer_output(op, BatchNorm(op.get_attribute("momentum"), op.get_attribute("epsilon")), x, params)


def _convert_layer_norm(reader: GraphImportContext, op: OnnxNode) -> None:
    """Import an ONNX LayerNormalization node as a LayerNorm layer, flattening the normalized axes into one."""
    x, eps = reader.get_tensor_input(op), op.get_attribute("epsilon")
    op.seen.add("stash_type")  # statistics use the parameters' dtype
    sizes, axis = reader.tensors.get_shape(x), op.get_attribute("axis") % len(x.axes)
    outer, inner = sizes[:axis], sizes[axis:]
    x = reader.tensors.move_axes_last(reader.tensors.reshape(x, (*outer, math.prod(inner))), [-1])
    affine = [reader.get_constant_input(op, i) if op.has_input(i) else np.zeros(1, np.float32) for i in (1, 2)]
    params = {name: broadcast(a, inner).ravel() for name, a in zip(("gamma", "beta"), affine, strict=True)}
    reader.set_output(op, reader.tensors.reshape(reader.tensors.apply_layer(LayerNorm(eps), x, params), sizes))
    if not reader.is_output_used(op, 1) and not reader.is_output_used(op, 2):
        return
    mean = _add_mean_over_last_axis(reader, x)
    centred = add_arithmetic(reader, "subtract", x, mean)
    variance = _add_mean_over_last_axis(reader, reader.tensors.apply_layer(Power(2), centred))
    inverse_std = reader.tensors.apply_layers(variance, Affine(1.0, eps), Power(-0.5))
    for i, y in ((1, mean), (2, inverse_std)):
        if reader.is_output_used(op, i):
            reader.set_output(op, reader.tensors.reshape(y, (*outer, *(1 for _ in inner))), i)


def _add_mean_over_last_axis(reader: GraphImportContext, x: SymbolicTensor) -> SymbolicTensor:
    """Compute the mean over the last axis, keeping that axis with length 1."""
    y = reader.net.add_layer(Reduce("mean", (len(x.shape) - 1,)), x.node_output)
    return SymbolicTensor(*y, (*x.axes[:-1], ()))


def _convert_rms_norm(reader: GraphImportContext, op: OnnxNode) -> None:
    """Import an ONNX RMSNormalization node as an RMSNorm layer, flattening the normalized axes into one."""
    x, sizes = reader.get_tensor_input(op), reader.tensors.get_shape(reader.get_tensor_input(op))
    op.seen.add("stash_type")
    axis = op.get_attribute("axis") % len(sizes)
    x = reader.tensors.move_axes_last(reader.tensors.reshape(x, (*sizes[:axis], math.prod(sizes[axis:]))), [-1])
    params = {"gamma": broadcast(reader.get_constant_input(op, 1), sizes[axis:]).ravel()}
    normalized = reader.tensors.apply_layer(RMSNorm(op.get_attribute("epsilon")), x, params)
    reader.set_output(op, reader.tensors.reshape(normalized, sizes))


def _convert_group_norm(reader: GraphImportContext, op: OnnxNode) -> None:
    x, groups = to_channels_last(reader, reader.get_tensor_input(op)), op.get_attribute("num_groups")
    op.seen.add("stash_type")
    if op.kind == "InstanceNormalization":
        groups = x.shape[-1]
    params: dict[str, Array] = {name: reader.get_constant_input(op, i) for i, name in enumerate(("gamma", "beta"), 1)}
    if op.version < 21 and op.kind == "GroupNormalization":  # scale and bias were per group
        width = x.shape[-1] // groups
        params = {name: broadcast(a.reshape(-1, 1), (a.size, width)).ravel() for name, a in params.items()}
    reader.set_layer_output(op, GroupNorm(groups, op.get_attribute("epsilon")), x, params)


LINEAR: dict[str, Converter] = {
    "BatchNormalization": _convert_batch_norm,
    "Conv": _convert_conv,
    "ConvTranspose": _convert_conv_transpose,
    "Gemm": _convert_gemm,
    "GroupNormalization": _convert_group_norm,
    "InstanceNormalization": _convert_group_norm,
    "LayerNormalization": _convert_layer_norm,
    "MatMul": _convert_matmul,
    "RMSNormalization": _convert_rms_norm,
}
