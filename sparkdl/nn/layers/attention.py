"""Self-attention and positional encoding for sequences of shape (N, T, D)."""

from __future__ import annotations

import functools
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, compute_reduction_depth, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, add_product_to_gradient, get_accumulator
from sparkdl.nn.initializers import BlockwiseInitializer, GlorotUniform, RandomNormal, Zeros
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.window import check_sequence_shape, fill_masked_steps, find_unmasked_steps
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.int8 import apply_linear
from sparkdl.ops.matmul import matmul
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.scratch import allocate_aligned


class _AttentionCache(NamedTuple):
    x: Array  # (N T, D)
    qkv: Array  # (3, N, h, T, d), a view of (N, T, 3, h, d)
    P: Array  # (N, h, T, T)
    y: Array  # the heads' outputs side by side (N T, D)
    keep: Array | None


@dataclass(frozen=True)
class MultiHeadAttention(Layer):
    """Multi-head scaled dot-product self-attention (Vaswani et al. 2017).

    With `q, k, v = split(x W + b)`, each head computes `softmax(q k^T / sqrt(D / heads)) v`. The concatenated heads are
    projected by Wo and bo.

    Shapes: input and output (N, T, D); parameters W (D, 3 D), b (3 D,), Wo (D, D), bo (D,).

    Args:
        heads: Number of attention heads. It must divide D.
        causal: Whether each position attends only to itself and earlier positions.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        bias: Whether to add a learned bias.
        init: Initializer for the weights.
    """

    heads: int
    causal: bool = False
    mask_value: float | None = None
    bias: bool = True
    init: Initializer = GlorotUniform()

    def __post_init__(self) -> None:
        check_positive("MultiHeadAttention", "heads", self.heads)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence_shape("MultiHeadAttention", in_shape)
        if in_shape[1] % self.heads or in_shape[1] < 1:
            raise InvalidValueError(
                f"MultiHeadAttention(heads={self.heads}): the feature size (last axis) must be a multiple of heads; "
                f"got input shape {tuple(in_shape)}."
            )
        return in_shape

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        d = self.out_shape(in_shape)[1]
        specs = {"W": ParamSpec((d, 3 * d), BlockwiseInitializer(self.init, 3)), "Wo": ParamSpec((d, d), self.init)}
        if self.bias:
            specs |= {"b": ParamSpec((3 * d,), Zeros()), "bo": ParamSpec((d,), Zeros())}
        return specs

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample of the projections and attention, including padded positions.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        t, d = self.out_shape(in_shape)
        inner = estimate_attention_cost(self.heads, t, t, d)
        qkv = estimate_dot_product_cost(3 * t * d, d, self.bias)
        outer = qkv.in_series_with(inner).in_series_with(estimate_dot_product_cost(t * d, d, self.bias))
        between = 2 * 4 * t * d + 4 * self.heads * t * t  # q, k, v and y, scores and weights, written and read
        return add_memory_cost(self, in_shape, outer.in_series_with(Cost(moved=between)))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _AttentionCache]:
        keep = find_unmasked_steps(x, self.mask_value)
        y, cache = self.forward_with_mask(p, x, keep, ctx)
        return fill_masked_steps(y, keep, self.mask_value), cache

    def forward_with_mask(
        self, p: Params, x: Array, keep: Array | None, ctx: Ctx | None = None
    ) -> tuple[Array, _AttentionCache]:
        """Compute self-attention with an explicit padding mask, instead of deriving the mask from `mask_value`.

        Under tensor parallelism a worker holds only some heads, so W may be (D, 3 k) and Wo (k, D) with k < D.

        Args:
            p: The layer's parameter arrays, by name.
            x: Input sequences (N, T, D).
            keep: Mask (N, T) that is False at padding, or None to attend to all steps.
            ctx: Not used.

        Returns:
            The output, with the shape of x, and a cache of the values that the backward pass needs.

        Raises:
            ValueError: If x does not have the shape (N, T, D).
        """
        if x.ndim != 3 or x.shape[2] != p["Wo"].shape[1]:
            raise InvalidValueError(f"MultiHeadAttention expects x of shape (N, T, {p['Wo'].shape[1]}); got {x.shape}.")
        n, t, d = x.shape
        inner = (n, t, len(p["Wo"]))
        rows = np.ascontiguousarray(x, p["W"].dtype).reshape(n * t, d)
        qkv = self._split_heads(apply_linear(rows, p["W"], p.get("b")), inner)
        joined = allocate_aligned((n * t, inner[2]), rows.dtype)
        P = attention(qkv[0], qkv[1], qkv[2], keep, self.causal, self._split_heads(joined, inner)[0])
        y = apply_linear(joined, p["Wo"], p.get("bo"))
        return y.reshape(x.shape), _AttentionCache(rows, qkv, P, joined, keep)

    def backward(self, p: Params, cache: _AttentionCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, qkv, P, joined, keep = cache
        n, t, d = dy.shape
        inner = (n, t, joined.shape[1])
        drows = fill_masked_steps(dy, keep, 0).reshape(n * t, d)
        add_product_to_gradient(get_accumulator(g, "Wo"), joined.T, drows)
        dqkv = allocate_aligned((n * t, 3 * inner[2]), x.dtype)
        dheads, (dq, dk, dv) = self._split_heads(matmul(drows, p["Wo"].T), inner)[0], self._split_heads(dqkv, inner)
        attention_grad(qkv[0], qkv[1], qkv[2], P, dheads, dq, dk, dv, causal=self.causal)
        add_product_to_gradient(get_accumulator(g, "W"), x.T, dqkv)
        for name, rows in (("bo", drows), ("b", dqkv)):
            if name in p:
                g[name] += channel_sum(rows)
        if not ctx.dx:
            return dy
        return matmul(dqkv, p["W"].T).reshape(dy.shape)

    def _split_heads(self, projections: Array, shape: Shape) -> Array:
        """Split concatenated projections, such as query, key and value, into attention heads.

        Shapes: (batch * time, projections * width) -> (projections, batch, heads, time, width / heads).
        """
        return split_heads(projections, shape, self.heads)


def split_heads(rows: Array, shape: Shape, heads: int) -> Array:
    """Split concatenated projections, such as query, key and value, into attention heads, without copying.

    `shape` is (batch, time, width). The input (batch * time, projections * width) is viewed as (projections, batch,
    heads, time, width / heads).
    """
    n, t, d = shape
    return rows.reshape(n, t, rows.shape[1] // d, heads, d // heads).transpose(2, 0, 3, 1, 4)


def estimate_attention_cost(heads: int, queries: int, keys: int, width: int) -> Cost:
    """Return the cost of attention without projections: scaled scores, softmax and weighted sums.

    `queries` and `keys` are sequence lengths, and `width` is the total size of all heads.
    """
    rows = heads * queries
    products = estimate_dot_product_cost(rows * keys, width // heads, bias=False)
    scores = products.in_series_with(Cost(work=rows * keys, depth=1))
    softmax = Cost(work=rows * (5 * keys - 2), depth=2 * compute_reduction_depth(keys) + 3)
    return scores.in_series_with(softmax).in_series_with(estimate_dot_product_cost(queries * width, keys, bias=False))


@dataclass(frozen=True)
class PositionalEncoding(Layer):
    """Adds a position vector to each step of a sequence: `y_t = x_t + P_t`.

    By default P is sinusoidal: `P[t, 2i] = sin(t / 10000^(2i / D))`, with cosines at odd indices (Vaswani et al. 2017).

    Shapes: input and output (N, T, D).

    Args:
        learned: Whether P (T, D) is a trainable parameter instead. This fixes the sequence length.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        init: Initializer for a learned P.
    """

    learned: bool = False
    mask_value: float | None = None
    init: Initializer = RandomNormal(0.02)

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence_shape("PositionalEncoding", in_shape)
        return in_shape

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"P": ParamSpec(self.out_shape(in_shape), self.init)} if self.learned else {}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array | None, slice]]:
        check_sequence_shape("PositionalEncoding", x.shape[1:])
        start, length = ctx.trimmed or (0, x.shape[1])
        P = p["P"] if self.learned else build_sinusoidal_encodings(length, x.shape[2])
        if P.shape != (length, x.shape[2]):
            raise InvalidValueError(
                f"PositionalEncoding learned positions for {P.shape}; got x of shape {x.shape}. "
                "The input must have the same sequence length and width."
            )
        keep = find_unmasked_steps(x, self.mask_value)
        steps = slice(start, start + x.shape[1])
        y = x + (P[steps] if self.learned else P[steps].astype(x.dtype))
        return fill_masked_steps(y, keep, self.mask_value), (keep, steps)

    def backward(self, p: Params, cache: tuple[Array | None, slice], dy: Array, g: Grads, ctx: Ctx) -> Array:
        keep, steps = cache
        dx = fill_masked_steps(dy, keep, 0)
        if self.learned:
            g["P"][steps] += dx.sum(axis=0)
        return dx


@functools.lru_cache(maxsize=8)
def build_sinusoidal_encodings(steps: int, width: int) -> Array:
    """Return the read-only sinusoidal position encodings, of shape (steps, width)."""
    angle = np.arange(steps)[:, None] / 10_000 ** (np.arange(0, width, 2) / width)
    P = np.empty((steps, width))
    P[:, ::2], P[:, 1::2] = np.sin(angle), np.cos(angle[:, : width // 2])
    P.flags.writeable = False
    return P
