"""Layers that rearrange, pad, resize or reduce each sample."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import HostRows, Pass, Rows
from sparkdl.ops.pad import crop2d
from sparkdl.ops.window import resolve_padding

_REDUCTIONS = {"sum": torch.sum, "mean": torch.mean, "max": torch.amax, "min": torch.amin}


def to_exact_tensor(x: Rows, c: Pass) -> Tensor:
    """Return rows on the device without rounding them to the parameters' type, since they may hold indices."""
    if not isinstance(x, HostRows):
        return x
    return c.tensor(x, torch.float32 if x.host.value.dtype == np.float32 else torch.float64)


def pad_axes(x: Tensor, pads: Sequence[Sequence[int]], value: float = 0.0) -> Tensor:
    """Pad the axes from 1 on by (before, after) each."""
    sides = [side for pair in reversed(pads) for side in pair]
    return F.pad(x, [0, 0] * (x.ndim - 1 - len(pads)) + sides, value=value) if any(sides) else x


@lowers(nn.Flatten, nn.Reshape, takes_rows=True)
def _reshape(layer: nn.Layer, p: Tensors, x: Rows, c: Pass) -> Tensor:
    return to_exact_tensor(x, c).reshape(len(x), *layer.out_shape(tuple(x.shape[1:])))


@lowers(nn.Permute, takes_rows=True)
def _permute(layer: nn.Permute, p: Tensors, x: Rows, c: Pass) -> Tensor:
    return to_exact_tensor(x, c).permute(0, *(axis + 1 for axis in layer.order))


@lowers(nn.Slice, nn.Take, takes_rows=True)
def _select(layer: nn.Slice | nn.Take, p: Tensors, x: Rows, c: Pass) -> Tensor:
    x = to_exact_tensor(x, c)
    index = slice(layer.start, layer.stop, layer.step) if isinstance(layer, nn.Slice) else list(layer.indices)
    if isinstance(index, slice) and index.step > 0:
        return x[(slice(None),) * (layer.axis + 1) + (index,)]
    return x.index_select(layer.axis + 1, c.tensor(np.arange(x.shape[layer.axis + 1])[index]))


@lowers(nn.Expand)
def _expand(layer: nn.Expand, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    new_axes = (None,) * (len(layer.shape) + 1 - x.ndim)
    return x[:, *new_axes].expand(len(x), *layer.shape)


@lowers(nn.Reduce)
def _reduce(layer: nn.Reduce, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return _REDUCTIONS[layer.how](x, [axis + 1 for axis in layer.axes])


@lowers(nn.Pad)
def _pad(layer: nn.Pad, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    exact = x.to(c.dtype) if layer.value else x  # a later layer may take the value as its mask
    return pad_axes(exact, [(0, 0)] * layer.axis + [(layer.before, layer.after)], layer.value)


@lowers(nn.PadChannels)
def _pad_channels(layer: nn.PadChannels, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return F.pad(x, (layer.before, layer.after))


@lowers(nn.ZeroPad2D)
def _pad_image(layer: nn.ZeroPad2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return pad_axes(x, resolve_padding(layer.padding, (1, 1), (1, 1), (1, 1)))


@lowers(nn.Crop2D)
def _crop_image(layer: nn.Crop2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return crop2d(x, resolve_padding(layer.crop, (1, 1), (1, 1), (1, 1)))


@lowers(nn.UpSample2D)
def _upsample(layer: nn.UpSample2D, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    n, h, w, channels = x.shape
    oh, ow, _ = layer.out_shape((h, w, channels))
    if layer.mode == "nearest":
        return x[:, :, None, :, None].expand(n, h, oh // h, w, ow // w, channels).reshape(n, oh, ow, channels)
    return F.interpolate(x.movedim(-1, 1), (oh, ow), mode="bilinear").movedim(1, -1)
