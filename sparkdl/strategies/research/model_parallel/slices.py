"""Tensor-parallel layers.

Workers gather all rows of a microbatch before a sharded layer and return to their local rows after it, so other layers
are data-parallel (Krizhevsky 2014, arXiv:1404.5997). Two consecutive dense layers form a column-parallel and
row-parallel pair with no communication between them (Shoeybi et al. 2019, arXiv:1909.08053).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from sparkdl import nn
from sparkdl._base.typing import Array, Shape
from sparkdl.nn.containers.sequential import NamedSublayer
from sparkdl.nn.initializers import Zeros
from sparkdl.nn.layer import TensorParallelOps
from sparkdl.nn.layers.window import fill_masked_steps, find_unmasked_steps


@dataclass(frozen=True)
class ColumnParallel(nn.Layer):
    """A tensor-parallel layer in which each worker computes k of the output features.

    The input is this worker's n samples, shape (n, ...). The output covers the N samples of all tensor-parallel
    workers, shape (N, ..., k).
    """

    layer: nn.Layer

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.layer.out_shape(in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        return self.layer.declare_params(in_shape)

    def forward(self, p: nn.Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Any]:
        return self.layer.forward(p, _get_exchange(ctx).gather(x), ctx)

    def backward(self, p: nn.Params, cache: Any, dy: Array, g: nn.Grads, ctx: nn.Ctx) -> Array:
        dx = self.layer.backward(p, cache, dy, g, ctx)
        return _get_exchange(ctx).reduce_scatter_samples(dx) if ctx.dx else dy


@dataclass(frozen=True)
class RowParallel(nn.Layer):
    """A tensor-parallel layer in which each worker processes k input features, and the results are summed.

    The input covers the N samples of all tensor-parallel workers, shape (N, ..., k). The output is this worker's n
    samples, shape (n, ..., units). `layer` has no bias, because the bias is added once after the sum.
    """

    layer: nn.Dense | nn.Conv2D
    bias: bool

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.layer.out_shape(in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        bias = {"b": nn.ParamSpec(self.out_shape(in_shape)[-1:], Zeros())} if self.bias else {}
        return self.layer.declare_params(in_shape) | bias

    def forward(self, p: nn.Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Any]:
        terms, cache = self.layer.forward(p, x, ctx)
        y = _get_exchange(ctx).reduce_scatter_samples(terms)
        if self.bias:
            y += p["b"]
        return y, cache

    def backward(self, p: nn.Params, cache: Any, dy: Array, g: nn.Grads, ctx: nn.Ctx) -> Array:
        if self.bias:
            g["b"] += dy.reshape(-1, dy.shape[-1]).sum(axis=0)
        return self.layer.backward(p, cache, _get_exchange(ctx).gather(dy), g, ctx)


@dataclass(frozen=True)
class GatherFeatures(nn.Layer):
    """A layer that converts activations from being sharded by feature to being sharded by sample.

    The input has k features of all N samples, shape (N, ..., k). The output has all features of this worker's n
    samples, shape (n, ..., width).
    """

    width: int

    def out_shape(self, in_shape: Shape) -> Shape:
        return (*in_shape[:-1], self.width)

    def forward(self, p: nn.Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Any]:
        return _get_exchange(ctx).reshard_by_sample(x, self.width), None

    def backward(self, p: nn.Params, cache: Any, dy: Array, g: nn.Grads, ctx: nn.Ctx) -> Array:
        return _get_exchange(ctx).reshard_by_feature(dy)


class _AttentionBackwardCache(NamedTuple):
    inner: Any
    keep: Array | None  # padding mask of the local rows


@dataclass(frozen=True)
class HeadParallelAttention(nn.Layer):
    """Tensor-parallel multi-head attention, in which this worker computes `heads` heads of the layer `whole`.

    Input and output have shape (n, T, D): this worker's n sequences of T tokens with D features. For local heads of
    total width k, the query/key/value projection is W (D, 3 k), b (3 k,) and the output projection is Wo (k, D), bo
    (D,).
    """

    whole: nn.MultiHeadAttention
    heads: int

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.whole.out_shape(in_shape)

    def declare_params(self, in_shape: Shape) -> dict[str, nn.ParamSpec]:
        d = in_shape[1]
        k = d // self.whole.heads * self.heads
        shapes = {"W": (d, 3 * k), "b": (3 * k,), "Wo": (k, d), "bo": (d,)}
        return {name: spec._replace(shape=shapes[name]) for name, spec in self.whole.declare_params(in_shape).items()}

    def forward(self, p: nn.Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Any]:
        keep = find_unmasked_steps(x, self.whole.mask_value)
        y, cache = self.forward_with_mask(p, x, keep, ctx)
        return fill_masked_steps(y, keep, self.whole.mask_value), cache

    def forward_with_mask(self, p: nn.Params, x: Array, keep: Array | None, ctx: nn.Ctx) -> tuple[Array, Any]:
        """Compute this worker's attention heads and sum the outputs over the workers. `keep` is the padding mask."""
        steps = None if keep is None else _get_exchange(ctx).gather(keep.astype(np.uint8)).astype(bool)
        terms, cache = self._local_attention.forward_with_mask(
            _drop_output_bias(p), _get_exchange(ctx).gather(x), steps, ctx
        )
        y = _get_exchange(ctx).reduce_scatter_samples(terms)
        if self.whole.bias:
            y += p["bo"]
        return y, _AttentionBackwardCache(cache, keep)

    def backward(self, p: nn.Params, cache: Any, dy: Array, g: nn.Grads, ctx: nn.Ctx) -> Array:
        if self.whole.bias:
            g["bo"] += fill_masked_steps(dy, cache.keep, 0).sum(axis=(0, 1))
        dx = self._local_attention.backward(_drop_output_bias(p), cache.inner, _get_exchange(ctx).gather(dy), g, ctx)
        return _get_exchange(ctx).reduce_scatter_samples(dx) if ctx.dx else dy

    @property
    def _local_attention(self) -> nn.MultiHeadAttention:
        return replace(self.whole, heads=self.heads)


@dataclass(frozen=True)
class TensorParallelBlock(nn.Container):
    """A transformer block whose attention and MLP are replaced by tensor-parallel layers."""

    block: nn.TransformerBlock
    parts: tuple[tuple[str, nn.Layer], ...]

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        for name, layer in self.parts:
            yield NamedSublayer(name, layer, in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.block.out_shape(in_shape)

    def forward(self, p: nn.Params, x: Array, ctx: nn.Ctx) -> tuple[Array, Any]:
        return self.block.forward_with_sublayers(dict(self.parts), p, x, ctx)

    def backward(self, p: nn.Params, cache: Any, dy: Array, g: nn.Grads, ctx: nn.Ctx) -> Array:
        return self.block.backward_with_sublayers(dict(self.parts), p, cache, dy, g, ctx)


def _drop_output_bias(p: nn.Params) -> nn.Params:
    """Return the attention parameters without the output bias, which is added once after summing over workers."""
    return {name: value for name, value in p.items() if name != "bo"}


def _get_exchange(ctx: nn.Ctx) -> TensorParallelOps:
    """Return the collectives of the tensor-parallel group, which every pass through these layers must supply."""
    assert ctx.exchange.rows is not None
    return ctx.exchange.rows
