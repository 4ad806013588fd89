"""The table of operators on a device, and what their implementations share.

Each function takes the `Pass` and then the stored arguments of the NumPy operator of the same name.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from sparkdl.device.passes import HALVES, Pass
from sparkdl.nn.operators.registry import OPERATORS

Operator = Callable[..., Any]

ADAPTERS: dict[str, Operator] = {}
# The functions of these namespaces have ATen's parameter names, which the NumPy operators share.
NAMESPACES = (torch._C._nn, torch._VF, torch._C._linalg, Tensor)
RENAMED = {
    **{name: f"bitwise_{name}" for name in ("and", "or", "xor")},
    **dict.fromkeys(("lshift", "ilshift"), "bitwise_left_shift"),
    **dict.fromkeys(("rshift", "irshift"), "bitwise_right_shift"),
    "add_into": "add",
    "gelu_into": "gelu",
    "relu_into": "relu",
    "special_gammaln": "lgamma",
    "special_sinc": "sinc",
    "sym_numel": "numel",
    "sym_size": "size",
    "unsafe_chunk": "chunk",
}


def adapts(*aliases: str) -> Callable[[Operator], Operator]:
    """Return a decorator that registers a function under its name without the leading underscore, and its aliases."""

    def add(function: Operator) -> Operator:
        ADAPTERS.update(dict.fromkeys((function.__name__.removeprefix("_"), *aliases), function))
        return function

    return add


def find_operator(name: str) -> Operator:
    """Return the adapter of an operator, or else PyTorch's function of that name."""
    if name in ADAPTERS:
        return ADAPTERS[name]
    if name.startswith(("size_", "getitem")):  # plain Python
        return lambda c, *args: OPERATORS[name](*args)
    function = find_in_torch(RENAMED.get(name, name))
    keys = list(inspect.signature(OPERATORS[name]).parameters)[1:]

    def call(c: Pass, x: Any, *args: Any) -> Any:
        # The overloads of an operator share one stored signature, with None for what an overload lacks.
        return function(x, **{key: arg for key, arg in zip(keys, args, strict=False) if arg is not None})

    return call


def find_in_torch(name: str) -> Operator:
    """Return the Python binding of an ATen operator."""
    return next(getattr(namespace, name) for namespace in NAMESPACES if hasattr(namespace, name))  # type: ignore[no-any-return]


def resolve_dtype(c: Pass, name: str | None, default: torch.dtype | None = None) -> Any:
    """Return the type for a stored type name, or `default` for None."""
    if name is None:
        return default
    return c.dtype if name.startswith("float") else getattr(torch, name)


def to_tensor(c: Pass, value: Any, dtype: torch.dtype | None) -> Tensor:
    """Convert a tensor or a number to a type. A number is written by a kernel, which a graph can capture."""
    return value.to(dtype) if isinstance(value, Tensor) else torch.full((), value, dtype=dtype, device=c.device)


def widen(c: Pass, x: Tensor) -> Tensor:
    """Convert the result of a product in 16 bits to the parameters' type."""
    return x.to(c.dtype) if x.dtype in HALVES else x
