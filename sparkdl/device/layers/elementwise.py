"""Activations, element-wise functions and dropout."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl import nn
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass

SOFTPLUS_THRESHOLD = 40  # above it, softplus is the identity even in float64

_FUNCTIONS: dict[type, Callable[[Any, Tensor], Tensor]] = {
    nn.ReLU: lambda layer, x: x.relu(),
    nn.Tanh: lambda layer, x: x.tanh(),
    nn.Sigmoid: lambda layer, x: x.sigmoid(),
    nn.Softmax: lambda layer, x: x.softmax(-1),
    nn.LogSoftmax: lambda layer, x: x.log_softmax(-1),
    nn.LeakyReLU: lambda layer, x: F.leaky_relu(x, layer.slope),
    nn.ELU: lambda layer, x: F.elu(x, layer.alpha),
    nn.GELU: lambda layer, x: F.gelu(x, approximate="tanh" if layer.tanh else "none"),
    nn.SiLU: lambda layer, x: F.silu(x),
    nn.Softplus: lambda layer, x: F.softplus(x, threshold=SOFTPLUS_THRESHOLD),
    nn.LogSigmoid: lambda layer, x: F.logsigmoid(x),
    nn.Log: lambda layer, x: x.log(),
    nn.Arctan: lambda layer, x: x.atan(),
    nn.Arctanh: lambda layer, x: x.atanh(),
    nn.HardSwish: lambda layer, x: F.hardswish(x),
    nn.Power: lambda layer, x: x**layer.exponent,
    nn.Clip: lambda layer, x: F.hardtanh(x, *layer.limits),  # unlike clamp, it has no gradient at the limits
}
for _kind, _function in _FUNCTIONS.items():
    lowers(_kind)(lambda layer, p, x, c, function=_function: function(layer, x))


@lowers(nn.Elementwise)
def _apply_function(layer: nn.Elementwise, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    if layer.function not in ("bfloat16", "float16"):
        return getattr(torch, layer.function)(x)
    rounded = x.detach().to(getattr(torch, layer.function)).to(x.dtype)
    return rounded + (x - x.detach()).nan_to_num()  # the gradient is not rounded


@lowers(nn.Affine)
def _scale_and_shift(layer: nn.Affine, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    y = x * layer.scale if layer.scale != 1 else x
    return y + layer.shift if layer.shift != 0 else y


@lowers(nn.PReLU)
def _apply_prelu(layer: nn.PReLU, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return F.prelu(x.reshape(-1, len(p["slope"])), p["slope"].to(x.dtype)).reshape(x.shape)


@lowers(nn.Dropout)
def _apply_dropout(layer: nn.Dropout, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return c.dropout(x, layer.rate)
