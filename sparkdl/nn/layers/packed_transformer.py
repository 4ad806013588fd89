"""A transformer encoder that concatenates the sequences of a batch, so that no computation is spent on padding.

The tokens of all sequences form one matrix, sorted by sequence length. Dense layers and LayerNorm work on that
matrix directly. Attention runs once per group of equally long sequences, so it needs no mask.
"""

from __future__ import annotations

import zlib
from abc import abstractmethod
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, NamedTuple, cast

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.fields import check_choice, check_positive
from sparkdl.nn.containers.fusion import _GELUInPlace, _ReLUInPlace
from sparkdl.nn.cost import Cost, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, add_gradient, add_product_to_gradient, get_accumulator, needs_gradient
from sparkdl.nn.initializers import LecunUniform, Zeros
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.activation import GELU, ReLU
from sparkdl.nn.layers.attention import estimate_attention_cost, split_heads
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout, draw_dropout_mask
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.ops.attention import add_bias_grad, attention, attention_grad, biased_attention
from sparkdl.ops.dropout import apply_dropout
from sparkdl.ops.embedding import embed_grad
from sparkdl.ops.int8 import apply_linear
from sparkdl.ops.matmul import add_matmul, matmul
from sparkdl.ops.norm import channel_sum
from sparkdl.ops.scratch import allocate_aligned

POOLINGS = ("mean", "cls", "max", "mean_sqrt_len_tokens", "weightedmean", "lasttoken", "mean_after_cls")
NO_POOLING = "none"
SINGLE_TOKEN_POOLINGS = ("cls", "lasttoken")
RELATIVE_BUCKETS = 32
ACTIVATIONS: dict[str, Layer] = {"gelu": GELU(), "gelu_tanh": GELU(tanh=True), "relu": ReLU()}
# An MLP's hidden activations and their gradient are new arrays, which these layers overwrite.
_FUSED_ACTIVATIONS = ACTIVATIONS | {
    "gelu": _GELUInPlace(overwrite_grad=True),
    "relu": _ReLUInPlace(overwrite_grad=True),
}
LORA_SCALE = 2.0  # alpha / rank
CHUNK_TOKENS = 1024  # enough rows for fast matrix products, few enough for the CPU cache
ACTIVATION_BYTES = 384 << 20  # kept for the backward pass; the chunks beyond this are recomputed
MIN_NORM = 1e-12


class _SequenceChunk(NamedTuple):
    rows: Array  # positions in the batch, by increasing length
    seeds: list[int]  # of the dropout masks, so that a recomputation draws the same ones: one, or one per sequence
    tape: list[Any] | None  # None if the activations were not kept


