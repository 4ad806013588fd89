"""The forward and the backward pass of a packed transformer: its blocks, its pooling and its head."""

from __future__ import annotations

import math
from typing import Any, cast

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.containers.fusion import _GELUInPlace, _ReLUInPlace
from sparkdl.nn.gradients import Grads, add_gradient, add_product_to_gradient, get_accumulator, needs_gradient
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.dropout import Dropout, draw_dropout_mask
from sparkdl.nn.layers.packed_attention import BiasedAttention, DisentangledAttention, start_attention
from sparkdl.nn.layers.transformer_options import ACTIVATIONS, HEAD_NORMS, LORA_SCALE, NO_POOLING, TransformerOptions
from sparkdl.ops.activation import gate_halves, gate_halves_grad
from sparkdl.ops.dropout import apply_dropout
from sparkdl.ops.embedding import embed_grad
from sparkdl.ops.int8 import apply_linear
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.rotary import compute_frequencies, rotate_halves

SINGLE_TOKEN_POOLINGS = ("cls", "lasttoken")
# An MLP's hidden activations and their gradient are new arrays, which these layers overwrite.
_FUSED_ACTIVATIONS = ACTIVATIONS | {
    "gelu": _GELUInPlace(overwrite_grad=True),
    "relu": _ReLUInPlace(overwrite_grad=True),
}
MIN_NORM = 1e-12


