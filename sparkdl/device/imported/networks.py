"""The operators of layers: products, attention, convolution, normalization and interpolation."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.imported.table import ADAPTERS, Operator, adapts, find_in_torch, widen
from sparkdl.device.lowering import run_layer
from sparkdl.device.passes import Pass
from sparkdl.nn.layer import Layer
from sparkdl.nn.layers.normalization import BatchNorm
from sparkdl.nn.operators.linear import build_param_tree
from sparkdl.nn.operators.pooling import INTERPOLATIONS

ACTIVATIONS = {"hard_swish": F.hardswish, "relu6": F.relu6, "sigmoid": torch.sigmoid, "silu": F.silu}
CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}


def _is_autocast(c: Pass) -> bool:
    return bool(torch.is_autocast_enabled(c.device.type))


@adapts()
def _layer(c: Pass, x: Tensor, layer: Layer, *parameters: Sequence[Any]) -> Tensor:
    return run_layer(layer, build_param_tree(*parameters), x, c)


@adapts("mm", "bmm")
def _matmul(c: Pass, x: Tensor, other: Tensor) -> Tensor:
    # bfloat16 would ruin the angles of a rotary embedding, which are an outer product.
    is_outer = min(x.ndim, other.ndim) > 1 and x.shape[-1] == other.shape[-2] == 1
    return x * other if is_outer else x @ other


@adapts()
def _einsum(c: Pass, equation: str, tensors: Sequence[Tensor], path: Any) -> Tensor:
    operands, _, result = equation.partition("->")
    is_outer = set(filter(str.isalpha, operands)) <= set(result)
    with torch.autocast(c.device.type, enabled=False) if is_outer else contextlib.nullcontext():
        return torch.einsum(equation, *tensors)


@adapts()
def _scaled_dot_product_attention(c: Pass, q: Tensor, k: Tensor, v: Tensor, mask: Any, rate: float, *args: Any) -> Any:
    is_causal, scale, has_groups = args
    rate = rate if c.has_noise else 0.0
    return F.scaled_dot_product_attention(q, k, v, mask, rate, is_causal, scale=scale, enable_gqa=bool(has_groups))


@adapts()
def _attend_by_products(c: Pass, q: Tensor, keys: Tensor, v: Tensor, scale: Any, bias: Any, dim: int) -> Tensor:
    is_usual = all(x.ndim == 4 and x.shape[:2] == q.shape[:2] for x in (q, keys, v)) and dim % 4 == 3
    if is_usual and bias is not None:
        shape = (*q.shape[:3], keys.shape[3])
        is_usual = isinstance(bias, Tensor) and bias.ndim > 1 and bias.is_floating_point()
        is_usual = is_usual and torch.broadcast_shapes(bias.shape, shape) == shape
    if is_usual and isinstance(scale, float):
        return F.scaled_dot_product_attention(q, keys.mT, v, bias, scale=scale)
    scores = q @ keys * scale
    return (scores if bias is None else scores + bias).softmax(dim) @ v


def _convolve(function: Operator, c: Pass, x: Tensor, weight: Tensor, *args: Any) -> Tensor:
    """Convolve in channels-last memory. One copy of each operand converts both its type and its layout."""
    if x.ndim == weight.ndim and x.ndim in CHANNELS_LAST:
        is_rounded = _is_autocast(c) and weight.dtype != torch.float64
        dtype = torch.get_autocast_dtype(c.device.type) if is_rounded else weight.dtype
        x, weight = (each.to(dtype, memory_format=CHANNELS_LAST[x.ndim]) for each in (x, weight))
    return function(x, weight, *args)


def _interpolate(name: str, c: Pass, x: Tensor, size: Any, align_corners: bool | None, factors: Any) -> Tensor:
    options = (factors,) if "nearest" in name else (bool(align_corners), factors)
    return find_in_torch(f"_{name}" if "exact" in name else name)(x, size, *options)


for _name in ("conv1d", "conv2d", "conv3d", "conv_transpose1d", "conv_transpose2d"):
    ADAPTERS[_name] = partial(_convolve, getattr(torch, _name))
ADAPTERS |= {name: partial(_interpolate, name) for name in INTERPOLATIONS}
ADAPTERS["dense"] = lambda c, x, W, bias: F.linear(x, W.T, bias)
ADAPTERS["dense_conv2d"] = lambda c, x, W, *args: ADAPTERS["conv2d"](c, x, W.permute(3, 2, 0, 1), *args)


@adapts()
def _batch_norm(c: Pass, x: Tensor, weight: Any, bias: Any, mean: Any, var: Any, *args: Any) -> list[Tensor]:
    """Run the `BatchNorm` layer, and return its output and its new statistics, which later steps store."""
    training, momentum, eps, relu = args
    given = {"gamma": (weight, 1), "beta": (bias, 0), "mean": (mean, 0), "var": (var, 1)}
    create = partial(torch.full, x.shape[1:2], dtype=c.dtype, device=c.device)
    p = {name: create(fill) if value is None else value.to(c.dtype) for name, (value, fill) in given.items()}
    inner = replace(c, ctx=c.ctx._replace(train=training), buffers={}, proposals={})
    y = run_layer(BatchNorm(1 - momentum, eps), p, x.movedim(1, -1), inner).movedim(-1, 1)
    c.is_capturable &= inner.is_capturable
    return [y.relu() if relu else y, *(inner.buffers.get(id(p[name]), p[name]) for name in ("mean", "var"))]


@adapts()
def _activated_batch_norm(c: Pass, args: Sequence[Any], activation: str) -> list[Tensor]:
    y, *statistics = _batch_norm(c, *args)
    return [ACTIVATIONS[activation](y), *statistics]


@adapts()
def _instance_norm(c: Pass, x: Tensor, weight: Any, bias: Any, mean: Any, var: Any, *args: Any) -> list[Tensor]:
    if mean is not None:  # the kernel updates them in place
        mean, var = mean.detach().clone(), var.detach().clone()
    return [torch.instance_norm(x, weight, bias, mean, var, *args, True) if len(x) else x, mean, var]


@adapts()
def _rms_norm(c: Pass, x: Tensor, shape: Sequence[int], weight: Any, eps: float | None) -> Tensor:
    return F.rms_norm(widen(c, x), shape, weight, eps or None)


@adapts()
def _scale_by_rms(c: Pass, x: Tensor, weight: Any, eps: Any) -> Tensor:
    x = widen(c, x)
    is_usual = isinstance(weight, Tensor) and weight.shape == x.shape[-1:] and weight.dtype == x.dtype == c.dtype
    if is_usual and isinstance(eps, float):
        return F.rms_norm(x, x.shape[-1:], weight, eps)
    return weight * (x * (x.square().mean(-1, keepdim=True) + eps).rsqrt()).to(c.dtype)