@dataclass(frozen=True, kw_only=True)
class PackedTransformer(Layer):
    """Base class of transformer encoders that map each sample to one vector, without computing on padding tokens.

    Subclasses convert the input, such as text or an image, to token embeddings. The output has shape (N, width),
    unless `pooling`, `head` or `output_dim` change it.

    Args:
        width: Size of a token's hidden state.
        depth: Number of transformer blocks.
        heads: Number of attention heads. It must divide `width`.
        hidden: Hidden width of each block's MLP.
        activation: The MLP's activation: "gelu", "gelu_tanh" or "relu".
        eps: Added to the variance in LayerNorm.
        dropout: Dropout rate on the embeddings and on the outputs of the attention and the MLP.
        pooling: "mean" or "max" over the tokens, "cls" for the first token, "lasttoken", "mean_sqrt_len_tokens" for
            the sum over the square root of the length, or "weightedmean" for weights that grow with the position.
            "mean_after_cls" leaves out the first token. Several modes, such as "cls+mean", are concatenated. "none"
            gives a vector for each token, and zeros after a sample's last token.
        normalize: Whether to scale the output to unit length.
        lora_rank: If positive, each weight W of the blocks acts as `W + 2 A B`, with adapters of this rank (Hu et al.
            2021, arXiv:2106.09685). B starts at zero.
        relative_bias: Whether all blocks add a learned bias for each head and token distance to their attention
            scores, as in MPNet (Song et al. 2020, arXiv:2004.09297).
        prompt_tokens: Number of leading tokens that pooling ignores. The last token is never ignored.
        head: A layer that transforms the pooled vector, before it is normalized.
        output_dim: If positive, the number of leading outputs to keep, after normalization.
    """

    pre_norm: ClassVar[bool]
    has_outliers: ClassVar[bool] = False  # in the inputs of its products, so that int8 needs a rotation

    width: int
    depth: int
    heads: int
    hidden: int
    activation: str = "gelu"
    eps: float = 1e-12
    dropout: float = 0.0
    pooling: str = "mean"
    normalize: bool = False
    lora_rank: int = 0
    relative_bias: bool = False
    prompt_tokens: int = 0
    head: Layer | None = None
    output_dim: int = 0

    def __post_init__(self) -> None:
        owner = type(self).__name__
        for name in ("width", "depth", "heads", "hidden"):
            check_positive(owner, name, getattr(self, name))
        for name in ("lora_rank", "prompt_tokens", "output_dim"):
            if getattr(self, name):
                check_positive(owner, name, getattr(self, name))
        check_choice(owner, "activation", self.activation, tuple(ACTIVATIONS))
        for mode in str(self.pooling).split("+") if self.pooling != NO_POOLING else ():
            check_choice(owner, "pooling", mode, POOLINGS)
        Dropout(self.dropout)  # checks the rate
        self._check_heads()

    def _check_heads(self) -> None:
        if self.width % self.heads:
            raise InvalidValueError(
                f"{type(self).__name__}: width must be a multiple of heads; got width={self.width} and "
                f"heads={self.heads}."
            )

    @abstractmethod
    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        """Return the maximum number of tokens per sample. Raise ValueError if `in_shape` is not supported."""

    @abstractmethod
    def _count_tokens(self, x: Array) -> Array:
        """Return the number of non-padding tokens in each sample of the batch."""

    @abstractmethod
    def _declare_embedding_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        """Declare the shapes and initializers of the input embedding parameters, such as position embeddings."""

    @abstractmethod
    def _embed_tokens(self, p: Params, x: Array) -> Array:
        """Embed the non-padding tokens of all samples in the batch `x`, as one matrix with a row per token."""

    @abstractmethod
    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> Array | None:
        """Backpropagate `dh` through the token embedding, adding the parameter gradients to `g` in place.

        Return the input gradient, or None if it is not needed or the input consists of token IDs.
        """

    @property
    def dense_weight_shapes(self) -> dict[str, tuple[int, int]]:
        """The weight shape of every dense layer in the transformer, keyed by a path such as "block_0/qkv"."""
        d, hidden = self.width, self.hidden
        shapes = {"qkv": (d, 3 * d), "out": (d, d), "up": (d, hidden), "down": (hidden, d)}
        return {f"block_{i}/{name}": shape for i in range(self.depth) for name, shape in shapes.items()}

    @property
    def norm_layer(self) -> Layer:
        """The normalization of the tokens."""
        return LayerNorm(self.eps)

    def _has_bias(self, path: str) -> bool:
        return True

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        """Return the pass over a chunk of samples, which are sorted by length."""
        return TransformerPass(self, self._count_tokens(x), ctx)

    def list_product_weights(self, in_shape: Shape) -> list[str]:
        return [f"{prefix}/W" for prefix in self.dense_weight_shapes]

    @property
    def _pooled_shape(self) -> Shape:
        return (self.width * len(self.pooling.split("+")),)

    def out_shape(self, in_shape: Shape) -> Shape:
        tokens = self._compute_max_tokens_per_sample(in_shape)
        (size,) = self._pooled_shape if self.head is None else self.head.out_shape(self._pooled_shape)
        size = min(size, self.output_dim or size)
        return (tokens, size) if self.pooling == NO_POOLING else (size,)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = self._declare_embedding_params(in_shape)
        for path, (inputs, outputs) in self.dense_weight_shapes.items():
            dense = Dense(outputs, bias=self._has_bias(path))
            specs |= {f"{path}/{name}": spec for name, spec in dense.declare_params((inputs,)).items()}
            if self.lora_rank:
                specs[f"{path}/lora_A"] = ParamSpec((inputs, self.lora_rank), LecunUniform())
                specs[f"{path}/lora_B"] = ParamSpec((self.lora_rank, outputs), Zeros())
        for path in ("norm", *(f"block_{i}/norm{j}" for i in range(self.depth) for j in (1, 2))):
            specs |= {f"{path}/{name}": spec for name, spec in self.norm_layer.declare_params((self.width,)).items()}
        if self.relative_bias:
            specs["relative_bias"] = ParamSpec((RELATIVE_BUCKETS, self.heads), Zeros())
        if self.head is not None:
            specs |= {f"head/{name}": spec for name, spec in self.head.declare_params(self._pooled_shape).items()}
        return specs

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost of the transformer blocks for a sequence of the maximum length."""
        tokens, total = self._compute_max_tokens_per_sample(in_shape), Cost()
        for inputs, outputs in self.dense_weight_shapes.values():
            total = total.in_series_with(estimate_dot_product_cost(tokens * outputs, inputs, bias=True))
        for _ in range(self.depth):
            total = total.in_series_with(estimate_attention_cost(self.heads, tokens, tokens, self.width))
        return add_memory_cost(self, in_shape, total)

    def count_activations(self, lengths: Array | float) -> Array:
        """Return the number of values that the backward pass needs of each sequence.

        :meta private:
        """
        return np.asarray(self.depth * lengths * (8 * self.width + 3 * self.hidden + self.heads * lengths))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, list[_SequenceChunk]]]:
        y = np.zeros((len(x), *self.out_shape(x.shape[1:])), p["norm"]["gamma"].dtype)
        lengths, chunks, budget = self._count_tokens(x), list[_SequenceChunk](), ACTIVATION_BYTES // y.itemsize
        for rows in _chunk_sequences_by_length(lengths):
            seeds = self._draw_seeds(x[rows], ctx)
            budget -= int(self.count_activations(lengths[rows]).sum())
            keeps = ctx.keep and (budget >= 0 or not chunks)
            run = self._start_chunk(x[rows], ctx, seeds, keep_cache=keeps)
            y[run.locate_outputs(rows)] = run.forward(p, self._embed_tokens(p, x[rows]))
            chunks.append(_SequenceChunk(rows, seeds, run.tape or None))
        return y, (x, chunks)

    def backward(self, p: Params, cache: tuple[Array, list[_SequenceChunk]], dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, chunks = cache
        dy = dy.astype(p["norm"]["gamma"].dtype, copy=False)
        dx = np.zeros(x.shape, dy.dtype) if ctx.dx else dy
        lowest = self._find_lowest_trained_block(g, ctx.dx and x.ndim > 2)  # token IDs have no gradient
        for rows, seeds, tape in chunks:
            run = self._start_chunk(x[rows], ctx, seeds, keep_cache=True)
            if tape is None:
                run.forward(p, self._embed_tokens(p, x[rows]))
            else:
                run.tape = list(tape)
            dh = run.backward(p, dy[run.locate_outputs(rows)], g, lowest)
            if dh is not None and (drows := self._backprop_embedding(p, x[rows], dh, g, ctx)) is not None:
                dx[rows] = drows
        return dx

    def _draw_seeds(self, x: Array, ctx: Ctx) -> list[int]:
        """Return a chunk's dropout seeds: one per sample with `ctx.mask_seed`, else one, and none without dropout."""
        if not ctx.train or not self.dropout or ctx.rng is None:
            return []
        if ctx.mask_seed is None:
            return [int(ctx.rng.integers(2**63))]
        return [ctx.mask_seed << 32 | zlib.crc32(sample[sample != 0]) for sample in x]

    def _start_chunk(self, x: Array, ctx: Ctx, seeds: list[int], keep_cache: bool) -> TransformerPass:
        """Create the pass over one chunk, without communication hooks: workers differ in their number of chunks."""
        streams = [Ctx(ctx.train, np.random.default_rng(seed), keep=keep_cache) for seed in seeds]
        run = self._start_pass(x, streams[0] if streams else Ctx(ctx.train, keep=keep_cache))
        run.streams = streams
        return run

    def _find_lowest_trained_block(self, g: Grads, needs_dx: bool) -> int | None:
        """Return the block at which the backward pass may stop, or None if it must reach the embeddings."""
        below = [name for name in g if not name.startswith(("block_", "head", *["norm"] * self.pre_norm))]
        if needs_dx or needs_gradient(g, *below):
            return None
        return next((i for i in range(self.depth) if needs_gradient(g, f"block_{i}")), self.depth)


