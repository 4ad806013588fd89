"""Export dense, convolution, normalization, activation and image layers to ONNX.

Each `_emit_*` function takes the graph writer, the layer, its parameters, its input tensor and its name path. The
function adds the layer's ONNX nodes to the graph and returns the output tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Shape
from sparkdl.interop.onnx.common import ELEMENTWISE, ExportedTensor, channels_first_order
from sparkdl.interop.onnx.functions import build_log_sigmoid_function, build_silu_function
from sparkdl.interop.onnx.writer import GraphWriter
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers.activation import ELU, GELU, LeakyReLU, LogSigmoid, LogSoftmax, SiLU, Softmax
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.layer_norm import GroupNorm, LayerNorm
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.resize import Crop2D, PadChannels, UpSample2D, ZeroPad2D, parse_border_sizes
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape
from sparkdl.nn.layers.window import build_sliding_window
from sparkdl.ops.window import Pair, to_height_width

Emitter = Callable[[GraphWriter, Any, Params, ExportedTensor, str], ExportedTensor]
PAD_MODES = {"reflect": "reflect", "replicate": "edge", "circular": "wrap"}


def emit_padding(
    writer: GraphWriter, x: ExportedTensor, sides: dict[int, tuple[int, int]], mode: str = "constant"
) -> ExportedTensor:
    """Add an ONNX Pad node. `sides` gives the padding (before, after) by axis of the channels-last batch."""
    pads = [[sides.get(axis, (0, 0))[end] for axis in x.order] for end in (0, 1)]
    shape = tuple(n + sum(sides.get(axis, (0, 0))) for axis, n in enumerate(x.shape, 1))
    return writer.add_node("Pad", [x.name, writer.add_int_constant(*pads[0], *pads[1])], shape, x.order, mode=mode)


def _to_onnx_pads(pads: Sequence[Pair]) -> list[int]:
    return [side[end] for end in (0, 1) for side in pads]


def _emit_dense(writer: GraphWriter, layer: Dense, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    x, shape = writer.restore_axis_order(x), layer.out_shape(x.shape)
    W = writer.add_weight(f"{path}/W", p["W"])
    bias = [writer.add_weight(f"{path}/b", p["b"])] if layer.bias else []
    if len(x.shape) == 1:
        return writer.add_node("Gemm", [x.name, W, *bias], shape)
    y = writer.add_node("MatMul", [x.name, W], shape)
    return writer.add_node("Add", [y.name, *bias], shape) if bias else y


def _emit_conv(writer: GraphWriter, layer: Conv1D | Conv2D, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    conv = layer.equivalent_2d_layer if isinstance(layer, Conv1D) else layer
    is_1d = conv is not layer
    image = (1, *x.shape) if is_1d else x.shape
    win = build_sliding_window(type(layer).__name__, image, conv.kernel, conv.stride, conv.padding, conv.dilation)
    y_shape = layer.out_shape(x.shape)
    sides = win.pads[is_1d:]
    pads = _to_onnx_pads(sides)
    x = writer.transpose(x, channels_first_order(x.shape))
    if layer.padding_mode != "zeros" and any(pads):
        x = emit_padding(writer, x, dict(enumerate(sides, 1)), PAD_MODES[layer.padding_mode])
        pads = [0] * len(pads)
    inputs = [x.name, writer.add_weight(f"{path}/W", np.moveaxis(p["W"], (-1, -2), (0, 1)))]
    inputs += [writer.add_weight(f"{path}/b", p["b"])] if layer.bias else []
    options = {"strides": win.stride[is_1d:], "dilations": win.dilation[is_1d:], "pads": pads, "group": layer.groups}
    return writer.add_node("Conv", inputs, y_shape, x.order, kernel_shape=win.kernel[is_1d:], **options)


def _emit_conv_transpose(
    writer: GraphWriter, layer: Conv2DTranspose, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    y_shape = layer.out_shape(x.shape)
    win = build_sliding_window(
        "Conv2DTranspose", (*y_shape[:2], 1), layer.kernel, layer.stride, layer.padding, layer.dilation
    )
    axes = zip(x.shape, y_shape, win.stride, win.dilated_kernel_size, win.pads, strict=False)
    extra = [out - ((n - 1) * s + e - sum(side)) for n, out, s, e, side in axes]
    kh, kw, c, f = p["W"].shape
    W = p["W"].reshape(kh, kw, c, layer.groups, f // layer.groups).transpose(3, 2, 4, 0, 1)
    x = writer.transpose(x, channels_first_order(x.shape))
    inputs = [x.name, writer.add_weight(f"{path}/W", W.reshape(c * layer.groups, f // layer.groups, kh, kw))]
    inputs += [writer.add_weight(f"{path}/b", p["b"])] if layer.bias else []
    options = {"strides": win.stride, "dilations": win.dilation, "pads": _to_onnx_pads(win.pads), "group": layer.groups}
    return writer.add_node(
        "ConvTranspose", inputs, y_shape, x.order, kernel_shape=win.kernel, output_padding=extra, **options
    )


def _emit_batch_norm(writer: GraphWriter, layer: BatchNorm, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    x = writer.transpose(x, channels_first_order(x.shape))
    gamma = p["gamma"] if layer.affine else np.ones_like(p["mean"])
    beta = p["beta"] if layer.affine else np.zeros_like(p["mean"])
    values = {"gamma": gamma, "beta": beta, "mean": p["mean"], "var": p["var"]}
    names = [writer.add_weight(f"{path}/{name}", value) for name, value in values.items()]
    options = {"epsilon": layer.eps, "momentum": layer.momentum}
    return writer.add_node("BatchNormalization", [x.name, *names], x.shape, x.order, **options)


def _add_norm_scale_and_bias(
    writer: GraphWriter, layer: LayerNorm | GroupNorm, p: Params, width: int, path: str
) -> list[str]:
    values = p.get("gamma", np.ones(width)), p.get("beta", np.zeros(width))
    return [writer.add_weight(f"{path}/{name}", value) for name, value in zip(("gamma", "beta"), values, strict=True)]


def _emit_layer_norm(writer: GraphWriter, layer: LayerNorm, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    x = writer.restore_axis_order(x)
    inputs = [x.name, *_add_norm_scale_and_bias(writer, layer, p, x.shape[-1], path)]
    return writer.add_node("LayerNormalization", inputs, x.shape, axis=-1, epsilon=layer.eps)


def _emit_group_norm(writer: GraphWriter, layer: GroupNorm, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    shape = x.shape
    if len(shape) == 1:
        x = writer.reshape(x, (1, *shape))  # GroupNormalization requires a spatial axis
    x = writer.transpose(x, channels_first_order(x.shape))
    inputs = [x.name, *_add_norm_scale_and_bias(writer, layer, p, shape[-1], path)]
    y = writer.add_node("GroupNormalization", inputs, x.shape, x.order, num_groups=layer.groups, epsilon=layer.eps)
    return writer.reshape(y, shape) if len(shape) == 1 else y


def _emit_elementwise(writer: GraphWriter, layer: Layer, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return writer.add_node(ELEMENTWISE[type(layer)], [x.name], x.shape, x.order)


def _emit_leaky_relu(writer: GraphWriter, layer: LeakyReLU, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return writer.add_node("LeakyRelu", [x.name], x.shape, x.order, alpha=float(layer.slope))


def _emit_elu(writer: GraphWriter, layer: ELU, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return writer.add_node("Elu", [x.name], x.shape, x.order, alpha=float(layer.alpha))


def _emit_gelu(writer: GraphWriter, layer: GELU, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return writer.add_node("Gelu", [x.name], x.shape, x.order, approximate="tanh" if layer.tanh else "none")


def _emit_silu(writer: GraphWriter, layer: SiLU, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return writer.add_function_call("SiLU", [x.name], x, build_silu_function())


def _emit_log_sigmoid(
    writer: GraphWriter, layer: LogSigmoid, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    return writer.add_function_call("LogSigmoid", [x.name], x, build_log_sigmoid_function())


def _emit_softmax(
    writer: GraphWriter, layer: Softmax | LogSoftmax, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    return writer.add_node(type(layer).__name__, [x.name], x.shape, x.order, axis=x.to_onnx_axis(-1))


def _emit_reshape(
    writer: GraphWriter, layer: Flatten | Reshape, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    return writer.reshape(x, layer.out_shape(x.shape))


def _emit_permute(writer: GraphWriter, layer: Permute, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    """Export a Permute layer by recording the tensor's new axis order. No ONNX node is added."""
    places = [0, *(axis + 1 for axis in layer.order)]
    return ExportedTensor(x.name, layer.out_shape(x.shape), tuple(places.index(axis) for axis in x.order))


