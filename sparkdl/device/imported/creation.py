"""The operators that create constant or random tensors, and dropout."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from sparkdl.device.imported.table import ADAPTERS, Operator, adapts, resolve_dtype, to_tensor
from sparkdl.device.passes import Pass
from sparkdl.nn.operators.creation import FILLS

Size = Sequence[int]


def _place(c: Pass, dtype: str | None, default: torch.dtype | None) -> dict[str, Any]:
    return {"dtype": resolve_dtype(c, dtype, default), "device": c.device}


def _add_fill(name: str, create: Operator) -> None:
    """Register the three forms of an operator, whose last arguments are any fill value and the type."""

    def fill(c: Pass, default: torch.dtype | None, size: Size, *args: Any) -> Tensor:
        return create(size, *args[:-1], **_place(c, args[-1], default))

    ADAPTERS[name] = lambda c, *args: fill(c, None if name == "full" else c.dtype, *args)
    ADAPTERS[f"new_{name}"] = lambda c, x, *args: fill(c, x.dtype, *args)
    ADAPTERS[f"{name}_like"] = lambda c, x, *args: fill(c, x.dtype, x.shape, *args)


for _name in (*FILLS, "full"):
    _add_fill(_name, torch.zeros if _name == "empty" else getattr(torch, _name))

ADAPTERS |= {
    "scalar_tensor": lambda c, s, dtype: to_tensor(c, s, resolve_dtype(c, dtype, c.dtype)),
    "zero": lambda c, x: torch.zeros_like(x),
    "linspace": lambda c, start, end, steps, dtype: torch.linspace(start, end, steps, **_place(c, dtype, c.dtype)),
    "eye": lambda c, n, m, dtype: torch.eye(n, n if m is None else m, **_place(c, dtype, c.dtype)),
    "tril_indices": lambda c, *args: torch.tril_indices(*args[:3], **_place(c, args[3], torch.int64)),
    "triu_indices": lambda c, *args: torch.triu_indices(*args[:3], **_place(c, args[3], torch.int64)),
    "uniform": lambda c, x, low, high: x.new_empty(x.shape, dtype=c.dtype).uniform_(low, high),
    "exponential": lambda c, x, lambd: x.new_empty(x.shape, dtype=c.dtype).exponential_(lambd),
    "randperm": lambda c, n: torch.rand(n, dtype=torch.float64, device=c.device).argsort(),
    # A module may ask for dropout in evaluation too, so the step's argument decides, and not the mode of the pass.
    "dropout": lambda c, x, p, train: torch.dropout(x, p, train and c.has_noise),
    "feature_dropout": lambda c, x, p, train: torch.feature_dropout(x, p, train and c.has_noise),
}


@adapts("fill")
def _copy(c: Pass, x: Tensor, source: Any) -> Tensor:
    return to_tensor(c, source, x.dtype).expand(x.shape)


@adapts()
def _arange(c: Pass, first: float, end: float | None, step: float | None, dtype: str | None) -> Tensor:
    return torch.arange(*((first,) if end is None else (first, end, step or 1)), **_place(c, dtype, None))


@adapts()
def _step_value(c: Pass, value: Tensor, index: int) -> Tensor:
    (given,) = c.stage_context(lambda ctx: (None if ctx.step_values is None else ctx.step_values[[index]],))
    return value if given is None else given[0].to(value.dtype)


@adapts()
def _bernoulli(c: Pass, x: Tensor, p: Any) -> Tensor:
    return (torch.rand(x.shape, dtype=c.dtype, device=c.device) < (x if p is None else p)).to(x.dtype)


@adapts()
def _normal(c: Pass, x: Any, mean: float | None, std: Any, size: Size | None) -> Tensor:
    """Scale standard normal numbers, because `torch.normal` reads a tensor of deviations on the host."""
    loc, std = (to_tensor(c, each, c.dtype).detach() for each in (x if mean is None else mean, std))
    shape = size if mean is None else x.shape
    shape = torch.broadcast_shapes(loc.shape, std.shape) if shape is None else shape
    return loc + std * torch.randn(shape, dtype=c.dtype, device=c.device)


@adapts()
def _randint(c: Pass, first: int, high: int | None, size: Size, dtype: str | None) -> Tensor:
    return torch.randint(*((first,) if high is None else (first, high)), size, **_place(c, dtype, torch.int64))
