"""Attention of one sequence to another."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, sums_of_products
from sparkdl.nn.gradients import add_product, place
from sparkdl.nn.initializers import GlorotUniform, SideBySide, Zeros
from sparkdl.nn.layer import Ctx, Grads, Initializer, Layer, Params, ParamSpec, priced
from sparkdl.nn.layers._window import check_sequence, counted, marked, positive
from sparkdl.nn.layers.attention import attending_cost, by_head
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.int8 import product
from sparkdl.ops.matmul import matmul

__all__ = ["CrossAttention"]


class _Cache(NamedTuple):
    asking: Array  # (N, Tq, D)
    told: Array  # (N, Tk, D)
    q: Array  # (N Tq, D)
    kv: Array  # (N Tk, 2 D)
    P: Array  # (N, h, Tq, Tk)
    y: Array  # the heads' outputs side by side (N Tq, D)
    keep: Array | None  # of the queries (N, Tq)


@dataclass(frozen=True)
class CrossAttention(Layer):
    """The first `queries` steps of x attend to all others (Vaswani et al. 2017): x (N, Tq + Tk, D) -> y (N, Tq, D).

        q = x_q Wq + bq,   k, v = the halves of x_k W + b,   P = softmax(q k^T / sqrt(D / heads)),   y = (P v) Wo + bo

    In a `Graph` two sequences of one width come together by merge = "append", the asking one first. Wq, Wo (D, D),
    W (D, 2 D), bq, bo (D,), b (2 D,); biases are absent unless `bias`. Steps that equal `mask_value` do not count:
    nothing attends to them, and as queries they stay what they are.
    """

    heads: int
    queries: int
    mask_value: float | None = None
    bias: bool = True
    init: Initializer = GlorotUniform()

    def __post_init__(self) -> None:
        positive("CrossAttention", "heads", self.heads)
        positive("CrossAttention", "queries", self.queries)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence("CrossAttention", in_shape)
        if in_shape[0] <= self.queries or in_shape[1] % self.heads or in_shape[1] < 1:
            raise InvalidValueError(
                f"CrossAttention(heads={self.heads}, queries={self.queries}) needs more steps than queries, and a "
                f"width that is a multiple of heads; samples are {tuple(in_shape)}."
            )
        return self.queries, in_shape[1]

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        d = self.out_shape(in_shape)[1]
        square, biases = ParamSpec((d, d), self.init), {"bq": d, "b": 2 * d, "bo": d}
        specs = {"Wq": square, "W": ParamSpec((d, 2 * d), SideBySide(self.init, 2)), "Wo": square}
        return specs | ({name: ParamSpec((n,), Zeros()) for name, n in biases.items()} if self.bias else {})

    def cost(self, in_shape: Shape) -> Cost:
        """Projections, attention, the last projection; no step is left out."""
        (t, d), keys = self.out_shape(in_shape), in_shape[0] - self.queries
        projections = sums_of_products(t * d, d, self.bias).beside(sums_of_products(2 * keys * d, d, self.bias))
        inner = attending_cost(self.heads, t, keys, d).then(sums_of_products(t * d, d, self.bias))
        between = 2 * (2 * t + 2 * keys) * d + 4 * self.heads * t * keys
        return priced(self, in_shape, projections.then(inner).then(Cost(moved=between)))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _Cache]:
        if x.ndim != 3 or x.shape[2] != len(p["Wo"]):
            raise InvalidValueError(f"CrossAttention expects x of shape (N, T, {len(p['Wo'])}); got {x.shape}.")
        t, _ = self.out_shape(x.shape[1:])
        counts = counted(x, self.mask_value)
        asked, heard = (None, None) if counts is None else (counts[:, :t], counts[:, t:])
        asking, told = (np.ascontiguousarray(part, p["W"].dtype) for part in (x[:, :t], x[:, t:]))
        q, kv = product(_flat(asking), p["Wq"], p.get("bq")), product(_flat(told), p["W"], p.get("b"))
        joined = np.empty_like(q)
        (by_query, out), (k, v) = self._heads(asking, q, joined), self._heads(told, kv)
        P = attention(by_query, k, v, heard, False, out)
        y = product(joined, p["Wo"], p.get("bo")).reshape(asking.shape)
        return marked(y, asked, self.mask_value), _Cache(asking, told, q, kv, P, joined, asked)

    def backward(self, p: Params, cache: _Cache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        asking, told, q, kv, P, joined, asked = cache
        drows = _flat(marked(dy, asked, 0))
        dq, dkv = np.empty_like(q), np.empty_like(kv)
        by_query, dout, d_query = self._heads(asking, q, matmul(drows, p["Wo"].T), dq)
        k, v, dk, dv = self._heads(told, kv, dkv)
        attention_grad(by_query, k, v, P, dout, d_query, dk, dv)
        for name, rows, d in (("q", _flat(asking), dq), ("", _flat(told), dkv), ("o", joined, drows)):
            add_product(place(g, f"W{name}"), rows.T, d)
            if self.bias:
                g[f"b{name}"] += d.sum(axis=0)
        if not ctx.dx:
            return dy
        parts = matmul(dq, p["Wq"].T).reshape(asking.shape), matmul(dkv, p["W"].T).reshape(told.shape)
        return np.concatenate(parts, axis=1)

    def _heads(self, like: Array, *arrays: Array) -> list[Array]:
        """Arrays (N T, K D) as K by head each, (N, heads, T, D / heads), where like is (N, T, D)."""
        return [part for rows in arrays for part in by_head(rows, like.shape, self.heads)]


def _flat(x: Array) -> Array:
    """(N, T, D) -> (N T, D)."""
    return x.reshape(x.shape[0] * x.shape[1], x.shape[2])
