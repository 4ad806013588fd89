"""The element-wise operators, views and reductions that differ from PyTorch's functions of the same names."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.imported.table import ADAPTERS, Operator, adapts, resolve_dtype, to_tensor, widen
from sparkdl.device.passes import Pass
from sparkdl.nn.operators.losses import MEAN, MIN_LOG, MIN_VARIANCE
from sparkdl.nn.operators.reductions import Dims

ADAPTERS |= {
    **dict.fromkeys(("to", "to_copy"), lambda c, x, dtype: x.to(resolve_dtype(c, dtype, x.dtype))),
    **dict.fromkeys(("t", "numpy_T"), lambda c, x: x.permute(tuple(range(x.ndim))[::-1])),
    **dict.fromkeys(
        ("pad", "constant_pad_nd"), lambda c, x, pad, mode, value: F.pad(x, pad, mode or "constant", value)
    ),
    "slice": lambda c, *args: torch.ops.aten.slice.Tensor(*args),
    "split": lambda c, x, size, dim: x.split(size, dim),
    # Unlike floor_divide, div has a gradient.
    "floor_divide": lambda c, x, other: torch.div(x, other, rounding_mode="floor"),
    "masked_fill": lambda c, x, mask, value: torch.where(mask, to_tensor(c, value, x.dtype), x),
    "round_to": lambda c, x, dtype: _replace_values(c, x, x.detach().to(getattr(torch, dtype))),
    "gate_by_silu": lambda c, x, other: F.silu(x) * other,
    "rotate_halves": lambda c, x, cos, sin, n: x * cos + torch.cat([-x[:, :, :, n:], x[:, :, :, :n]], -1) * sin,
    # Equal elements keep their order, as in NumPy.
    "argsort": lambda c, x, dim, descending: x.argsort(dim=dim, descending=descending, stable=True),
    "sort": lambda c, x, dim, descending: x.sort(dim=dim, descending=descending, stable=True),
}


@adapts()
def _where(c: Pass, condition: Tensor, x: Any, other: Any) -> Tensor:
    dtype = torch.result_type(x, other)
    dtype = c.dtype if dtype == torch.float32 else dtype
    return torch.where(condition.bool(), to_tensor(c, x, dtype), to_tensor(c, other, dtype))


@adapts()
def _replace_values(c: Pass, x: Tensor, values: Tensor) -> Tensor:
    y = x.clone()
    with torch.no_grad():
        return y.copy_(values)


@adapts()
def _assert_async(c: Pass, x: Tensor, message: str | None) -> None:
    c.require(x.bool(), f"An assertion in the network failed: {message}. Check the feature values.")


@adapts()
def _binary_cross_entropy(c: Pass, x: Tensor, target: Tensor, weight: Any = None, reduction: int = MEAN) -> Tensor:
    """PyTorch's kernel refuses autocast, and ends the CUDA context on an invalid probability."""
    x = widen(c, x)
    p = x.detach()
    for name, values in (("outputs", p), ("targets", target)):
        c.require(~((values < 0) | (values > 1)), f"BCELoss takes {name} in [0, 1]. For logits, use BCEWithLogitsLoss.")
    slope = (p - target.detach()) / (p * (1 - p)).clamp(min=MIN_VARIANCE)
    losses = (target - 1) * (-p).log1p().clamp(min=MIN_LOG) - target * p.log().clamp(min=MIN_LOG) + (x - p) * slope
    losses = losses if weight is None else losses * weight
    return losses if not reduction else losses.mean() if reduction == MEAN else losses.sum()


def _list_axes(x: Tensor, dim: Dims) -> Sequence[int]:
    return (dim,) if isinstance(dim, int) else dim or tuple(range(x.ndim))


def _reduce(function: Operator, c: Pass, x: Tensor, dim: Dims, keepdim: bool | None) -> Tensor:
    return function(x, _list_axes(x, dim), bool(keepdim))


def _disperse(function: Operator, c: Pass, x: Tensor, dim: Dims, unbiased: Any, correction: Any, keepdim: Any) -> Any:
    correction = int(unbiased is not False) if correction is None else correction
    return function(x, _list_axes(x, dim), correction=correction, keepdim=bool(keepdim))


def _multiply_along(function: Operator, c: Pass, x: Tensor, dim: int | None, keepdim: bool | None = None) -> Tensor:
    c.is_capturable &= not x.requires_grad  # the backward pass looks for zeros on the host
    return function(x) if dim is None else function(x, dim, True) if keepdim else function(x, dim)


ADAPTERS |= {n: partial(_reduce, getattr(torch, n)) for n in ("all", "amax", "amin", "any", "logsumexp", "mean", "sum")}
ADAPTERS |= {n: partial(_disperse, getattr(torch, n)) for n in ("std", "std_mean", "var", "var_mean")}
ADAPTERS |= {n: partial(_multiply_along, getattr(torch, n)) for n in ("cumprod", "prod")}


@adapts()
def _topk(c: Pass, x: Tensor, k: int, dim: int, largest: bool) -> list[Tensor]:
    return [part.narrow(dim, 0, k) for part in ADAPTERS["sort"](c, x, dim, largest)]


@adapts()
def _median(c: Pass, x: Tensor, dim: int | None, keepdim: bool | None) -> Any:
    if dim is None:
        return _median(c, x.reshape(-1), 0, False)[0]
    parts = [part.narrow(dim, (x.shape[dim] - 1) // 2, 1) for part in ADAPTERS["sort"](c, x, dim, False)]
    return parts if keepdim else [part.squeeze(dim) for part in parts]
