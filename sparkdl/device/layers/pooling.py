"""Pooling over windows, and over whole samples."""

from __future__ import annotations

import math

import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl.device.layers.masks import find_unmasked_steps
from sparkdl.device.layers.shape import pad_axes
from sparkdl.device.lowering import Tensors, lowers, run_layer
from sparkdl.device.passes import Pass
from sparkdl.nn.layers.conv3d import split_volume_pooling
from sparkdl.nn.layers.pooling import build_pooling_window
from sparkdl.nn.layers.window import NO_PADDING
from sparkdl.ops.pool import count_window_elements


@lowers(nn.MaxPool2D)
def _pool_maxima(layer: nn.MaxPool2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    win, _ = build_pooling_window(layer, tuple(x.shape[1:]))
    inner = [min(*sides, k // 2) for sides, k in zip(win.pads, win.kernel, strict=True)]
    outer = [(before - n, after - n) for n, (before, after) in zip(inner, win.pads, strict=True)]
    # PyTorch's ceil mode adds the padding that completes the last window, as "same" does, and saves a copy.
    axes = zip(x.shape[1:], win.pads, outer, win.dilated_kernel_size, win.stride, strict=False)
    is_ceil = all(not before and after < s and (n + sum(pads) - k) % s == 0 for n, pads, (before, after), k, s in axes)
    padded = x if is_ceil else pad_axes(x, outer, -math.inf)
    return F.max_pool2d(padded.movedim(-1, 1), win.kernel, win.stride, inner, win.dilation, is_ceil).movedim(1, -1)


@lowers(nn.AvgPool2D)
def _pool_means(layer: nn.AvgPool2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    win, pads = build_pooling_window(layer, tuple(x.shape[1:]))
    if win.pads == pads and all(before == after for before, after in pads):
        inner = [before for before, _ in pads]
        y = F.avg_pool2d(x.movedim(-1, 1), win.kernel, win.stride, inner, False, layer.count_include_pad)
        return y.movedim(1, -1)
    counts = count_window_elements(tuple(x.shape[1:3]), win, pads if layer.count_include_pad else NO_PADDING)
    sums = F.avg_pool2d(pad_axes(x, win.pads).movedim(-1, 1), win.kernel, win.stride, divisor_override=1)
    return sums.movedim(1, -1) / c.tensor(counts[..., None], sums.dtype)


@lowers(nn.MaxPool3D, nn.AvgPool3D)
def _pool_volume(layer: nn.MaxPool3D | nn.AvgPool3D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    over_plane, over_depth = split_volume_pooling(layer)
    planes = run_layer(over_plane, {}, x.flatten(0, 1), c).unflatten(0, x.shape[:2])
    return run_layer(over_depth, {}, planes.flatten(2, 3), c).unflatten(2, planes.shape[2:4])


@lowers(nn.AdaptiveAvgPool2D, nn.AdaptiveMaxPool2D)
def _pool_adaptively(layer: nn.Layer, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    pool = F.adaptive_avg_pool2d if isinstance(layer, nn.AdaptiveAvgPool2D) else F.adaptive_max_pool2d
    return pool(x.movedim(-1, 1), layer.out_shape(tuple(x.shape[1:]))[:2]).movedim(1, -1)


@lowers(nn.GlobalAvgPool)
def _pool_globally(layer: nn.GlobalAvgPool, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    keep = find_unmasked_steps(x, layer.mask_value)
    if keep is None:
        return x.flatten(1, -2).mean(1)
    return x.where(keep[..., None], 0).sum(1, dtype=c.dtype) / keep.sum(1, keepdim=True).clamp(min=1)
