"""Layers with a hand-written backward pass as operations of a traced forward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.autodiff.tape import make_read_only
from sparkdl.nn.autodiff.traced import Traced, invert_permutation, record_jointly, stop_gradient
from sparkdl.nn.gradients import Gradients, zero_untouched_gradients
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.param_tree import is_buffer, iter_parameters, map_parameters

Order = Callable[[int], Shape] | None  # the axes of a transpose, given their number


def apply_layer(layer: Layer, p: Params, x: Any, ctx: Ctx) -> Any:
    """Call another layer from the forward pass of an automatically differentiated layer.

    The called layer keeps its own backward pass and its compiled kernels.

    Args:
        layer: The layer to call.
        p: The parameters of that layer, by name. They may be computed from other parameters.
        x: Input batch of shape (N, ...).
        ctx: The options that the calling layer received.

    Returns:
        The output of the layer.
    """
    return apply_transposed(layer, p, x, ctx, is_custom=True)


def apply_transposed(layer: Layer, p: Params, x: Any, ctx: Ctx, order: Order = None, *, is_custom: bool = False) -> Any:
    """Apply a layer to `x.transpose(order(x.ndim))`, and undo that transpose on the result, as one traced operation.

    A custom layer might write to dy or keep dx, so it gets no shared dy, and its dx is never overwritten.
    """
    entries = list(iter_parameters(p))
    inputs = [x, *(value for _, value, _ in entries)]
    values = [stop_gradient(value) for value in inputs[1:]]
    plain = map_parameters(p, iter(values))
    if ctx.clock is not None or ctx.exchange.ready is not None or ctx.exchange.outer is not None:
        # The calling layer is the one that is timed, and whose gradients become ready.
        ctx = replace(ctx, clock=None, exchange=replace(ctx.exchange, ready=None, outer=None))
    y, cache = layer.forward(plain, reorder_axes(stop_gradient(x), order), ctx)
    y = restore_axes(y, order)
    traced = next((value for value in inputs if isinstance(value, Traced)), None)
    if traced is None:
        return y
    rows = len(x)
    buffers = [is_buffer(path, parent) for path, _, parent in entries]
    updates = traced.tape.buffer_updates

    def backward(dys: Sequence[Any], needs: Sequence[bool]) -> list[Any]:
        grads = [np.empty(value.shape, value.dtype) for value in values]
        for grad, need, has_update in zip(grads, needs[1:], buffers, strict=True):
            grad.flags.writeable = need or has_update  # a read-only gradient marks a frozen parameter
        g = Gradients(map_parameters(plain, iter(grads)))
        dy = np.ascontiguousarray(reorder_axes(dys[0], order))
        if is_custom and not dy.flags.writeable:
            dy = dy.copy()
        dx = layer.backward(plain, cache, dy, g, ctx.for_sublayer("", needs[0]))
        if is_custom and needs[0]:
            dx = make_read_only(dx)
        zero_untouched_gradients(g)
        for value, grad, has_update in zip(values, grads, buffers, strict=True):
            if has_update and rows:
                updates.setdefault(id(value), []).append(grad / rows)
        return [restore_axes(dx, order) if needs[0] else None, *grads]

    return record_jointly([y], inputs, backward)[0]


def reorder_axes(x: Array, order: Order) -> Array:
    """Return a view of x with its axes in the given order."""
    return x if order is None else x.transpose(order(x.ndim))


def restore_axes(x: Array, order: Order) -> Array:
    """Undo `reorder_axes`."""
    return x if order is None else x.transpose(invert_permutation(order(x.ndim)))
