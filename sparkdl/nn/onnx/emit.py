"""ONNX emitters for dense, convolution, normalization, activation and image layers.

An emitter takes `(writer, layer, parameters, x, path)`, adds nodes to the writer and returns the layer's output.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl._typing import Shape
from sparkdl.nn.layer import Layer, Params
from sparkdl.nn.layers._window import image_window, to_2d_padding
from sparkdl.nn.layers.activation import ELU, GELU, LeakyReLU, LogSigmoid, LogSoftmax, SiLU, Softmax
from sparkdl.nn.layers.conv import Conv2D, Conv2DTranspose
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.layer_norm import GroupNorm, LayerNorm
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.layers.resize import Crop2D, PadChannels, UpSample2D, ZeroPad2D
from sparkdl.nn.layers.shape import Flatten, Permute, Reshape
from sparkdl.nn.onnx.common import ELEMENTWISE, Value, channels_first
from sparkdl.nn.onnx.functions import log_sigmoid, silu
from sparkdl.nn.onnx.writer import Writer
from sparkdl.ops.window import Padding, Pads, pair, resolve_padding

__all__ = ["EMITTERS", "emit_padding"]

Emitter = Callable[[Writer, Any, Params, Value, str], Value]
PAD_MODES = {"reflect": "reflect", "replicate": "edge", "circular": "wrap"}


def emit_padding(w: Writer, x: Value, sides: dict[int, tuple[int, int]], mode: str = "constant") -> Value:
    """Emit a Pad node. `sides` maps a sparkdl axis (1 is the first after the batch) to (before, after)."""
    pads = [[sides.get(axis, (0, 0))[end] for axis in x.order] for end in (0, 1)]
    shape = tuple(n + sum(sides.get(axis, (0, 0))) for axis, n in enumerate(x.shape, 1))
    return w.node("Pad", [x.name, w.integers(*pads[0], *pads[1])], shape, x.order, mode=mode)


def _flatten_pads(pads: Pads) -> list[int]:
    return [side[end] for end in (0, 1) for side in pads]


def _emit_dense(w: Writer, layer: Dense, p: Params, x: Value, path: str) -> Value:
    x, shape = w.restore_order(x), layer.out_shape(x.shape)
    W = w.weight(f"{path}/W", p["W"])
    bias = [w.weight(f"{path}/b", p["b"])] if layer.bias else []
    if len(x.shape) == 1:
        return w.node("Gemm", [x.name, W, *bias], shape)
    y = w.node("MatMul", [x.name, W], shape)
    return w.node("Add", [y.name, *bias], shape) if bias else y


def _emit_conv(w: Writer, layer: Conv2D, p: Params, x: Value, path: str) -> Value:
    win = image_window("Conv2D", x.shape, layer.kernel, layer.stride, layer.padding, layer.dilation)
    y_shape, pads = layer.out_shape(x.shape), _flatten_pads(win.pads)
    x = w.transpose(x, channels_first(x.shape))
    if layer.padding_mode != "zeros" and any(pads):
        x, pads = emit_padding(w, x, {1: win.pads[0], 2: win.pads[1]}, PAD_MODES[layer.padding_mode]), [0] * 4
    inputs = [x.name, w.weight(f"{path}/W", p["W"].transpose(3, 2, 0, 1))]
    inputs += [w.weight(f"{path}/b", p["b"])] if layer.bias else []
    options = {"strides": win.stride, "dilations": win.dilation, "pads": pads, "group": layer.groups}
    return w.node("Conv", inputs, y_shape, x.order, kernel_shape=win.kernel, **options)


def _emit_conv1d(w: Writer, layer: Conv1D, p: Params, x: Value, path: str) -> Value:
    padding: Padding = (0, 0), (layer.dilation * (layer.kernel - 1), 0)
    if layer.padding != "causal":
        padding = to_2d_padding(layer.padding)
    image = (1, *x.shape)
    win = image_window("Conv1D", image, (1, layer.kernel), (1, layer.stride), padding, (1, layer.dilation))
    sides, y_shape = win.pads[1], layer.out_shape(x.shape)
    x = w.transpose(x, channels_first(x.shape))
    if layer.padding_mode != "zeros" and any(sides):
        x, sides = emit_padding(w, x, {1: sides}, PAD_MODES[layer.padding_mode]), (0, 0)
    inputs = [x.name, w.weight(f"{path}/W", p["W"].transpose(2, 1, 0))]
    inputs += [w.weight(f"{path}/b", p["b"])] if layer.bias else []
    options = {"strides": [layer.stride], "dilations": [layer.dilation], "pads": sides, "group": layer.groups}
    return w.node("Conv", inputs, y_shape, x.order, kernel_shape=[layer.kernel], **options)


def _emit_conv_transpose(w: Writer, layer: Conv2DTranspose, p: Params, x: Value, path: str) -> Value:
    y_shape = layer.out_shape(x.shape)
    win = image_window("Conv2DTranspose", (*y_shape[:2], 1), layer.kernel, layer.stride, layer.padding, layer.dilation)
    axes = zip(x.shape, y_shape, win.stride, win.extent, win.pads, strict=False)
    extra = [out - ((n - 1) * s + e - sum(side)) for n, out, s, e, side in axes]
    kh, kw, c, f = p["W"].shape
    W = p["W"].reshape(kh, kw, c, layer.groups, f // layer.groups).transpose(3, 2, 4, 0, 1)
    x = w.transpose(x, channels_first(x.shape))
    inputs = [x.name, w.weight(f"{path}/W", W.reshape(c * layer.groups, f // layer.groups, kh, kw))]
    inputs += [w.weight(f"{path}/b", p["b"])] if layer.bias else []
    options = {"strides": win.stride, "dilations": win.dilation, "pads": _flatten_pads(win.pads), "group": layer.groups}
    return w.node("ConvTranspose", inputs, y_shape, x.order, kernel_shape=win.kernel, output_padding=extra, **options)


def _emit_batch_norm(w: Writer, layer: BatchNorm, p: Params, x: Value, path: str) -> Value:
    x = w.transpose(x, channels_first(x.shape))
    gamma = p["gamma"] if layer.affine else np.ones_like(p["mean"])
    beta = p["beta"] if layer.affine else np.zeros_like(p["mean"])
    values = {"gamma": gamma, "beta": beta, "mean": p["mean"], "var": p["var"]}
    names = [w.weight(f"{path}/{name}", value) for name, value in values.items()]
    options = {"epsilon": layer.eps, "momentum": layer.momentum}
    return w.node("BatchNormalization", [x.name, *names], x.shape, x.order, **options)


def _add_affine_weights(w: Writer, layer: LayerNorm | GroupNorm, p: Params, width: int, path: str) -> list[str]:
    values = (p["gamma"], p["beta"]) if layer.affine else (np.ones(width), np.zeros(width))
    return [w.weight(f"{path}/{name}", value) for name, value in zip(("gamma", "beta"), values, strict=True)]


def _emit_layer_norm(w: Writer, layer: LayerNorm, p: Params, x: Value, path: str) -> Value:
    x = w.restore_order(x)
    inputs = [x.name, *_add_affine_weights(w, layer, p, x.shape[-1], path)]
    return w.node("LayerNormalization", inputs, x.shape, axis=-1, epsilon=layer.eps)


def _emit_group_norm(w: Writer, layer: GroupNorm, p: Params, x: Value, path: str) -> Value:
    shape = x.shape
    if len(shape) == 1:
        x = w.reshape(x, (1, *shape))  # GroupNormalization requires a spatial axis
    x = w.transpose(x, channels_first(x.shape))
    inputs = [x.name, *_add_affine_weights(w, layer, p, shape[-1], path)]
    y = w.node("GroupNormalization", inputs, x.shape, x.order, num_groups=layer.groups, epsilon=layer.eps)
    return w.reshape(y, shape) if len(shape) == 1 else y


def _emit_elementwise(w: Writer, layer: Layer, p: Params, x: Value, path: str) -> Value:
    return w.node(ELEMENTWISE[type(layer)], [x.name], x.shape, x.order)


def _emit_leaky_relu(w: Writer, layer: LeakyReLU, p: Params, x: Value, path: str) -> Value:
    return w.node("LeakyRelu", [x.name], x.shape, x.order, alpha=float(layer.slope))


def _emit_elu(w: Writer, layer: ELU, p: Params, x: Value, path: str) -> Value:
    return w.node("Elu", [x.name], x.shape, x.order, alpha=float(layer.alpha))


def _emit_gelu(w: Writer, layer: GELU, p: Params, x: Value, path: str) -> Value:
    return w.node("Gelu", [x.name], x.shape, x.order, approximate="tanh" if layer.tanh else "none")


def _emit_silu(w: Writer, layer: SiLU, p: Params, x: Value, path: str) -> Value:
    return w.call("SiLU", [x.name], x, silu())


def _emit_log_sigmoid(w: Writer, layer: LogSigmoid, p: Params, x: Value, path: str) -> Value:
    return w.call("LogSigmoid", [x.name], x, log_sigmoid())


def _emit_softmax(w: Writer, layer: Softmax | LogSoftmax, p: Params, x: Value, path: str) -> Value:
    return w.node(type(layer).__name__, [x.name], x.shape, x.order, axis=x.axis(-1))


def _emit_reshape(w: Writer, layer: Flatten | Reshape, p: Params, x: Value, path: str) -> Value:
    return w.reshape(x, layer.out_shape(x.shape))


def _emit_permute(w: Writer, layer: Permute, p: Params, x: Value, path: str) -> Value:
    """Update the tracked axis order without emitting a node."""
    places = [0, *(axis + 1 for axis in layer.order)]
    return Value(x.name, layer.out_shape(x.shape), tuple(places.index(axis) for axis in x.order))


def _emit_dropout(w: Writer, layer: Dropout, p: Params, x: Value, path: str) -> Value:
    return x


def _emit_zero_pad(w: Writer, layer: ZeroPad2D, p: Params, x: Value, path: str) -> Value:
    rows, cols = _resolve_sides(layer.padding)
    return emit_padding(w, x, {1: rows, 2: cols})


def _emit_pad_channels(w: Writer, layer: PadChannels, p: Params, x: Value, path: str) -> Value:
    return emit_padding(w, x, {len(x.shape): (layer.before, layer.after)})


def _emit_crop(w: Writer, layer: Crop2D, p: Params, x: Value, path: str) -> Value:
    shape: Shape = layer.out_shape(x.shape)
    starts = [lo for lo, _ in _resolve_sides(layer.crop)]
    ends = [lo + n for lo, n in zip(starts, shape, strict=False)]
    inputs = [x.name, *(w.integers(*v) for v in (starts, ends, (x.axis(1), x.axis(2))))]
    return w.node("Slice", inputs, shape, x.order)


def _emit_up_sample(w: Writer, layer: UpSample2D, p: Params, x: Value, path: str) -> Value:
    x, shape = w.transpose(x, channels_first(x.shape)), layer.out_shape(x.shape)
    factors = pair("UpSample2D: scale", layer.scale)
    scales = w.weight(f"scales_{factors[0]}_{factors[1]}", np.array([1, 1, *factors], np.float32))
    options = {"mode": "linear", "coordinate_transformation_mode": "half_pixel"}
    if layer.mode == "nearest":
        options = {"mode": "nearest", "coordinate_transformation_mode": "asymmetric", "nearest_mode": "floor"}
    return w.node("Resize", [x.name, "", scales], shape, x.order, **options)


def _resolve_sides(padding: Any) -> Pads:
    return resolve_padding(padding, (1, 1), (1, 1), (1, 1))


EMITTERS: dict[type[Layer], Emitter] = {
    **dict.fromkeys(ELEMENTWISE, _emit_elementwise),
    BatchNorm: _emit_batch_norm,
    Conv1D: _emit_conv1d,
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