def _chunk_sequences_by_length(lengths: Array) -> list[Array]:
    """Sort the non-empty samples by length, and split them into chunks of about CHUNK_TOKENS tokens."""
    order = np.argsort(lengths, kind="stable")
    order = order[lengths[order] > 0]
    chunk_of = (np.cumsum(lengths[order]) - 1) // CHUNK_TOKENS
    return np.split(order, np.flatnonzero(np.diff(chunk_of)) + 1) if len(order) else []


def _bucket_distances(length: int) -> Array:
    """Return the row of the relative bias table for each query and key, of shape (length, length).

    Each direction has 16 buckets: one for each distance below 8, then two for each doubling of the distance.
    """
    offset = np.arange(length) - np.arange(length)[:, None]
    far = 1 + np.frexp(offset**2)[1]  # 8 + floor(2 log2(distance / 8)), without rounding errors
    return np.asarray(np.where(abs(offset) < 8, abs(offset), np.minimum(far, 15)) + 16 * (offset > 0))


class TransformerPass:
    """Runs a transformer forward and backward on part of a batch: non-empty sequences sorted by length.

    Each forward step pushes what its gradient needs onto `tape`, and the backward steps pop in reverse order.
    """

    def __init__(self, net: PackedTransformer, lengths: Array, ctx: Ctx) -> None:
        self.net, self.lengths, self.ctx = net, lengths, ctx
        self.starts = np.cumsum(lengths) - lengths
        self.groups = sorted(Counter(lengths.tolist()).items())  # each length, and its number of sequences
        self.norm = net.norm_layer
        self.dropout = Dropout(net.dropout)
        self.streams = list[Ctx]()  # if there are several, each draws the dropout masks of one sequence
        self.activation = _FUSED_ACTIVATIONS[net.activation]
        self.tape = list[Any]()
        self.bias: Array | None = None  # of the attention scores (heads, T, T), for the longest sequence
        self.dbias: Array | None = None

    def locate_outputs(self, rows: Array) -> tuple[Array, ...]:
        """Return the index of the results in the batch's output, given the sequences' positions in the batch."""
        if self.net.pooling != NO_POOLING:
            return (rows,)
        return np.repeat(rows, self.lengths), np.arange(self.lengths.sum()) - np.repeat(self.starts, self.lengths)

    def forward(self, p: Params, h: Array) -> Array:
        """Run the transformer blocks on the token embeddings `h` (tokens, width). Return one vector per sequence."""
        if self.net.relative_bias:
            self.bias = np.asarray(p["relative_bias"]).T[:, _bucket_distances(self.lengths[-1])]
        h = self._apply_dropout(self._normalize(p["norm"], h, is_before=False))
        for i in range(self.net.depth):
            block = p[f"block_{i}"]
            kept = self._list_kept_tokens(i)
            y = self._apply_attention(block, self._normalize(block["norm1"], h, is_before=True), kept)
            h = self._add_residual(block["norm1"], y, h[kept])
            y = self._apply_mlp(block, self._normalize(block["norm2"], h, is_before=True))
            h = self._add_residual(block["norm2"], y, h)
        return self._apply_head(p, self._pool_tokens(self._normalize(p["norm"], h, is_before=True)))

    def backward(self, p: Params, dy: Array, g: Grads, lowest: int | None) -> Array | None:
        """Backpropagate through the transformer, adding parameter gradients to `g` in place.

        Return the gradient of the token embeddings (tokens, width), or None after stopping at the block `lowest`.
        """
        longest = self.lengths[-1]
        if self.net.relative_bias and needs_gradient(g, "relative_bias"):
            self.dbias = np.zeros((self.net.heads, longest, longest), dy.dtype)
        d = self._backprop_norm(p, self._backprop_pooling(self._backprop_head(p, dy, g)), g, "norm", is_before=True)
        for i in reversed(range(lowest or 0, self.net.depth)):
            block, grads = p[f"block_{i}"], g[f"block_{i}"]
            skip = self._backprop_norm(block, d, grads, "norm2", is_before=False)
            d = self._backprop_mlp(block, self._backprop_layer(self.dropout, {}, skip, {}), grads)
            d = self._backprop_norm(block, d, grads, "norm2", is_before=True)
            d += skip
            skip = self._backprop_norm(block, d, grads, "norm1", is_before=False)
            kept = self._list_kept_tokens(i)
            dqkv = self._backprop_attention(block, self._backprop_layer(self.dropout, {}, skip, {}), grads, kept)
            is_last = i == lowest and not (self.net.pre_norm and needs_gradient(grads, "norm1"))
            d = self._backprop_dense(block["qkv"], dqkv, grads["qkv"], needs_dx=not is_last)
            if is_last:
                break
            d = self._backprop_norm(block, d, grads, "norm1", is_before=True)
            d[kept] += skip
        if lowest is not None:
            return None
        if self.dbias is not None:
            embed_grad(g["relative_bias"], _bucket_distances(longest).ravel(), self.dbias.reshape(-1, longest**2).T)
        return self._backprop_norm(p, self._backprop_layer(self.dropout, {}, d, {}), g, "norm", is_before=False)

    def _list_kept_tokens(self, block: int) -> Array | slice:
        """Return the tokens whose outputs a block must compute. The last block computes only those that are pooled."""
        if block < self.net.depth - 1 or self.net.pooling not in SINGLE_TOKEN_POOLINGS:
            return slice(None)
        skipped = np.minimum(self.net.prompt_tokens, self.lengths - 1)
        return np.asarray(self.starts + (skipped if self.net.pooling == "cls" else self.lengths - 1))

    def _normalize(self, p: Params, h: Array, *, is_before: bool) -> Array:
        """Apply LayerNorm if the architecture has it at this place: before a sublayer, or after the residual sum."""
        return self._apply_layer(self.norm, p, h) if is_before == self.net.pre_norm else h

    def _backprop_norm(self, p: Params, dy: Array, g: Grads, name: str, *, is_before: bool) -> Array:
        return self._backprop_layer(self.norm, p[name], dy, g[name]) if is_before == self.net.pre_norm else dy

    def _add_residual(self, norm: Params, y: Array, h: Array) -> Array:
        y = self._apply_dropout(y)
        y += h
        return self._normalize(norm, y, is_before=False)

    def _apply_dropout(self, h: Array) -> Array:
        if len(self.streams) <= 1:
            return self._apply_layer(self.dropout, {}, h)
        # The last block may keep only one token of each sequence.
        counts = self.lengths if len(h) > len(self.lengths) else np.ones_like(self.lengths)
        sequences = zip(counts.tolist(), self.streams, strict=True)
        masks = [draw_dropout_mask(self.dropout.rate, (count, h.shape[1]), ctx) for count, ctx in sequences]
        kept = np.concatenate(cast(list[Array], masks))
        self._save_for_backward(kept)
        return apply_dropout(h, kept, self.dropout.rate)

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
        if self.net.lora_rank:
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
        low = self.tape.pop() if self.net.lora_rank else None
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
        return self._apply_dense(p["down"], self._apply_layer(self.activation, {}, self._apply_dense(p["up"], x)))

    def _backprop_mlp(self, p: Params, dy: Array, g: Grads) -> Array:
        d = self._backprop_layer(self.activation, {}, self._backprop_dense(p["down"], dy, g["down"]), {})
        return self._backprop_dense(p["up"], d, g["up"])

    def _apply_attention(self, p: Params, x: Array, kept: Array | slice) -> Array:
        qkv, joined = self._apply_dense(p["qkv"], x), allocate_aligned(x.shape, x.dtype)
        weights = [
            attention(q, k, v, None, False, out, for_backward=self.ctx.keep)
            if self.bias is None
            else biased_attention(q, k, v, self.bias, out)
            for q, k, v, out in self._iter_equal_length_sequences(qkv, joined)
        ]
        self._save_for_backward((qkv, weights))
        return self._apply_dense(p["out"], joined[kept])

    def _backprop_attention(self, p: Params, dy: Array, g: Grads, kept: Array | slice) -> Array:
        """Return the gradient of the queries, keys and values."""
        djoined = dkept = self._backprop_dense(p["out"], dy, g["out"])
        qkv, weights = self.tape.pop()
        if len(dkept) < len(qkv):
            djoined = np.zeros((len(qkv), self.net.width), dy.dtype)
            djoined[kept] = dkept
        dqkv = allocate_aligned(qkv.shape, qkv.dtype)
        for P, (q, k, v, *grads) in zip(weights, self._iter_equal_length_sequences(qkv, djoined, dqkv), strict=True):
            attention_grad(q, k, v, P, *grads)
            if self.dbias is not None:
                add_bias_grad(v, P, grads[0], self.dbias)
        return dqkv

    def _iter_equal_length_sequences(self, *packed: Array) -> Iterator[list[Array]]:
        """Group the sequences by length, so that attention can run on each group without a padding mask.

        The given arrays hold one row per token. For each group, yield views of the arrays with the shape (sequences,
        heads, length, head size).
        """
        start = 0
        for length, count in self.groups:
            rows, shape = slice(start, start + count * length), (count, length, self.net.width)
            yield [view for array in packed for view in split_heads(array[rows], shape, self.net.heads)]
            start = rows.stop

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
                choices.append(self._weigh_tokens(mode, skipped).astype(h.dtype))
                parts.append(np.stack([choices[-1][span] @ h[span] for span in spans]))
        self._save_for_backward(choices)
        return np.hstack(parts)

    def _weigh_tokens(self, mode: str, skipped: Array) -> Array:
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
