"""Cross-attention between two sequences."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, add_product_to_gradient, get_accumulator
from sparkdl.nn.initializers import BlockwiseInitializer, GlorotUniform, Zeros
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.attention import estimate_attention_cost, split_heads
from sparkdl.nn.layers.dense import flatten_leading_axes
from sparkdl.nn.layers.window import check_sequence_shape, fill_masked_steps, find_unmasked_steps
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.int8 import apply_linear
from sparkdl.ops.matmul import matmul


class _CrossAttentionCache(NamedTuple):
    query_input: Array  # (N, Tq, D)
    context: Array  # (N, Tk, D)
    q: Array  # (N Tq, D)
    kv: Array  # (N Tk, 2 D)
    P: Array  # (N, h, Tq, Tk)
    y: Array  # the heads' outputs side by side (N Tq, D)
    keep: Array | None  # of the queries (N, Tq)


@dataclass(frozen=True)
class CrossAttention(Layer):
    """Multi-head attention from a query sequence to a context sequence (Vaswani et al. 2017).

    The input holds the Tq query steps followed by the Tk context steps; join them in a `Graph` with `merge="append"`.
    With `q = x_q Wq + bq` and `k, v = split(x_k W + b)`, each head computes `softmax(q k^T / sqrt(D / heads)) v`. The
    concatenated heads are projected by Wo and bo.

    Shapes: input (N, Tq + Tk, D); output (N, Tq, D); parameters Wq and Wo (D, D), W (D, 2 D), and their biases.

    Args:
        heads: Number of attention heads. It must divide D.
        queries: Length Tq of the query sequence.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
    """

    heads: int
    queries: int
    mask_value: float | None = None
    bias: bool = True
    init: Initializer = GlorotUniform()

    def __post_init__(self) -> None:
        check_positive("CrossAttention", "heads", self.heads)
        check_positive("CrossAttention", "queries", self.queries)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence_shape("CrossAttention", in_shape)
        if in_shape[0] <= self.queries:
            raise InvalidValueError(
                f"CrossAttention(queries={self.queries}) needs an input with more time steps than queries, because the "
                f"context sequence follows the queries in the input; got input shape {tuple(in_shape)}."
            )
        if in_shape[1] % self.heads or in_shape[1] < 1:
            raise InvalidValueError(
                f"CrossAttention(heads={self.heads}) needs a feature size (last axis) that is a multiple of heads; "
                f"got input shape {tuple(in_shape)}."
            )
        return self.queries, in_shape[1]

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        d = self.out_shape(in_shape)[1]
        square, biases = ParamSpec((d, d), self.init), {"bq": d, "b": 2 * d, "bo": d}
        specs = {"Wq": square, "W": ParamSpec((d, 2 * d), BlockwiseInitializer(self.init, 2)), "Wo": square}
        return specs | ({name: ParamSpec((n,), Zeros()) for name, n in biases.items()} if self.bias else {})

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample of the projections and attention, including padded positions.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        (t, d), keys = self.out_shape(in_shape), in_shape[0] - self.queries
        per_query = estimate_dot_product_cost(t * d, d, self.bias)  # of the query projection, and of the output's
        projections = per_query.in_parallel_with(estimate_dot_product_cost(2 * keys * d, d, self.bias))
        inner = estimate_attention_cost(self.heads, t, keys, d).in_series_with(per_query)
        between = 2 * (2 * t + 2 * keys) * d + 4 * self.heads * t * keys
        return add_memory_cost(self, in_shape, projections.in_series_with(inner).in_series_with(Cost(moved=between)))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _CrossAttentionCache]:
        if x.ndim != 3 or x.shape[2] != len(p["Wo"]):
            raise InvalidValueError(f"CrossAttention expects x of shape (N, T, {len(p['Wo'])}); got {x.shape}.")
        t, _ = self.out_shape(x.shape[1:])
        mask = find_unmasked_steps(x, self.mask_value)
        query_mask, key_mask = (None, None) if mask is None else (mask[:, :t], mask[:, t:])
        query_input, context = (np.ascontiguousarray(part, p["W"].dtype) for part in (x[:, :t], x[:, t:]))
        q = apply_linear(flatten_leading_axes(query_input), p["Wq"], p.get("bq"))
        kv = apply_linear(flatten_leading_axes(context), p["W"], p.get("b"))
        joined = np.empty_like(q)
        (query_heads, out), (k, v) = self._split_heads(query_input, q, joined), self._split_heads(context, kv)
        P = attention(query_heads, k, v, key_mask, False, out)
        y = apply_linear(joined, p["Wo"], p.get("bo")).reshape(query_input.shape)
        cache = _CrossAttentionCache(query_input, context, q, kv, P, joined, query_mask)
        return fill_masked_steps(y, query_mask, self.mask_value), cache

    def backward(self, p: Params, cache: _CrossAttentionCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        query_input, context, q, kv, P, joined, query_mask = cache
        drows = flatten_leading_axes(fill_masked_steps(dy, query_mask, 0))
        dq, dkv = np.empty_like(q), np.empty_like(kv)
        query_heads, dout, d_query = self._split_heads(query_input, q, matmul(drows, p["Wo"].T), dq)
        k, v, dk, dv = self._split_heads(context, kv, dkv)
        attention_grad(query_heads, k, v, P, dout, d_query, dk, dv)
        query_rows = flatten_leading_axes(query_input)
        context_rows = flatten_leading_axes(context)
        for name, rows, d in (("q", query_rows, dq), ("", context_rows, dkv), ("o", joined, drows)):
            add_product_to_gradient(get_accumulator(g, f"W{name}"), rows.T, d)
            if self.bias:
                g[f"b{name}"] += d.sum(axis=0)
        if not ctx.dx:
            return dy
        parts = matmul(dq, p["Wq"].T).reshape(query_input.shape), matmul(dkv, p["W"].T).reshape(context.shape)
        return np.concatenate(parts, axis=1)

    def _split_heads(self, sequences: Array, *arrays: Array) -> list[Array]:
        """Split query, key or value projections into attention heads, without copying.

        `sequences` supplies the shape (batch, time, width). Each returned view is (batch, heads, time, width / heads).
        """
        return [part for rows in arrays for part in split_heads(rows, sequences.shape, self.heads)]