class TransformerPass:
    """Runs a transformer forward and backward on part of a batch: non-empty sequences sorted by length.

    Each forward step pushes what its gradient needs onto `tape`, and the backward steps pop in reverse order. A
    normalization or a projection is applied if the parameters have one of its name.
    """

    def __init__(self, net: TransformerOptions, lengths: Array, ctx: Ctx) -> None:
        self.net, self.lengths, self.ctx = net, lengths, ctx
        self.starts = np.cumsum(lengths) - lengths
        self.positions = np.arange(lengths.sum()) - np.repeat(self.starts, lengths)  # of the tokens that are computed
        self.owners = np.repeat(np.arange(len(lengths)), lengths)  # the sequence of each of those tokens
        self.attention = start_attention(net, lengths, ctx.keep)
        self.norm = net.norm_layer
        self.dropout = Dropout(net.dropout)
        self.streams = list[Ctx]()  # if there are several, each draws the dropout masks of one sequence
        self.activation = _FUSED_ACTIVATIONS[net.activation]
        self.tape = list[Any]()
        self.turns = dict[float, Array]()  # the cosines and sines of the positions, by rotary base
        self.distances: Array | None = None  # DeBERTa's embeddings, or in the backward pass their gradient

    def locate_outputs(self, rows: Array) -> tuple[Array, ...]:
        """Return the index of this pass's outputs in the batch's output. `rows` are the sequences' batch positions."""
        return (rows,) if self.net.pooling != NO_POOLING else (np.repeat(rows, self.lengths), self.positions)

    def forward(self, p: Params, h: Array) -> Array:
        """Run the transformer blocks on the token embeddings `h` (tokens, width). Return one vector per sequence."""
        self._embed_distances(p)
        h = self._normalize(p, "embedding_norm" if self.net.pre_norm else "norm", _scale(h, self.net.embedding_scale))
        h = self._apply_dropout(h)
        if "projection" in p:
            h = self._apply_dense(p["projection"], h)
        for i in range(self.net.depth):
            block = p[f"block_{i}"]
            y = self._apply_attention(block, self._normalize(block, "norm1", h, self.net.pre_norm), i)
            h = self._add_residual(block, "norm1", y, h[self.list_kept_tokens(i)])
            h = self._apply_cross_attention(block, h)
            y = self._apply_mlp(block, self._normalize(block, "norm2", h, self.net.pre_norm))
            h = self._add_residual(block, "norm2", y, h)
        return self._apply_head(p, self._pool_tokens(self._normalize(p, "norm", h, self.net.pre_norm)))

    def backward(self, p: Params, dy: Array, g: Grads, lowest: int | None) -> Array | None:
        """Backpropagate through the transformer, adding parameter gradients to `g` in place.

        Return the gradient of the token embeddings (tokens, width), or None after stopping at the block `lowest`.
        """
        pre_norm = self.net.pre_norm
        if self.net.relative_bias:  # with which the attention weights of long sequences are computed again
            self._embed_distances(p)
        self._zero_distance_gradients(g, dy.dtype)
        d = self._backprop_norm(p, "norm", self._backprop_pooling(self._backprop_head(p, dy, g)), g, pre_norm)
        for i in reversed(range(lowest or 0, self.net.depth)):
            block, grads = p[f"block_{i}"], g[f"block_{i}"]
            d, skip = self._backprop_residual(block, "norm2", d, grads)
            d = self._backprop_norm(block, "norm2", self._backprop_mlp(block, d, grads), grads, pre_norm)
            d += skip
            d = self._backprop_cross_attention(block, d, grads)
            d, skip = self._backprop_residual(block, "norm1", d, grads)
            is_last = i == lowest and not (pre_norm and "norm1" in block and needs_gradient(grads, "norm1"))
            d = self._backprop_attention(block, d, grads, i, needs_dx=not is_last)
            if is_last:
                break
            d = self._backprop_norm(block, "norm1", d, grads, pre_norm)
            d[self.list_kept_tokens(i)] += skip
        if lowest is not None:
            return None
        if "projection" in p:
            d = self._backprop_dense(p["projection"], d, g["projection"])
        d = self._backprop_layer(self.dropout, {}, d, {})
        d = self._backprop_norm(p, "embedding_norm" if pre_norm else "norm", d, g)
        self._backprop_distances(p, g)
        return _scale(d, self.net.embedding_scale)

    def _apply_cross_attention(self, p: Params, h: Array) -> Array:
        """Apply the sublayer that attends to an encoder's outputs, with its residual. This transformer has none."""
        return h

    def _backprop_cross_attention(self, p: Params, d: Array, g: Grads) -> Array:
        return d

    def _embed_distances(self, p: Params) -> None:
        """Look up the relative position biases or embeddings, which all blocks share."""
        if isinstance(attention := self.attention, BiasedAttention):
            attention.bias = np.asarray(p["relative_bias"]).T.take(attention.bucket_distances(), axis=1)
        elif isinstance(attention, DisentangledAttention):
            self.distances = self._normalize(p, "distance_norm", p["distances"][attention.bucket_distances()])

    def _zero_distance_gradients(self, g: Grads, dtype: np.dtype[Any]) -> None:
        longest = self.attention.longest
        if isinstance(self.attention, BiasedAttention) and needs_gradient(g, "relative_bias"):
            self.attention.dbias = np.zeros((self.net.heads, 2 * longest - 1), dtype)
        elif self.net.distance_buckets:
            self.distances = np.zeros((2 * longest - 1, self.net.width), dtype)

    def _backprop_distances(self, p: Params, g: Grads) -> None:
        if isinstance(attention := self.attention, BiasedAttention) and attention.dbias is not None:
            embed_grad(g["relative_bias"], attention.bucket_distances(), attention.dbias.T)
        elif isinstance(attention, DisentangledAttention):
            d = self._backprop_norm(p, "distance_norm", cast(Array, self.distances), g)
            embed_grad(g["distances"], attention.bucket_distances(), d)

    def list_kept_tokens(self, block: int) -> Array | slice:
        """Return the tokens whose outputs a block must compute. The last block computes only those that are pooled."""
        if block < self.net.depth - 1 or self.net.pooling not in SINGLE_TOKEN_POOLINGS:
            return slice(None)
        skipped = np.minimum(self.net.prompt_tokens, self.lengths - 1)
        return np.asarray(self.starts + (skipped if self.net.pooling == "cls" else self.lengths - 1))

    def _normalize(self, p: Params, name: str, h: Array, applies: bool = True) -> Array:
        return self._apply_layer(self.norm, p[name], h) if applies and name in p else h

    def _backprop_norm(self, p: Params, name: str, dy: Array, g: Grads, applies: bool = True) -> Array:
        return self._backprop_layer(self.norm, p[name], dy, g[name]) if applies and name in p else dy

    def _add_residual(self, p: Params, norm: str, y: Array, h: Array) -> Array:
        """Add the output `y` of a sublayer, whose normalization is named `norm`, to the sublayer's input `h`."""
        y = self._apply_dropout(_scale(self._normalize(p, f"output_{norm}", y), self.net.residual_scale))
        y += h
        return self._normalize(p, norm, y, not self.net.pre_norm)

    def _backprop_residual(self, p: Params, norm: str, d: Array, g: Grads) -> tuple[Array, Array]:
        """Return the gradients of a sublayer's output and of the skip connection."""
        skip = self._backprop_norm(p, norm, d, g, not self.net.pre_norm)
        dy = _scale(self._backprop_layer(self.dropout, {}, skip, {}), self.net.residual_scale)
        return self._backprop_norm(p, f"output_{norm}", dy, g), skip

    def _apply_dropout(self, h: Array) -> Array:
        if len(self.streams) <= 1:
            return self._apply_layer(self.dropout, {}, h)
        sequences = zip(self._count_rows(h).tolist(), self.streams, strict=True)
        masks = [draw_dropout_mask(self.dropout.rate, (count, h.shape[1]), ctx) for count, ctx in sequences]
        kept = np.concatenate(cast(list[Array], masks))
        self._save_for_backward(kept)
        return apply_dropout(h, kept, self.dropout.rate)

    def _count_rows(self, h: Array) -> Array:
        """Return each sequence's number of rows in `h`, which holds all tokens or those that the last block keeps."""
        kept = slice(None) if len(h) == len(self.owners) else self.list_kept_tokens(self.net.depth - 1)
        return np.bincount(self.owners[kept], minlength=len(self.lengths))

    def _save_for_backward(self, cache: Any) -> None:
        if self.ctx.keep:
            self.tape.append(cache)

    def _apply_layer(self, layer: Layer, p: Params, x: Array) -> Array:
        y, cache = layer.forward(p, x, self.ctx)
        self._save_for_backward(cache)
        return y

    def _backprop_layer(self, layer: Layer, p: Params, dy: Array, g: Grads) -> Array:
        return layer.backward(p, self.tape.pop(), dy, g, self.ctx)

    def _apply_dense(self, p: Params, x: Array) -> Array:
        """Apply a dense layer with its LoRA adapter and its output scale, if it has them."""
        y = apply_linear(x, p["W"], p.get("b"))
        self._save_for_backward(x)
        if self.net.lora_rank and "lora_A" in p:
            low = LORA_SCALE * matmul(x, p["lora_A"])
            add_matmul(low, p["lora_B"], y)
            self._save_for_backward(low)
        if "scale" in p:
            self._save_for_backward(y)
            return np.asarray(np.multiply(y, p["scale"], out=None if self.ctx.keep else y))
        return y

    def _backprop_dense(self, p: Params, dy: Array, g: Grads, needs_dx: bool = True) -> Array:
        if "scale" in p:
            add_gradient(get_accumulator(g, "scale"), np.einsum("td,td->d", dy, self.tape.pop()))
            dy = dy * p["scale"]
        low = self.tape.pop() if self.net.lora_rank and "lora_A" in p else None
        x = self.tape.pop()
        add_product_to_gradient(get_accumulator(g, "W"), x.T, dy)
        if "b" in p and needs_gradient(g, "b"):
            add_gradient(get_accumulator(g, "b"), channel_sum(dy))
        dx = apply_linear(dy, p["W"].T) if needs_dx else dy
        if low is not None:
            dlow = LORA_SCALE * matmul(dy, p["lora_B"].T)
            add_product_to_gradient(get_accumulator(g, "lora_B"), low.T, dy)
            add_product_to_gradient(get_accumulator(g, "lora_A"), x.T, dlow)
            if needs_dx:
                add_matmul(dlow, p["lora_A"].T, dx)
        return dx

    def _apply_mlp(self, p: Params, x: Array) -> Array:
        z = self._apply_dense(p["up"], x)
        if not self.net.gated:
            return self._apply_dense(p["down"], self._apply_layer(self.activation, {}, z))
        if self.net.activation == "silu":
            self._save_for_backward(z)
            return self._apply_dense(p["down"], gate_halves(z))
        gates = self._apply_layer(self.activation, {}, z[:, : self.net.hidden].copy())
        self._save_for_backward((gates, z))
        return self._apply_dense(p["down"], gates * z[:, self.net.hidden :])

    def _backprop_mlp(self, p: Params, dy: Array, g: Grads) -> Array:
        d = self._backprop_dense(p["down"], dy, g["down"])
        if not self.net.gated:
            dz = self._backprop_layer(self.activation, {}, d, {})
        elif self.net.activation == "silu":
            dz = gate_halves_grad(self.tape.pop(), d)
        else:
            gates, z = self.tape.pop()
            dz = np.hstack([self._backprop_layer(self.activation, {}, d * z[:, self.net.hidden :], {}), d * gates])
        return self._backprop_dense(p["up"], dz, g["up"])

    def _apply_attention(self, p: Params, x: Array, block: int) -> Array:
        size = self.net._head_size
        rows = x if self.distances is None else np.vstack([x, self.distances])
        heads = self._apply_dense(p["qkv"], rows).reshape(len(rows), -1, size)
        for name, part in self._list_normalized_heads(heads):
            part[...] = self._normalize(p, name, part.copy())
        self._rotate_and_scale(heads, block, 1)
        joined = self._attend(heads, self.net.windows[block] if self.net.windows else 0)[self.list_kept_tokens(block)]
        return self._apply_dense(p["out"], joined.reshape(len(joined), self.net.heads * size))

    def _backprop_attention(self, p: Params, dy: Array, g: Grads, block: int, needs_dx: bool) -> Array:
        tokens = len(self.positions)
        djoined = self._backprop_dense(p["out"], dy, g["out"]).reshape(len(dy), self.net.heads, self.net._head_size)
        dheads = self._backprop_attend(scatter_rows(djoined, self.list_kept_tokens(block), tokens))
        self._rotate_and_scale(dheads, block, -1)
        for name, part in reversed(self._list_normalized_heads(dheads)):
            part[...] = self._backprop_norm(p, name, part.copy(), g)
        d = self._backprop_dense(p["qkv"], dheads.reshape(len(dheads), -1), g["qkv"], needs_dx)
        if self.distances is not None and needs_dx:
            self.distances += d[tokens:]
        return d[:tokens]

    def _attend(self, heads: Array, window: int) -> Array:
        """Return the attention's results (T, heads, d) for queries, keys and values (T, heads + 2 key_heads, d)."""
        y, cache = self.attention.forward(heads, window)
        self._save_for_backward(cache)
        return y

    def _backprop_attend(self, dy: Array) -> Array:
        return self.attention.backward(self.tape.pop(), dy)

    def _list_normalized_heads(self, heads: Array) -> list[tuple[str, Array]]:
        """Return views of the queries and the keys with the names of their normalizations, if they have any."""
        return list(zip(HEAD_NORMS, self.attention.split_kinds(heads), strict=False)) if self.net.head_norms else []

    def _rotate_and_scale(self, heads: Array, block: int, direction: int) -> None:
        """Apply rotary position embeddings to the queries and keys, and scale the queries, in place.

        `direction` is 1 in the forward pass and -1 in the backward pass.
        """
        net = self.net
        if net.attention_scale:
            heads[:, : net.heads] *= net.attention_scale * math.sqrt(net._head_size)
        base = net.rotary_bases[block] if net.rotary_bases else net.rotary_base
        if not base:
            return
        size = 2 * len(net.rotary_factors) or net._head_size
        if base not in self.turns:
            frequencies = compute_frequencies(size, base, net.rotary_scaling) / (net.rotary_factors or 1)
            angles = np.outer(self.positions, np.tile(frequencies, 2))[:, None, None]
            self.turns[base] = (net.rotary_gain * np.array([np.cos(angles), np.sin(angles)])).astype(heads.dtype)
        cos, sin = self.turns[base]
        turned = heads[:, None, : -net._key_heads, :size]
        turned[...] = rotate_halves(turned, cos, direction * sin)

    def _pool_tokens(self, h: Array) -> Array:
        if self.net.pooling in (NO_POOLING, *SINGLE_TOKEN_POOLINGS):
            return h
        skipped = np.minimum(self.net.prompt_tokens, self.lengths - 1)
        spans = [slice(*span) for span in zip(self.starts + skipped, self.starts + self.lengths, strict=True)]
        parts, choices = [], []
        for mode in self.net.pooling.split("+"):
            if mode == "max":
                choices.append(np.stack([span.start + h[span].argmax(axis=0) for span in spans]))
                parts.append(np.take_along_axis(h, choices[-1], axis=0))
            else:
                choices.append(self.compute_pooling_weights(mode, skipped).astype(h.dtype))
                parts.append(np.stack([choices[-1][span] @ h[span] for span in spans]))
        self._save_for_backward(choices)
        return np.hstack(parts)

    def compute_pooling_weights(self, mode: str, skipped: Array) -> Array:
        """Return each token's weight in a pooling mode that is a weighted sum, ignoring `skipped` leading tokens."""
        start, first, length = (np.repeat(each, self.lengths) for each in (self.starts, skipped, self.lengths))
        position = np.arange(len(start)) - start
        if mode in ("cls", "lasttoken"):
            return np.asarray(position == (first if mode == "cls" else length - 1))
        weights = (position >= first + (mode == "mean_after_cls")) * (position + 1 if mode == "weightedmean" else 1)
        total = np.repeat(np.add.reduceat(weights, self.starts).clip(1), self.lengths)
        return np.asarray(weights / (np.sqrt(total) if mode == "mean_sqrt_len_tokens" else total))

    def _backprop_pooling(self, dy: Array) -> Array:
        if self.net.pooling in (NO_POOLING, *SINGLE_TOKEN_POOLINGS):
            return dy
        choices = self.tape.pop()
        dh = np.zeros((self.lengths.sum(), self.net.width), dy.dtype)
        for mode, choice, d in zip(self.net.pooling.split("+"), choices, np.hsplit(dy, len(choices)), strict=True):
            if mode == "max":
                dh[choice, np.arange(self.net.width)] += d
            else:
                dh += choice[:, None] * np.repeat(d, self.lengths, axis=0)
        return dh

    def _apply_head(self, p: Params, y: Array) -> Array:
        """Transform, normalize and truncate the pooled vectors."""
        if self.net.head is not None:
            y = self._apply_layer(self.net.head, p.get("head", {}), y)
        norms = np.maximum(np.linalg.norm(y, axis=1, keepdims=True), MIN_NORM)
        y = y / norms if self.net.normalize else y
        self._save_for_backward((y, norms))
        return y[:, : self.net.output_dim or None]

    def _backprop_head(self, p: Params, dy: Array, g: Grads) -> Array:
        y, norms = self.tape.pop()
        dy = np.pad(dy, ((0, 0), (0, y.shape[1] - dy.shape[1])))
        if self.net.normalize:
            dy = (dy - y * (dy * y).sum(axis=1, keepdims=True)) / norms
        if self.net.head is None:
            return dy
        return self._backprop_layer(self.net.head, p.get("head", {}), dy, g.get("head", {}))


def scatter_rows(values: Array, index: Array | slice, count: int) -> Array:
    """Return an array of `count` rows with `values` at `index` and zeros elsewhere. A slice index means all rows."""
    if isinstance(index, slice):
        return values
    rows = np.zeros((count, *values.shape[1:]), values.dtype)
    rows[index] = values
    return rows


def _scale(x: Array, factor: float) -> Array:
    return x if factor == 1 else x * factor
