"""A transformer that concatenates the sequences of a batch, so that no computation is spent on padding.

The tokens of all sequences form one matrix, sorted by sequence length. Dense layers and LayerNorm work on that
matrix directly. Attention runs once per group of equally long sequences, so it needs no mask.
"""

from __future__ import annotations

import zlib
from abc import abstractmethod
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.cost import Cost, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.initializers import LecunUniform, RandomNormal, Zeros
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.attention import estimate_attention_cost
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.packed_attention import MAX_KEPT_KEYS, RELATIVE_BUCKETS
from sparkdl.nn.layers.transformer_options import HEAD_NORMS, NO_POOLING, TransformerOptions
from sparkdl.nn.layers.transformer_pass import TransformerPass

EMBEDDING_INIT = RandomNormal(0.02)
CHUNK_TOKENS = 1024  # enough rows for fast matrix products, few enough for the CPU cache
ACTIVATION_BYTES = 384 << 20  # kept for the backward pass; the chunks beyond this are recomputed


class _SequenceChunk(NamedTuple):
    rows: Array  # positions in the batch, by increasing length
    seeds: list[int]  # of the dropout masks, so that a recomputation draws the same ones: one, or one per sequence
    tape: list[Any] | None  # None if the activations were not kept


@dataclass(frozen=True, kw_only=True)
class PackedTransformer(TransformerOptions):
    """Base class of transformers that map each sample to one vector, without computing on padding tokens.

    Subclasses convert the input, such as text or an image, to token embeddings. The output has shape (N, width),
    unless `pooling`, `head` or `output_dim` change it. The arguments are those of `TransformerOptions`.
    """

    @abstractmethod
    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        """Return the maximum number of tokens per sample. Raise ValueError if `in_shape` is not supported."""

    @abstractmethod
    def count_tokens(self, x: Array) -> Array:
        """Return the number of non-padding tokens in each sample of the batch.

        :meta private:
        """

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

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        """Return the pass over a chunk of samples, which are sorted by length."""
        return TransformerPass(self, self.count_tokens(x), ctx)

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
            has_bias = self.bias or (self.qkv_bias and path.endswith("qkv"))
            specs |= declare_sublayer(path, Dense(outputs, bias=has_bias), inputs)
            if self.lora_rank:
                specs[f"{path}/lora_A"] = ParamSpec((inputs, self.lora_rank), LecunUniform())
                specs[f"{path}/lora_B"] = ParamSpec((self.lora_rank, outputs), Zeros())
        for path, size in self._list_norms().items():
            specs |= declare_sublayer(path, self.norm_layer, size)
        if self.relative_bias:
            specs["relative_bias"] = ParamSpec((RELATIVE_BUCKETS, self.heads), Zeros())
        if self.distance_buckets:
            specs["distances"] = ParamSpec((2 * self.distance_buckets, self.width), EMBEDDING_INIT)
        if self.head is not None:
            specs |= declare_sublayer("head", self.head, *self._pooled_shape)
        return specs

    def _list_norms(self) -> dict[str, int]:
        """Return the feature size of each normalization layer, keyed by its parameter path."""
        own = ["norm1", "norm2", "output_norm1", "output_norm2"] if self.output_norms else ["norm1", "norm2"]
        paths = ["norm", *(f"block_{i}/{name}" for i in range(self.depth) for name in own)]
        if self.embedding_norm:
            paths[paths.index("block_0/norm1")] = "embedding_norm"
        if self.distance_buckets:
            paths.append("distance_norm")
        heads = [f"block_{i}/{name}" for i in range(self.depth) for name in HEAD_NORMS if self.head_norms]
        return dict.fromkeys(paths, self.width) | dict.fromkeys(heads, self._head_size)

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
        keys = np.minimum(lengths, MAX_KEPT_KEYS)
        return np.asarray(self.depth * lengths * (8 * self.width + 3 * self.hidden + self.heads * keys))

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array, list[_SequenceChunk]]]:
        y = np.zeros((len(x), *self.out_shape(x.shape[1:])), p["norm"]["gamma"].dtype)
        lengths, chunks, budget = self.count_tokens(x), list[_SequenceChunk](), ACTIVATION_BYTES // y.itemsize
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
        """Draw the dropout seeds for a chunk of the batch.

        There is one seed per sample if `ctx.mask_seed` is set, and otherwise one in total. Without dropout there is
        none.
        """
        if not ctx.train or not self.dropout or ctx.rng is None:
            return []
        if ctx.mask_seed is None:
            return [int(ctx.rng.integers(2**63))]
        return [ctx.mask_seed << 32 | zlib.crc32(sample[sample != 0]) for sample in x]

    def _start_chunk(self, x: Array, ctx: Ctx, seeds: list[int], keep_cache: bool) -> TransformerPass:
        """Create the `TransformerPass` for one chunk of a batch.

        The pass has no communication hooks, because workers may have different numbers of chunks.
        """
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


def declare_sublayer(path: str, layer: Layer, inputs: int) -> dict[str, ParamSpec]:
    """Return the parameter declarations of a layer with `inputs` input features, with names prefixed by `path`."""
    return {f"{path}/{name}": spec for name, spec in layer.declare_params((inputs,)).items()}
