"""Layers that combine other layers: Sequential, Residual and Concat.

Only leaf layers are timed, by `run_forward` and `run_backward`, so that the times in a profile add up.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self

import numpy as np

from sparkdl._base.fields import check_fields
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidTypeError, InvalidValueError
from sparkdl.nn._memo import memoize
from sparkdl.nn.containers.fusion import NEW_OUTPUT_LAYERS, fuse_convolutions_with_pooling, fuse_layers
from sparkdl.nn.containers.trimming import Chain, ChainPair, TrimmingChain
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, needs_gradient, zero_untouched_gradients
from sparkdl.nn.imported import use_imported_values
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, config_name_of
from sparkdl.nn.layers.normalization import BatchNorm


class NamedSublayer(NamedTuple):
    """A sublayer, with its name inside the container and its input shape.

    Args:
        name: The prefix of the sublayer's parameter names, such as `dense_0`.
        layer: The layer that the container runs.
        in_shape: Shape of one input sample, without the batch axis.
    """

    name: str
    layer: Layer
    in_shape: Shape


class Container(Layer):
    """Base class for layers with sublayers. The parameter `W` of the child `dense_0` is named `dense_0/W`."""

    @abstractmethod
    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        """Yield the sublayers in forward order.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Yields:
            Each sublayer with its name and input shape.
        """

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        by_child = [(name, layer.declare_params(shape)) for name, layer, shape in self.children(in_shape)]
        specs = {f"{name}/{key}": spec for name, own in by_child for key, spec in own.items()}
        return use_imported_values(self, specs)

    def estimate_cost_excluding_children(self, in_shape: Shape) -> Cost:
        """Estimate the compute cost that a container adds to that of its sublayers, such as a residual addition.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        return Cost()

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward compute cost of all sublayers in sequence, plus the container's own operations.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        total = Cost()
        for _, layer, shape in self.children(in_shape):
            total = total.in_series_with(layer.estimate_cost(shape))
        return total.in_series_with(self.estimate_cost_excluding_children(in_shape))


