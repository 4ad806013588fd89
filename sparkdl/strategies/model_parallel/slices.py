"""Layers of which each of several workers has a slice of the weights.

The workers share a microbatch, and each has some of its rows. Before a sliced layer all of them get all rows, and after
it each has its own rows again. So all other layers are data-parallel, as in Krizhevsky 2014 (arXiv:1404.5997), and
nothing is computed twice. Where two dense layers follow each other, the first has a slice of its outputs and the second
one of its inputs; no message is sent between them (Shoeybi et al. 2019, arXiv:1909.08053).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.nn import (
    Container,
    Conv2D,
    Ctx,
    Dense,
    Grads,
    Layer,
    MultiHeadAttention,
    Params,
    ParamSpec,
    TransformerBlock,
)
from sparkdl.nn.containers.sequential import Child
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layers._window import counted, marked

__all__ = ["HeadSlice", "InputSlice", "JoinedFeatures", "OutputSlice", "SlicedBlock"]


@dataclass(frozen=True)
class OutputSlice(Layer):
    """A slice of the outputs of a layer: own rows x (n, ...) -> all rows (N, ..., k). `layer` has that many units."""

    layer: Layer

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.layer.out_shape(in_shape)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return self.layer.specs(in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        assert ctx.exchange.rows is not None
        return self.layer.forward(p, ctx.exchange.rows.gather(x), ctx)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        assert ctx.exchange.rows is not None
        dx = self.layer.backward(p, cache, dy, g, ctx)
        return ctx.exchange.rows.sum_rows(dx) if ctx.dx else dy


@dataclass(frozen=True)
class InputSlice(Layer):
    """A layer over a slice of its inputs: all rows x (N, ..., k) -> own rows (n, ..., units).

    `layer` has no bias: that is added to the sum over all slices.
    """

    layer: Dense | Conv2D
    bias: bool

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.layer.out_shape(in_shape)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        bias = {"b": ParamSpec(self.out_shape(in_shape)[-1:], Zeros())} if self.bias else {}
        return self.layer.specs(in_shape) | bias

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        assert ctx.exchange.rows is not None
        terms, cache = self.layer.forward(p, x, ctx)
        y = ctx.exchange.rows.sum_rows(terms)
        if self.bias:
            y += p["b"]
        return y, cache

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        assert ctx.exchange.rows is not None
        if self.bias:
            g["b"] += dy.reshape(-1, dy.shape[-1]).sum(axis=0)
        return self.layer.backward(p, cache, ctx.exchange.rows.gather(dy), g, ctx)


@dataclass(frozen=True)
class JoinedFeatures(Layer):
    """All rows with a slice of the features (N, ..., k) -> own rows with all `width` features (n, ..., width)."""

    width: int

    def out_shape(self, in_shape: Shape) -> Shape:
        return (*in_shape[:-1], self.width)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        assert ctx.exchange.rows is not None
        return ctx.exchange.rows.to_rows(x, self.width), None

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        assert ctx.exchange.rows is not None
        return ctx.exchange.rows.to_slices(dy)


class _HeadCache(NamedTuple):
    inner: Any
    keep: Array | None  # of own rows


@dataclass(frozen=True)
class HeadSlice(Layer):
    """Some heads of an attention layer over all rows: own rows x (n, T, D) -> own rows (n, T, D).

    `whole` has all heads, of which this worker has `heads`, k wide together: W (D, 3 k), b (3 k,), Wo (k, D), bo (D,).
    """

    whole: MultiHeadAttention
    heads: int

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.whole.out_shape(in_shape)

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        d = in_shape[1]
        k = d // self.whole.heads * self.heads
        shapes = {"W": (d, 3 * k), "b": (3 * k,), "Wo": (k, d), "bo": (d,)}
        return {name: spec._replace(shape=shapes[name]) for name, spec in self.whole.specs(in_shape).items()}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        keep = counted(x, self.whole.mask_value)
        y, cache = self.attend(p, x, keep, ctx)
        return marked(y, keep, self.whole.mask_value), cache

    def attend(self, p: Params, x: Array, keep: Array | None, ctx: Ctx) -> tuple[Array, Any]:
        """As `MultiHeadAttention.attend`."""
        assert ctx.exchange.rows is not None
        steps = None if keep is None else ctx.exchange.rows.gather(keep.astype(np.uint8)).astype(bool)
        terms, cache = self._own.attend(_without_bias(p), ctx.exchange.rows.gather(x), steps, ctx)
        y = ctx.exchange.rows.sum_rows(terms)
        if self.whole.bias:
            y += p["bo"]
        return y, _HeadCache(cache, keep)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        assert ctx.exchange.rows is not None
        if self.whole.bias:
            g["bo"] += marked(dy, cache.keep, 0).sum(axis=(0, 1))
        dx = self._own.backward(_without_bias(p), cache.inner, ctx.exchange.rows.gather(dy), g, ctx)
        return ctx.exchange.rows.sum_rows(dx) if ctx.dx else dy

    @property
    def _own(self) -> MultiHeadAttention:
        return replace(self.whole, heads=self.heads)


@dataclass(frozen=True)
class SlicedBlock(Container):
    """A transformer block with other layers for its parts."""

    block: TransformerBlock
    parts: tuple[tuple[str, Layer], ...]

    def children(self, in_shape: Shape) -> Iterator[Child]:
        for name, layer in self.parts:
            yield Child(name, layer, in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.block.out_shape(in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        return self.block.forward_parts(dict(self.parts), p, x, ctx)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self.block.backward_parts(dict(self.parts), p, cache, dy, g, ctx)


def _without_bias(p: Params) -> Params:
    """The parameters but for the bias of the outputs, which is added to their sum."""
    return {name: value for name, value in p.items() if name != "bo"}