def _emit_dropout(writer: GraphWriter, layer: Dropout, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    return x


def _emit_zero_pad(writer: GraphWriter, layer: ZeroPad2D, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    rows, cols = parse_border_sizes("ZeroPad2D", layer.padding)
    return emit_padding(writer, x, {1: rows, 2: cols})


def _emit_pad_channels(
    writer: GraphWriter, layer: PadChannels, p: Params, x: ExportedTensor, path: str
) -> ExportedTensor:
    return emit_padding(writer, x, {len(x.shape): (layer.before, layer.after)})


def _emit_crop(writer: GraphWriter, layer: Crop2D, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    shape: Shape = layer.out_shape(x.shape)
    starts = [lo for lo, _ in parse_border_sizes("Crop2D", layer.crop)]
    ends = [lo + n for lo, n in zip(starts, shape, strict=False)]
    inputs = [x.name, *(writer.add_int_constant(*v) for v in (starts, ends, (x.to_onnx_axis(1), x.to_onnx_axis(2))))]
    return writer.add_node("Slice", inputs, shape, x.order)


def _emit_up_sample(writer: GraphWriter, layer: UpSample2D, p: Params, x: ExportedTensor, path: str) -> ExportedTensor:
    x, shape = writer.transpose(x, channels_first_order(x.shape)), layer.out_shape(x.shape)
    factors = to_height_width("UpSample2D: scale", layer.scale)
    scales = writer.add_weight(f"scales_{factors[0]}_{factors[1]}", np.array([1, 1, *factors], np.float32))
    options = {"mode": "linear", "coordinate_transformation_mode": "half_pixel"}
    if layer.mode == "nearest":
        options = {"mode": "nearest", "coordinate_transformation_mode": "asymmetric", "nearest_mode": "floor"}
    return writer.add_node("Resize", [x.name, "", scales], shape, x.order, **options)


EMITTERS: dict[type[Layer], Emitter] = {
    **dict.fromkeys(ELEMENTWISE, _emit_elementwise),
    BatchNorm: _emit_batch_norm,
    Conv1D: _emit_conv,
    Conv2D: _emit_conv,
    Conv2DTranspose: _emit_conv_transpose,
    Crop2D: _emit_crop,
    Dense: _emit_dense,
    Dropout: _emit_dropout,
    ELU: _emit_elu,
    Flatten: _emit_reshape,
    GELU: _emit_gelu,
    GroupNorm: _emit_group_norm,
    LayerNorm: _emit_layer_norm,
    LeakyReLU: _emit_leaky_relu,
    LogSigmoid: _emit_log_sigmoid,
    LogSoftmax: _emit_softmax,
    PadChannels: _emit_pad_channels,
    Permute: _emit_permute,
    Reshape: _emit_reshape,
    SiLU: _emit_silu,
    Softmax: _emit_softmax,
    UpSample2D: _emit_up_sample,
    ZeroPad2D: _emit_zero_pad,
}
