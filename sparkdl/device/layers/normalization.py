"""Batch, layer, group and RMS normalization."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl._base.typing import Array
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass, to_numpy, upload
from sparkdl.nn.layout import has_frozen_parameter


@lowers(nn.LayerNorm)
def _normalize_layer(layer: nn.LayerNorm, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return F.layer_norm(x.to(c.dtype), x.shape[-1:], p.get("gamma"), p.get("beta"), layer.eps)


@lowers(nn.RMSNorm)
def _normalize_rms(layer: nn.RMSNorm, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return F.rms_norm(x.to(c.dtype), x.shape[-1:], p.get("gamma"), layer.eps)


@lowers(nn.GroupNorm)
def _normalize_groups(layer: nn.GroupNorm, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    planes = x.to(c.dtype).movedim(-1, 1).contiguous()
    return torch.group_norm(planes, layer.groups, p.get("gamma"), p.get("beta"), layer.eps).movedim(1, -1)


@lowers(nn.BatchNorm)
def _normalize_batch(layer: nn.BatchNorm, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    mean, var = p["mean"], p["var"]
    uses_batch = c.train and not has_frozen_parameter(p, "mean", "var")
    if uses_batch and (c.ctx.exchange.allreduce is not None or x.numel() <= x.shape[-1]):
        return _normalize_by_moments(layer, p, x.flatten(0, -2).to(c.dtype), c).to(x.dtype).reshape(x.shape)
    if uses_batch:
        mean, var = torch.stack([mean, var])  # one copy, which the kernel updates in place
    images = x if x.ndim in (2, 4) else x.flatten(1, -2)[:, None]  # three axes have no channels_last kernels
    gamma, beta = p.get("gamma"), p.get("beta")
    y = F.batch_norm(images.movedim(-1, 1), mean, var, gamma, beta, uses_batch, 1 - layer.momentum, layer.eps)
    if uses_batch:
        c.update_buffer(p["mean"], mean)
        c.update_buffer(p["var"], var)
    return y.movedim(1, -1).reshape(x.shape)


def _normalize_by_moments(layer: nn.BatchNorm, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    """Normalize x (n, C) with the statistics of all ranks. Unlike PyTorch's kernel, this accepts n < 2."""
    n = len(x)
    center = x.detach().sum(0) / max(n, 1)  # keeps the squares small, so that only their sums need float64
    deviations = x - center
    total, squares, center = deviations.sum(0).double(), deviations.square().sum(0).double(), center.double()
    sums = torch.stack([total + n * center, squares + center * (2 * total + n * center)])
    if c.ctx.exchange.allreduce is not None:
        c.is_capturable = False
        sums, n = _SumOverRanks.apply(sums, n, c.ctx.exchange.allreduce)
    mean, square = sums / max(n, 1)
    var = (square - mean * mean).clamp(min=0)
    if n > 0:
        c.update_buffer(p["mean"], p["mean"].lerp(mean.to(c.dtype), 1 - layer.momentum))
    if n > 1:
        c.update_buffer(p["var"], p["var"].lerp(var.to(c.dtype) * (n / (n - 1)), 1 - layer.momentum))
    centered = x - mean.to(c.dtype)
    scale = (var + layer.eps).rsqrt().to(c.dtype)
    return torch.addcmul(p["beta"], centered, scale * p["gamma"]) if layer.affine else centered * scale


class _SumOverRanks(torch.autograd.Function):  # type: ignore[misc]
    """Sums the moments and their count over all ranks, and likewise the moments' gradient."""

    @staticmethod
    def forward(node: Any, sums: Tensor, n: int, allreduce: Callable[[Array], None]) -> tuple[Tensor, int]:
        node.allreduce = allreduce
        packed = np.append(to_numpy(sums), float(n))
        allreduce(packed)
        return upload(packed[:-1].reshape(sums.shape), sums.device), int(packed[-1])

    @staticmethod
    def backward(node: Any, dsums: Tensor, _: None) -> tuple[Tensor, None, None]:
        packed = to_numpy(dsums).flatten()
        node.allreduce(packed)
        return upload(packed.reshape(dsums.shape), dsums.device), None, None
