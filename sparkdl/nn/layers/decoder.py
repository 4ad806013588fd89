"""A causal transformer of the Llama and Qwen families, which computes the loss of each token of an answer."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.fields import check_positive
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec
from sparkdl.nn.layers.encoders import EMBEDDING_INIT
from sparkdl.nn.layers.layer_norm import RMSNorm
from sparkdl.nn.layers.packed_transformer import NO_POOLING, PackedTransformer, TransformerPass
from sparkdl.nn.layers.text_readers import TOKEN_TABLE
from sparkdl.ops.activation import gate_halves, gate_halves_grad
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.embedding import embed_grad
from sparkdl.ops.matmul import matmul
from sparkdl.ops.rotary import compute_frequencies, rotate_halves
from sparkdl.ops.vocabulary import iter_token_losses

HEAD_NORMS = ("query_norm", "key_norm")


@dataclass(frozen=True, kw_only=True)
class TextDecoder(PackedTransformer):
    """A language model with RMSNorm, rotary positions, grouped-query attention and SwiGLU (Touvron et al. 2023).

    The input holds token IDs plus one, followed by zeros. A negative ID marks a token of an answer. The output is the
    cross-entropy of each such token, given the tokens before it, and 0 elsewhere. Leading tokens that the samples have
    in common, such as a system prompt, are computed once. The arguments `width`, `depth`, `heads`, `hidden`, `eps`,
    `dropout` and `lora_rank` are those of `PackedTransformer`.

    Shapes: input and output (N, L).

    Args:
        vocabulary: Number of tokens in the vocabulary.
        key_heads: Number of heads of the keys and the values. It must divide `heads`.
        head_size: Even size of each head.
        positions: Most tokens of a sample.
        rotary_base: Base of the rotary frequencies.
        rotary_scaling: Llama 3's factor, low and high frequency factors, and original length, if any.
        qkv_bias: Whether the queries, keys and values have a bias, as in Qwen2.
        head_norms: Whether each head of the queries and keys is normalized, as in Qwen3.
        tied: Whether the output layer is the table of token embeddings.
    """

    pre_norm = True
    skips_padding = True
    has_outliers = True

    vocabulary: int
    key_heads: int
    head_size: int
    positions: int = 2048
    rotary_base: float = 10_000.0
    rotary_scaling: tuple[float, ...] = ()
    qkv_bias: bool = False
    head_norms: bool = False
    tied: bool = True
    eps: float = 1e-6
    # The options of encoders do not apply.
    activation: str = field(default="gelu", init=False, repr=False)
    pooling: str = field(default=NO_POOLING, init=False, repr=False)
    normalize: bool = field(default=False, init=False, repr=False)
    relative_bias: bool = field(default=False, init=False, repr=False)
    prompt_tokens: int = field(default=0, init=False, repr=False)
    head: Layer | None = field(default=None, init=False, repr=False)
    output_dim: int = field(default=0, init=False, repr=False)

    def _check_heads(self) -> None:
        for name in ("vocabulary", "key_heads", "head_size"):
            check_positive("TextDecoder", name, getattr(self, name))
        if self.heads % self.key_heads or self.head_size % 2:
            raise InvalidValueError(
                f"TextDecoder: heads must be a multiple of key_heads, and head_size even; got heads={self.heads}, "
                f"key_heads={self.key_heads} and head_size={self.head_size}."
            )

    @property
    def norm_layer(self) -> Layer:
        return RMSNorm(self.eps)

    @property
    def dense_weight_shapes(self) -> dict[str, tuple[int, int]]:
        d, queries, keys = self.width, self.heads * self.head_size, self.key_heads * self.head_size
        shapes = {"qkv": (d, queries + 2 * keys), "out": (queries, d), "up": (d, 2 * self.hidden)}
        shapes["down"] = self.hidden, d
        return {f"block_{i}/{name}": shape for i in range(self.depth) for name, shape in shapes.items()}

    def out_shape(self, in_shape: Shape) -> Shape:
        return (self._compute_max_tokens_per_sample(in_shape),)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = super().declare_params(in_shape)
        if self.head_norms:
            (gamma,) = self.norm_layer.declare_params((self.head_size,)).values()
            specs |= {f"block_{i}/{name}/gamma": gamma for i in range(self.depth) for name in HEAD_NORMS}
        if not self.tied:
            specs["head/E"] = ParamSpec((self.vocabulary, self.width), EMBEDDING_INIT)
        return specs

    def get_output_table(self, p: Params) -> Array:
        """Return the embeddings (V, D) whose products with a state are its logits, or their gradient."""
        return np.asarray(p["tokens"]["E"][1:] if self.tied else p["head"]["E"])

    def _has_bias(self, path: str) -> bool:
        return self.qkv_bias and path.endswith("qkv")

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        return DecoderPass(self, x, ctx)

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        if len(in_shape) != 1 or in_shape[0] > self.positions:
            raise InvalidValueError(
                f"TextDecoder expects samples of up to {self.positions} tokens; got shape {tuple(in_shape)}."
            )
        return in_shape[0]

    def _count_tokens(self, x: Array) -> Array:
        return np.asarray(np.count_nonzero(x, axis=1))

    def _declare_embedding_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {TOKEN_TABLE: ParamSpec((self.vocabulary + 1, self.width), EMBEDDING_INIT)}

    def _embed_tokens(self, p: Params, x: Array) -> Array:
        return np.asarray(p["tokens"]["E"][abs(x[x != 0]).astype(np.intp)])

    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> None:
        if needs_gradient(g["tokens"], "E"):
            embed_grad(g["tokens"]["E"], abs(x[x != 0]).astype(np.intp), dh)


class DecoderPass(TransformerPass):
    """Runs a decoder on the samples `x`. Only attention sees the copies of their common prefix."""

    net: TextDecoder

    def __init__(self, net: TextDecoder, x: Array, ctx: Ctx, first_positions: Array | int = 0) -> None:
        super().__init__(net, np.count_nonzero(x, axis=1), ctx)
        samples, steps = np.nonzero(x)
        ids = x[samples, steps].astype(np.intp)
        answers = np.flatnonzero((ids < 0) & (steps > 0))
        common = np.logical_and.accumulate(((x == x[0]) & (x > 0)).all(axis=0)).sum()
        self.prefix = max(0, int(common) - 1)  # the last common token may predict an answer
        is_own = (samples == 0) | (steps >= self.prefix)
        self.own = np.flatnonzero(is_own)  # the tokens that are computed
        self.sources = np.where(is_own, np.cumsum(is_own) - 1, steps)  # each token's row among those
        self.predicting = self.sources[answers - 1]
        self.targets = -ids[answers] - 1
        self.outputs = samples[answers], steps[answers]
        frequencies = compute_frequencies(net.head_size, net.rotary_base, net.rotary_scaling)
        angles = np.outer((steps + first_positions)[is_own], np.tile(frequencies, 2))[:, None, None]
        self.turns = np.array([np.cos(angles), np.sin(angles)])

    def locate_outputs(self, rows: Array) -> tuple[Array, ...]:
        return rows[self.outputs[0]], self.outputs[1]

    def forward(self, p: Params, h: Array) -> Array:
        return super().forward(p, h[self.own])

    def backward(self, p: Params, dy: Array, g: Grads, lowest: int | None) -> Array | None:
        d = super().backward(p, dy, g, lowest)
        return None if d is None else self._scatter(d, self.own)

    def _scatter(self, values: Array, tokens: Array) -> Array:
        """Return a row for every token of every sample, which is zero except for the `tokens`."""
        rows = np.zeros((len(self.sources), *values.shape[1:]), values.dtype)
        rows[tokens] = values
        return rows

    def _list_kept_tokens(self, block: int) -> Array | slice:
        return self.predicting if block == self.net.depth - 1 else slice(None)

    def _apply_mlp(self, p: Params, x: Array) -> Array:
        joined = self._apply_dense(p["up"], x)
        self._save_for_backward(joined)
        return self._apply_dense(p["down"], gate_halves(joined))

    def _backprop_mlp(self, p: Params, dy: Array, g: Grads) -> Array:
        d = self._backprop_dense(p["down"], dy, g["down"])
        return self._backprop_dense(p["up"], gate_halves_grad(self.tape.pop(), d), g["up"])

    def _split_kinds(self, heads: Array) -> list[Array]:
        """Return views of the queries, keys and values in (T, heads + 2 key_heads, d)."""
        first_value = self.net.heads + self.net.key_heads
        return [heads[:, : self.net.heads], heads[:, self.net.heads : first_value], heads[:, first_value:]]

    def _rotate(self, heads: Array, direction: int) -> None:
        """Turn the queries and the keys by the angles of their positions, in place."""
        cos, sin = self.turns = self.turns.astype(heads.dtype, copy=False)
        turned = heads[:, None, : -self.net.key_heads]
        turned[...] = rotate_halves(turned, cos, direction * sin)

    def _apply_attention(self, p: Params, x: Array, kept: Array | slice) -> Array:
        heads = self._apply_dense(p["qkv"], x).reshape(len(x), -1, self.net.head_size)
        for name, part in zip(HEAD_NORMS * self.net.head_norms, self._split_kinds(heads), strict=False):
            part[...] = self._apply_layer(self.norm, p[name], part.copy())
        self._rotate(heads, 1)
        joined = self._attend(*self._split_kinds(heads[self.sources]))[self.own[kept]]
        return self._apply_dense(p["out"], joined.reshape(len(joined), self.net.heads * self.net.head_size))

    def _attend(self, q: Array, k: Array, v: Array) -> Array:
        """Return the results (T, heads, d) of causal attention over whole samples."""
        k, v = (np.repeat(each, self.net.heads // self.net.key_heads, axis=1) for each in (k, v))
        y = np.empty(q.shape, q.dtype)
        weights = [
            attention(queries, keys, values, None, True, out, for_backward=self.ctx.keep)
            for queries, keys, values, out in self._iter_groups(q, k, v, y)
        ]
        self._save_for_backward((q, k, v, weights))
        return y

    def _backprop_attention(self, p: Params, dy: Array, g: Grads, kept: Array | slice) -> Array:
        net = self.net
        djoined = self._backprop_dense(p["out"], dy, g["out"]).reshape(len(dy), net.heads, net.head_size)
        q, k, v, weights = self.tape.pop()
        dq, dk, dv = np.empty((3, *q.shape), q.dtype)
        groups = self._iter_groups(q, k, v, self._scatter(djoined, self.own[kept]), dq, dk, dv)
        for P, (queries, keys, values, dout, dqueries, dkeys, dvalues) in zip(weights, groups, strict=True):
            attention_grad(queries, keys, values, P, dout, dqueries, dkeys, dvalues, causal=True)
        dk, dv = (each.reshape(len(q), net.key_heads, -1, net.head_size).sum(axis=2) for each in (dk, dv))
        whole = np.concatenate([dq, dk, dv], axis=1)
        dheads = whole[self.own]
        for start in self.starts[1:]:
            dheads[: self.prefix] += whole[start : start + self.prefix]
        self._rotate(dheads, -1)
        for name, part in reversed([*zip(HEAD_NORMS * net.head_norms, self._split_kinds(dheads), strict=False)]):
            part[...] = self._backprop_layer(self.norm, p[name], part.copy(), g[name])
        return dheads.reshape(len(dheads), -1)

    def _iter_groups(self, *arrays: Array) -> Iterator[list[Array]]:
        """For each length, yield views (samples, heads, length, d) of arrays (T, heads, d)."""
        start = 0
        for length, count in self.groups:
            rows = slice(start, start + count * length)
            yield [each[rows].reshape(count, length, *each.shape[1:]).transpose(0, 2, 1, 3) for each in arrays]
            start = rows.stop

    def _apply_head(self, p: Params, y: Array) -> Array:
        """Return the loss of each answer token. Its gradient is computed now, which spares storing the logits."""
        table = self.net.get_output_table(p)
        losses, dy = np.empty(len(y), y.dtype), np.empty_like(y)
        for rows, losses[rows], dz in iter_token_losses(y, table, self.targets):
            if self.ctx.keep:
                matmul(dz, table, dy[rows])
        self._save_for_backward((y, dy))
        return losses

    def _backprop_head(self, p: Params, dy: Array, g: Grads) -> Array:
        y, unit = self.tape.pop()
        if needs_gradient(g["tokens" if self.net.tied else "head"], "E"):
            dtable = self.net.get_output_table(g)
            for rows, _, dz in iter_token_losses(y, self.net.get_output_table(p), self.targets):
                dtable += matmul(dz.T, y[rows] * dy[rows, None])
        return np.asarray(unit * dy[:, None])