def run_forward(layer: Layer, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
    """Call `layer.forward`. If profiling is on, time the call unless the layer is a container."""
    if ctx.clock is None or isinstance(layer, Container):
        return layer.forward(p, x, ctx)
    with ctx.profile_span("forward"):
        return layer.forward(p, x, ctx)


def run_backward(layer: Layer, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
    """Call `layer.backward` and return the input gradient.

    Unless the layer is a container, also profile the call and notify the training strategy that the layer's gradients
    are ready to be sent.
    """
    if isinstance(layer, Container):
        return layer.backward(p, cache, dy, g, ctx)
    if ctx.clock is None:
        dx = layer.backward(p, cache, dy, g, ctx)
    else:
        with ctx.profile_span("backward"):
            dx = layer.backward(p, cache, dy, g, ctx)
    zero_untouched_gradients(g)
    if ctx.exchange.ready is not None:
        ctx.exchange.ready(ctx.path)
    return dx


class FusedLayerChain:
    """Runs named layers in order, fusing adjacent layers such as BatchNorm and ReLU for speed."""

    def __init__(self, named: Sequence[tuple[str, Layer]]) -> None:
        self.named = fuse_layers(named, (*NEW_OUTPUT_LAYERS, Residual))
        self._inference_layers = fuse_convolutions_with_pooling(self.named)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        """Run the layers in order. Return the output and the values that each layer saved for the backward pass."""
        caches = list[Any]()
        is_observed = _is_observed(ctx)
        inner = ctx if ctx.dx else ctx._replace(dx=True)
        for name, layer in self.named if ctx.keep else self._inference_layers:
            if is_observed:
                x, cache = run_forward(layer, p.get(name, {}), x, ctx.for_sublayer(name))
            else:
                x, cache = layer.forward(p.get(name, {}), x, inner)
            if ctx.keep:
                caches.append(cache)
            del cache  # frees this layer's input before the next layer runs
        return x, caches

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        """Backpropagate through the layers, adding parameter gradients to `g`. Return the input gradient."""
        grads, first_trainable = memoize(g, self._memo_key, self._list_gradients)
        # If dx is not needed, stop at the first trainable layer and skip its input gradient too.
        first = 0 if ctx.dx else first_trainable
        is_observed = _is_observed(ctx)
        inner = ctx if ctx.dx else ctx._replace(dx=True)
        for i in reversed(range(first, len(grads))):
            name, layer = self.named[i]
            if is_observed:
                own_ctx = ctx.for_sublayer(name, ctx.dx or i > first)
                dy = run_backward(layer, p.get(name, {}), cache[i], dy, grads[i], own_ctx)
            else:
                dy = layer.backward(p.get(name, {}), cache[i], dy, grads[i], inner if i > first else ctx)
        if not is_observed:
            zero_untouched_gradients(g)
        return dy

    @cached_property
    def _memo_key(self) -> str:
        """Equal for chains with the same layer names, since a custom layer may build a new chain in every step."""
        return repr([name for name, _ in self.named])

    def _list_gradients(self, g: Grads) -> tuple[list[Grads], int]:
        """Return each layer's gradient accumulators, and the index of the first trainable layer."""
        grads = [g.get(name, {}) for name, _ in self.named]
        return grads, next((i for i, own in enumerate(grads) if needs_gradient(own)), len(grads))


def _is_observed(ctx: Ctx) -> bool:
    """Return whether a profiler or a training strategy must be told about each layer's pass."""
    return ctx.clock is not None or ctx.exchange.ready is not None


@dataclass(frozen=True)
class Sequential(Container):
    """Applies layers one after another.

    Sublayers are named by kind and position, such as `conv2d_0` and `relu_1`.

    Args:
        layers: A list of layers. An empty list is the identity.
        trim: Where the sequences (N, T, ...) are padded with zeros: at the "start", or at "both" ends. Rows of similar
            length then run together, without their common padding. The layers must mask that padding, treat rows
            independently and remove the time axis, so that the result stays the same up to rounding.

    Example:
        >>> from sparkdl import nn
        >>> net = nn.Sequential([nn.Dense(16), nn.ReLU(), nn.Dense(2)])
        >>> list(net.declare_params((4,)))
        ['dense_0/W', 'dense_0/b', 'dense_2/W', 'dense_2/b']
    """

    layers: Sequence[Layer]
    trim: Literal["none", "start", "both"] = field(default="none", kw_only=True, repr=False)

    if not TYPE_CHECKING:

        def __new__(cls, *layers: Any, **named: Any) -> Self:
            """Raise TypeError if the layers are passed as separate arguments, as in PyTorch."""
            if len(layers) > 1:
                raise InvalidTypeError(
                    "Sequential takes its layers as one list: Sequential([Dense(16), ReLU(), Dense(1)])."
                )
            return super().__new__(cls)

    def __post_init__(self) -> None:
        object.__setattr__(self, "layers", _validate_layers(self, self.layers))
        if self.trim != "none":
            check_fields(self)

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        shape = in_shape
        for name, layer in assign_layer_names(self.layers):
            yield NamedSublayer(name, layer, shape)
            shape = layer.out_shape(shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        shape = in_shape
        for layer in self.layers:
            shape = layer.out_shape(shape)
        return shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        return self._chain.forward(p, x, ctx)

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self._chain.backward(p, cache, dy, g, ctx)

    @property
    def has_varying_outputs(self) -> bool:  # type: ignore[override]
        return bool(self.layers) and self.layers[0].has_varying_outputs

    def measure_outputs(self, x: Array) -> Array:
        return self.layers[0].measure_outputs(x)

    @cached_property
    def fused_layers(self) -> FusedLayerChain:
        """The `FusedLayerChain` that runs the layers, with pairs such as BatchNorm and ReLU fused for speed."""
        return FusedLayerChain(assign_layer_names(self.layers))

    @cached_property
    def _chain(self) -> Chain:
        if self.trim != "none":
            return TrimmingChain(self.fused_layers, self.trim == "both")
        named = assign_layer_names(self.layers)
        for i, layer in enumerate(self.layers, 1):
            if config_name_of(type(layer)) == "list_tokens" and _pools_masked_steps(self.layers[i:]):
                return ChainPair(FusedLayerChain(named[:i]), TrimmingChain(FusedLayerChain(named[i:]), True))
        return self.fused_layers


def _pools_masked_steps(layers: Sequence[Any]) -> bool:
    """Return whether built-in layers reduce a sequence to a vector that does not depend on its padding of zeros."""
    if not layers or any(getattr(layer, "mask_value", None) != 0 or getattr(layer, "truncate", 0) for layer in layers):
        return False
    *inner, last = (config_name_of(layer.__class__) for layer in layers)
    is_pooled = last in ("gru", "lstm", "global_avg_pool") and not getattr(layers[-1], "return_sequences", False)
    return is_pooled and {*inner} <= {"positional_encoding", "transformer_block"}


@dataclass(frozen=True)
class Residual(Container):
    """Residual connection: `y = body(x) + shortcut(x)` (He et al. 2016).

    Args:
        body: The residual branch.
        shortcut: A projection to the body's output shape. None is the identity.
    """

    body: Layer
    shortcut: Layer | None = None

    def __post_init__(self) -> None:
        _validate_layers(self, [layer for _, layer in self._list_branches()])

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        for name, layer in self._list_branches():
            yield NamedSublayer(name, layer, in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        body = self.body.out_shape(in_shape)
        shortcut = in_shape if self.shortcut is None else self.shortcut.out_shape(in_shape)
        if tuple(body) != tuple(shortcut):
            raise InvalidValueError(
                f"Residual adds its body's output to its shortcut's, so their shapes must agree; for samples of shape "
                f"{tuple(in_shape)} the body gives {tuple(body)}, the shortcut {tuple(shortcut)}. "
                f"Give it a shortcut, such as a 1x1 convolution, with the body's stride and filters."
            )
        return body

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        results = (run_forward(f, p.get(k, {}), x, ctx.for_sublayer(k)) for k, f in self._list_branches())
        ys, caches = zip(*results, strict=True)
        other = x if self.shortcut is None else ys[1]
        return np.add(ys[0], other, out=ys[0] if _can_overwrite_output(self.body) else None), list(caches)

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        dxs = [
            run_backward(f, p.get(k, {}), c, dy, g.get(k, {}), ctx.for_sublayer(k, ctx.dx))
            for (k, f), c in zip(self._list_branches(), cache, strict=True)
        ]
        if not ctx.dx:
            return dy
        first = self.body.layers[0] if isinstance(self.body, Sequential) and self.body.layers else self.body
        out = dxs[0] if type(first) in NEW_OUTPUT_LAYERS else None
        return np.add(dxs[0], dy if self.shortcut is None else dxs[1], out=out)

    def estimate_cost_excluding_children(self, in_shape: Shape) -> Cost:
        n = math.prod(self.out_shape(in_shape))
        return Cost(work=n, depth=1, moved=3 * n)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return _estimate_parallel_branches_cost(self, in_shape)

    def _list_branches(self) -> list[tuple[str, Layer]]:
        return [("body", self.body)] + ([] if self.shortcut is None else [("shortcut", self.shortcut)])


@dataclass(frozen=True)
class Concat(Container):
    """Applies several branches to the same input and concatenates their outputs along the last axis.

    Args:
        branches: Layers whose outputs agree in all other axes. They are named by kind and position, as in Sequential.
    """

    branches: Sequence[Layer]

    def __post_init__(self) -> None:
        object.__setattr__(self, "branches", _validate_layers(self, self.branches))
        if not self.branches:
            raise InvalidValueError("Concat needs at least one branch.")

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        for name, layer in assign_layer_names(self.branches):
            yield NamedSublayer(name, layer, in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        shapes = [tuple(f.out_shape(in_shape)) for f in self.branches]
        if not all(shapes) or len({s[:-1] for s in shapes}) > 1:
            raise InvalidValueError(
                f"Concat joins its branches along the last axis, so their other axes must agree; for samples of shape "
                f"{tuple(in_shape)} they give {', '.join(map(str, shapes))}. Make their strides and padding match."
            )
        return (*shapes[0][:-1], sum(s[-1] for s in shapes))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[list[Any], list[int]]]:
        ys, caches = [], []
        for name, layer in assign_layer_names(self.branches):
            y, cache = run_forward(layer, p.get(name, {}), x, ctx.for_sublayer(name))
            ys.append(y)
            caches.append(cache)
        return np.concatenate(ys, axis=-1), (caches, [y.shape[-1] for y in ys])

    def backward(self, p: Params, cache: tuple[list[Any], list[int]], dy: Array, g: Grads, ctx: Ctx) -> Array:
        caches, widths = cache
        parts = np.split(dy, np.cumsum(widths[:-1]), axis=-1)
        dxs = [
            run_backward(f, p.get(k, {}), c, part, g.get(k, {}), ctx.for_sublayer(k, ctx.dx))
            for (k, f), c, part in zip(assign_layer_names(self.branches), caches, parts, strict=True)
        ]
        if not ctx.dx:
            return dy
        return sum(dxs[1:], dxs[0])  # not in place: an identity branch returns a view of dy

    def estimate_cost_excluding_children(self, in_shape: Shape) -> Cost:
        return Cost(moved=2 * math.prod(self.out_shape(in_shape)))

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return _estimate_parallel_branches_cost(self, in_shape)


def _estimate_parallel_branches_cost(container: Container, in_shape: Shape) -> Cost:
    """Estimate the compute cost of a container with parallel branches, including the merging of their outputs."""
    total = Cost()
    for _, layer, shape in container.children(in_shape):
        total = total.in_parallel_with(layer.estimate_cost(shape))
    return total.in_series_with(container.estimate_cost_excluding_children(in_shape))


def _can_overwrite_output(layer: Layer) -> bool:
    """Return whether a layer's output is safe to overwrite: a new array that the backward pass does not need."""
    while isinstance(layer, Sequential) and layer.layers:
        layer = layer.layers[-1]
    return type(layer) in (*NEW_OUTPUT_LAYERS, BatchNorm)


def _validate_layers(container: Layer, layers: Any) -> tuple[Layer, ...]:
    """Return the layers as a tuple. Raise ValueError if any item is not a Layer."""
    kind = type(container).__name__
    if isinstance(layers, Layer) or not isinstance(layers, Iterable):
        raise InvalidValueError(f"{kind} takes a list of layers; got {layers!r}. Write {kind}([...]).")
    parts: tuple[Any, ...] = tuple(layers)
    for layer in parts:
        if not isinstance(layer, Layer):
            hint = f" Write {layer.__name__}()?" if isinstance(layer, type) else ""
            raise InvalidValueError(f"{kind} accepts only Layer instances; got {layer!r}.{hint}")
    return parts


def assign_layer_names(layers: Sequence[Layer]) -> list[tuple[str, Layer]]:
    """Pair each layer with its name in a container, such as `conv2d_0` or `relu_1`."""
    return [(f"{config_name_of(type(layer))}_{i}", layer) for i, layer in enumerate(layers)]


def iter_layers(layer: Layer, in_shape: Shape) -> Iterator[tuple[Layer, Shape]]:
    """Yield a layer and all of its descendants, each with its input shape."""
    yield layer, in_shape
    if isinstance(layer, Container):
        for child in layer.children(in_shape):
            yield from iter_layers(child.layer, child.in_shape)
