"""Convolutions and locally connected layers.

A view (N, C, H, W) of an image (N, H, W, C) is in PyTorch's channels_last format, so activations are never transposed.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl.device.layers.shape import pad_axes
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.base import Layer1D, to_2d_layer
from sparkdl.nn.layers.conv3d import build_volume_windows
from sparkdl.nn.layers.window import NO_PADDING, build_sliding_window
from sparkdl.ops.pad import compute_padding_indices
from sparkdl.ops.window import Pair, Window

MIN_CHANNELS = 8  # tensor cores read 8 channels at once, and cuDNN would pad fewer again for the weights' gradient


@lowers(nn.Conv2D)
def _convolve_image(layer: nn.Conv2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    _, stride, dilation, pads = _build_window(layer, x.shape[1:])
    if layer.padding_mode != "zeros":
        for axis, sides in enumerate(pads, 1):
            if any(sides):
                x = x.index_select(axis, c.tensor(compute_padding_indices(x.shape[axis], sides, layer.padding_mode)))
        pads = NO_PADDING
    return _convolve(layer, p, x, stride, dilation, pads)


@lowers(nn.Conv3D)
def _convolve_volume(layer: nn.Conv3D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    depth, image = build_volume_windows(layer, tuple(x.shape[1:]))
    stride = (depth.stride[0], *image.stride)
    dilation = (depth.dilation[0], *image.dilation)
    return _convolve(layer, p, x, stride, dilation, (depth.pads[0], *image.pads))


@lowers(nn.Conv2DTranspose)
def _convolve_transposed(layer: nn.Conv2DTranspose, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    shape = layer.out_shape(tuple(x.shape[1:]))
    win = _build_window(layer, shape)
    axes = zip(x.shape[1:], shape, win.stride, win.dilated_kernel_size, win.pads, strict=False)
    crops = [(before, (n - 1) * s + k - before - out) for n, out, s, k, (before, _) in axes]
    inner = [max(0, min(sides)) for sides in crops]
    W = p["W"].unflatten(3, (layer.groups, -1)).transpose(2, 4).flatten(3)  # (kh, kw, F / groups, C)
    y = F.conv_transpose2d(x.movedim(-1, 1), _to_filters(W), None, win.stride, inner, 0, layer.groups, win.dilation)
    y = pad_axes(y.movedim(1, -1), [(0, max(0, -after)) for _, after in crops])  # outputs that no input reaches
    top, left = (before - n for n, (before, _) in zip(inner, crops, strict=True))
    y = y[:, top : top + shape[0], left : left + shape[1]]
    return y + p["b"].to(y.dtype) if layer.bias else y


@lowers(nn.LocallyConnected2D)
def _connect_locally(layer: nn.LocallyConnected2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    win = _build_window(layer, x.shape[1:])
    x = pad_axes(x, win.pads)
    for axis, size, stride, dilation in zip((1, 2), win.dilated_kernel_size, win.stride, win.dilation, strict=True):
        x = x.unfold(axis, size, stride)[..., ::dilation]
    y = torch.einsum("nhwcij,hwijcf->nhwf", x, p["W"])
    return y + p["b"].to(y.dtype) if layer.bias else y


@lowers(nn.Conv1D, nn.Conv1DTranspose, nn.MaxPool1D, nn.AvgPool1D, nn.AdaptiveAvgPool1D, nn.AdaptiveMaxPool1D)
def _run_as_image(layer: Layer1D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    planar = {name: value[None] if name == "W" else value for name, value in p.items()}
    return run_layer(to_2d_layer(layer), planar, x[:, None], c).squeeze(1)


def _build_window(layer: nn.Conv2D | nn.Conv2DTranspose | nn.LocallyConnected2D, shape: Sequence[int]) -> Window:
    name = type(layer).__name__
    return build_sliding_window(name, tuple(shape), layer.kernel, layer.stride, layer.padding, layer.dilation)


def _convolve(
    layer: nn.Conv2D | nn.Conv3D,
    p: Tensors,
    x: Tensor,
    stride: Sequence[int],
    dilation: Sequence[int],
    pads: Sequence[Pair],
) -> Tensor:
    """x (N, ..., C) -> y (N, ..., F). Only the asymmetric part of the padding is materialized."""
    W = p["W"]
    inner = [min(sides) for sides in pads]
    outer = [(before - n, after - n) for n, (before, after) in zip(inner, pads, strict=True)]
    if W.dtype.itemsize == 2 and layer.groups == 1 and (missing := MIN_CHANNELS - x.shape[-1]) > 0:
        outer.append((0, missing))
        W = F.pad(W, (0, 0, 0, missing))
    x = pad_axes(x.to(W.dtype), outer).movedim(-1, 1)
    convolve = F.conv2d if len(pads) == 2 else F.conv3d
    y = convolve(x, _to_filters(W), p["b"] if layer.bias else None, stride, inner, dilation, layer.groups)
    return y.movedim(1, -1)


def _to_filters(W: Tensor) -> Tensor:
    """Copy weights (..., C, F) to filters (F, C, ...) in the channels_last format."""
    return W.movedim(-1, 0).contiguous().movedim(-1, 1)
