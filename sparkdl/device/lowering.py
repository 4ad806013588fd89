"""The tables from layer and loss types to their forward passes in PyTorch. Other types run in NumPy on the host."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.applications import look_up_type
from sparkdl.device.passes import HostRows, Pass, Rows, to_numpy, upload
from sparkdl.errors import InvalidValueError
from sparkdl.nn.gradients import Gradients, zero_untouched_gradients
from sparkdl.nn.layer import Layer
from sparkdl.nn.losses.basic import Loss, check_target_count
from sparkdl.nn.model import Objective
from sparkdl.nn.param_tree import is_buffer, iter_parameters, map_parameters

Tensors = Mapping[str, Any]  # a layer's parameters: name -> tensor, or name of a sublayer -> Tensors
LossSums = tuple[Tensor, Tensor]  # the weighted sum of the losses, and the sum of the weights

_FORWARD_PASSES: dict[type | str, Callable[..., Any]] = {}
_TAKES_ROWS: set[Callable[..., Any]] = set()
_ARITHMETIC = ("forward", "compute_outputs", "backward", "__call__", "compute_losses_and_grads", "build_class_weights")


def lowers[T: Callable[..., Any]](*kinds: type | str, takes_rows: bool = False) -> Callable[[T], T]:
    """Register `function(layer, p, x, c)` for layers, or `function(loss, z, y, w, c)` for losses.

    x is a tensor, unless `takes_rows` also admits `HostRows`, and a tensor in float64 that may hold indices.
    A class of `api`, which this package must not import, is given by its dotted name. A built-in module that uses this
    decorator must be listed in `forward_passes`.
    """

    def register(function: T) -> T:
        _FORWARD_PASSES.update(dict.fromkeys(kinds, function))
        if takes_rows:
            _TAKES_ROWS.add(function)
        return function

    return register


@functools.cache
def find_lowering(kind: type) -> Callable[..., Any] | None:
    """Return the forward pass of a type, or that of a base class whose arithmetic the type inherits."""
    for base in kind.__mro__:
        if function := look_up_type(_FORWARD_PASSES, base) or _FORWARD_PASSES.get(f"{base.__module__}.{base.__name__}"):
            return function
        own = {name for name, value in vars(base).items() if callable(value)}
        is_foreign = not base.__module__.startswith("sparkdl.")
        if own.intersection(_ARITHMETIC) or (is_foreign and any(_overrides_private(base, name) for name in own)):
            return None
    return None


def run_layer(layer: Layer, p: Tensors, x: Rows, c: Pass) -> Tensor:
    """Run a layer's forward pass on the device, or on the host if it has no lowering."""
    function = find_lowering(type(layer))
    if function is None:
        return _run_on_host(layer, p, x, c)
    return function(layer, p, x if function in _TAKES_ROWS else c.tensor(x), c)


def run_loss(loss: Loss | Objective, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    """Compute a loss's sums for outputs z in the parameters' type. y holds int64 classes or float64 values."""
    kind: type = type(loss)
    if (function := find_lowering(kind)) is None:
        return run_loss_on_host(loss, z, y, w, c)
    _check_batch(cast(Loss, loss), z, y, w)
    return cast(LossSums, function(loss, z, y, w, c))


def run_loss_on_host(loss: Loss | Objective, z: Tensor, y: Tensor, w: Tensor | None, c: Pass) -> LossSums:
    """Do as `run_loss` does, in NumPy."""
    _record_fallback(loss, c)
    total, weight, dz = loss(to_numpy(z).copy(), to_numpy(y), None if w is None else to_numpy(w))
    sums = z.new_tensor([total, weight], dtype=torch.float64)
    linear = (z * upload(dz, c.device)).sum()  # has the gradient dz
    return _WithValue.apply(linear, sums[0]), sums[1]


def _check_batch(loss: Loss, z: Tensor, y: Tensor, w: Tensor | None) -> None:
    """Refuse the shapes that the NumPy version refuses, some of which would broadcast."""
    loss.check_shapes(tuple(z.shape[1:]), target_shape=tuple(y.shape[1:]))
    check_target_count(type(loss).__name__, z, y)
    if w is not None and w.shape != (len(z),):
        raise InvalidValueError(f"Sample weights must have shape ({len(z)},), one for each row; got {tuple(w.shape)}.")


def _overrides_private(kind: type, name: str) -> bool:
    """Return whether a user's subclass replaces a helper of a built-in type, which the lowering would not call."""
    return name.startswith("_") and not name.startswith("__") and any(name in vars(base) for base in kind.__mro__[1:])


def _record_fallback(component: object, c: Pass) -> None:
    c.on_host.append(type(component).__name__)
    c.is_capturable = False


def _run_on_host(layer: Layer, p: Tensors, x: Rows, c: Pass) -> Tensor:
    _record_fallback(layer, c)
    c.reads_rows |= isinstance(x, HostRows)
    if c.anchor is None:
        c.anchor = torch.zeros((), device=c.device, requires_grad=True)
    return _HostLayer.apply(layer, p, c, x, c.anchor, *(value for _, value, _ in iter_parameters(p)))


class _WithValue(torch.autograd.Function):  # type: ignore[misc]
    """Has the value of its second argument and the gradient of its first."""

    @staticmethod
    def forward(node: Any, differentiated: Tensor, value: Tensor) -> Tensor:
        return value.clone()

    @staticmethod
    def backward(node: Any, dy: Tensor) -> tuple[Tensor, None]:
        return dy, None


class _HostLayer(torch.autograd.Function):  # type: ignore[misc]
    """Runs a layer's own forward and backward pass in NumPy."""

    @staticmethod
    def forward(node: Any, layer: Layer, p: Tensors, c: Pass, x: Rows, anchor: Tensor, *values: Tensor) -> Tensor:
        arrays = map_parameters(p, (to_numpy(value.to(c.dtype)) for value in values))
        rows: Array = x.host.value if isinstance(x, HostRows) else to_numpy(x).copy()
        with np.errstate(all="ignore"):
            y, cache = layer.forward(arrays, rows, c.ctx)
        node.saved = layer, p, arrays, cache, c
        return upload(y, c.device)

    @staticmethod
    def backward(node: Any, dy: Tensor) -> tuple[Tensor | None, ...]:
        layer, p, arrays, cache, c = node.saved
        needs_dx = node.needs_input_grad[3]
        sums = [np.empty_like(array) for _, array, _ in iter_parameters(arrays)]
        for array, (path, _, parent) in zip(sums, iter_parameters(p), strict=True):
            array.flags.writeable = path[-1] not in getattr(parent, "constants", ())
        g = Gradients(map_parameters(p, iter(sums)))
        with np.errstate(all="ignore"):
            dx = layer.backward(arrays, cache, to_numpy(dy).copy(), g, c.ctx._replace(dx=needs_dx))
        zero_untouched_gradients(g)
        gradients = []
        for array, (path, value, parent) in zip(sums, iter_parameters(p), strict=True):
            if is_buffer(path, parent):
                c.update_buffer(value, upload(array, c.device) / len(dy))
            gradients.append(upload(array, c.device) if value.requires_grad else None)
        return None, None, None, upload(dx, c.device) if needs_dx else None, None, *gradients
