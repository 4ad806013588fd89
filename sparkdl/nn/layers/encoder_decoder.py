"""Transformers whose blocks also attend to the outputs of an encoder (Vaswani et al. 2017), such as T5 and BART."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import cast

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.nn.gradients import Gradients, Grads, get_accumulator, needs_gradient
from sparkdl.nn.layer import Ctx, Params, ParamSpec
from sparkdl.nn.layers.decoder import DecoderPass, TextDecoder
from sparkdl.nn.layers.encoders import TextEncoder
from sparkdl.nn.layers.packed_transformer import EMBEDDING_INIT, PackedTransformer
from sparkdl.nn.layers.text_readers import TOKEN_TABLE
from sparkdl.nn.layers.transformer_options import NO_POOLING
from sparkdl.nn.layers.transformer_pass import TransformerPass
from sparkdl.ops.attention import attention, attention_grad
from sparkdl.ops.embedding import embed_grad

MAX_ANSWER_POSITIONS = 1024  # to which samples are padded


@dataclass(frozen=True, kw_only=True)
class CrossAttendingTransformer(PackedTransformer):
    """Base class of the transformers with an `encoder`, which shares their token embeddings and their `lora_rank`."""

    encoder: PackedTransformer

    @abstractmethod
    def split_samples(self, x: Array) -> tuple[Array, Array]:
        """Return the encoder's input, and the token IDs that the blocks of this layer read.

        :meta private:
        """

    def _get_source_shape(self, in_shape: Shape) -> Shape:
        """Return the sample shape with which the encoder's parameters are declared."""
        return (1,)

    def _check_attention(self) -> None:
        super()._check_attention()
        is_suited = (self.encoder.pooling, self.encoder.width) == (NO_POOLING, self.width)
        self._require(is_suited, 'the encoder must have the same width, and the pooling "none"', "width encoder")
        is_plain = self._key_heads == self.heads and not self.windows
        self._require(is_plain, "key_heads must equal heads, and windows be empty", "heads key_heads windows")

    @cached_property
    def adapted_encoder(self) -> PackedTransformer:
        """The encoder with this layer's `lora_rank`.

        :meta private:
        """
        return replace(self.encoder, lora_rank=self.lora_rank)

    @property
    def dense_weight_shapes(self) -> dict[str, tuple[int, int]]:
        inner = self.heads * self._head_size
        shapes = {"query": (self.width, inner), "kv": (self.width, 2 * inner), "out": (inner, self.width)}
        cross = {f"block_{i}/cross_{name}": shape for i in range(self.depth) for name, shape in shapes.items()}
        return super().dense_weight_shapes | cross

    def _list_norms(self) -> dict[str, int]:
        return super()._list_norms() | {f"block_{i}/cross_norm": self.width for i in range(self.depth)}

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = self.adapted_encoder.declare_params(self._get_source_shape(in_shape))
        own = {f"encoder/{name}": spec for name, spec in specs.items() if name != TOKEN_TABLE}
        return own | super().declare_params(in_shape)

    def list_product_weights(self, in_shape: Shape) -> list[str]:
        names = self.encoder.list_product_weights(self._get_source_shape(in_shape))
        return [f"encoder/{name}" for name in names] + super().list_product_weights(in_shape)

    def _start_chunk(self, x: Array, ctx: Ctx, seeds: list[int], keep_cache: bool) -> TransformerPass:
        run = cast(CrossAttentionPass, super()._start_chunk(x, ctx, seeds, keep_cache))
        run.encoder_ctx = replace(run.ctx, dx=False, mask_seed=ctx.mask_seed)
        return run


@dataclass(frozen=True, kw_only=True)
class EncoderDecoder(TextDecoder, CrossAttendingTransformer):
    """A language model whose encoder reads the prompt, and whose decoder writes the answer, as in T5 and BART.

    The input and the output are those of `TextDecoder`, with one prompt before one answer. The arguments not listed
    here are those of `TextDecoder`, and describe the decoder. `key_heads` must equal `heads`.

    Shapes: input and output (N, L).

    Args:
        encoder: A transformer of the same width with the pooling "none". It shares the token embeddings and
            `lora_rank`.
        start_token: ID of the token that the decoder reads before an answer.
        learned_positions: Whether each of the decoder's `positions` has an embedding.
        first_position: Position of the start token, which is 2 in BART.
        relative_bias: Whether the decoder's blocks add a learned bias for each head and distance to their scores.
        position_scale: Factor of the position embeddings. `embedding_scale` applies to the sum of the token and
            position embeddings.
    """

    start_token: int = 0
    learned_positions: bool = False
    first_position: int = 0
    relative_bias: bool = False
    position_scale: float = 1.0

    @property
    def max_answer_tokens(self) -> int:
        """The largest token count of an answer in a sample.

        :meta private:
        """
        return min(self.positions - self.first_position, MAX_ANSWER_POSITIONS) - 1

    def split_samples(self, x: Array) -> tuple[Array, Array]:
        is_answer = x < 0
        counts = is_answer.sum(axis=1)
        ids = np.zeros((len(x), 1 + counts.max(initial=0)), np.intp)
        ids[:, 0] = self.start_token + 1
        ids[:, 1:][np.arange(ids.shape[1] - 1) < counts[:, None]] = x[is_answer]
        return x[:, : (x > 0).sum(axis=1).max(initial=1)].clip(0), ids

    def locate_answers(self, x: Array) -> Array:
        """Return, for each sample, the column of the output that corresponds to the decoder's first token.

        :meta private:
        """
        return np.asarray((x > 0).sum(axis=1) - 1)

    def embed_positions(self, p: Params, positions: Array | int) -> Array | int:
        """Return the embeddings of these zero-based decoder positions, or 0 without `learned_positions`.

        :meta private:
        """
        return self.position_scale * p["positions"][positions + self.first_position] if self.learned_positions else 0

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        self._require(len(in_shape) == 1, f"a sample must be a vector, unlike {tuple(in_shape)}", "positions")
        return in_shape[0]

    def count_tokens(self, x: Array) -> Array:
        return np.asarray(np.count_nonzero(x, axis=1) * (x[:, 0] > 0))

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        sources, ids = self.split_samples(x)
        run = _AnswerPass(self, ids, ctx)
        run.encoder_input = sources
        samples, steps = run.outputs
        run.outputs = samples, steps + self.locate_answers(x)[samples]
        return run

    def _declare_embedding_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        table = {"positions": ParamSpec((self.positions, self.width), EMBEDDING_INIT)} if self.learned_positions else {}
        return super()._declare_embedding_params(in_shape) | table

    def _embed_tokens(self, p: Params, x: Array) -> Array:
        _, ids = self.split_samples(x)
        return np.asarray(super()._embed_tokens(p, ids) + self.embed_positions(p, np.nonzero(ids)[1]))

    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> None:
        _, ids = self.split_samples(x)
        super()._backprop_embedding(p, ids, dh, g, ctx)
        if self.learned_positions and needs_gradient(g, "positions"):
            embed_grad(g["positions"], np.nonzero(ids)[1] + self.first_position, self.position_scale * dh)


@dataclass(frozen=True, kw_only=True)
class EncoderDecoderPooler(TextEncoder, CrossAttendingTransformer):
    """A `TextEncoder` whose blocks attend to an encoder of the same text, as in BART's classifiers (Lewis et al. 2020).

    The blocks read the text with its last token moved to the front. The other arguments are those of `TextEncoder`.

    Shapes: input (N, L); output (N, width).

    Args:
        encoder: A transformer of the same width with the pooling "none". It shares the token embeddings and
            `lora_rank`.
    """

    def split_samples(self, x: Array) -> tuple[Array, Array]:
        lengths = self.count_tokens(x)
        sources = np.take_along_axis(x, np.argsort(x == 0, axis=1, kind="stable")[:, : lengths.max(initial=1)], axis=1)
        shifted = np.roll(sources, 1, axis=1) * (sources != 0)
        shifted[:, 0] = sources[np.arange(len(x)), lengths - 1]
        return sources, shifted

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        run = CrossAttentionPass(self, self.count_tokens(x), ctx)
        run.encoder_input = self.split_samples(x)[0]
        return run

    def _embed_tokens(self, p: Params, x: Array) -> Array:
        return super()._embed_tokens(p, self.split_samples(x)[1])

    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> None:
        super()._backprop_embedding(p, self.split_samples(x)[1], dh, g, ctx)


class CrossAttentionPass(TransformerPass):
    """Runs the encoder on `encoder_input`, and then the blocks, each of which attends to the encoder's outputs."""

    net: CrossAttendingTransformer
    encoder_input: Array
    encoder_ctx = Ctx(keep=False)
    memory: Array  # the encoder's outputs (S, width) without padding, or in the backward pass their gradient

    def encode(self, p: Params) -> Array:
        """Run the encoder and store its outputs in `memory`. Return the number of encoder tokens of each sample."""
        y, cache = self.net.adapted_encoder.forward(select_encoder(p), self.encoder_input, self.encoder_ctx)
        counts = self.net.encoder.count_tokens(self.encoder_input)
        is_token = np.arange(y.shape[1]) < counts[:, None]
        self.memory = y[is_token]
        self._save_for_backward((cache, is_token))
        return counts

    def project_memory(self, p: Params) -> Array:
        """Return a view (2, S, heads, d) of the keys and the values of `memory`, for the block with parameters `p`."""
        kv = self._apply_dense(p["cross_kv"], self.memory)
        return kv.reshape(len(kv), 2, self.net.heads, -1).swapaxes(0, 1)

    def forward(self, p: Params, h: Array) -> Array:
        self.encode(p)
        return super().forward(p, h)

    def backward(self, p: Params, dy: Array, g: Grads, lowest: int | None) -> Array | None:
        cache, is_token = self.tape[0]
        self.memory = np.zeros((np.count_nonzero(is_token), self.net.width), dy.dtype)
        self.trains_encoder = needs_gradient(g, "encoder", "tokens")
        d = super().backward(p, dy, g, lowest)
        if self.trains_encoder:
            padded = np.zeros((*is_token.shape, self.net.width), dy.dtype)
            padded[is_token] = self.memory
            grads = Gradients({})
            grads.places = {name: get_accumulator(g["encoder"], name) for name in g["encoder"]}
            grads.places["tokens"] = get_accumulator(g, "tokens")
            self.net.adapted_encoder.backward(select_encoder(p), cache, padded, grads, self.encoder_ctx)
        return d

    def _apply_cross_attention(self, p: Params, h: Array) -> Array:
        x = self._normalize(p, "cross_norm", h, self.net.pre_norm)
        q = self._scale_queries(self._apply_dense(p["cross_query"], x))
        y = self._attend_to_memory(p, q.reshape(len(q), self.net.heads, self.net._head_size))
        return self._add_residual(p, "cross_norm", self._apply_dense(p["cross_out"], y.reshape(q.shape)), h)

    def _backprop_cross_attention(self, p: Params, d: Array, g: Grads) -> Array:
        d, skip = self._backprop_residual(p, "cross_norm", d, g)
        dy = self._backprop_dense(p["cross_out"], d, g["cross_out"])
        q, kv, weights = self.tape.pop()
        dq, dkv = np.empty_like(q), np.zeros((len(self.memory), 2, *q.shape[1:]), q.dtype)
        samples = self._iter_samples((q, dy.reshape(q.shape), dq), (*kv, *dkv.swapaxes(0, 1)))
        for P, (q, dout, dquery, k, v, dk, dv) in zip(weights, samples, strict=True):
            attention_grad(q, k, v, P, dout, dquery, dk, dv)
        dmemory = self._backprop_dense(p["cross_kv"], dkv.reshape(len(dkv), -1), g["cross_kv"], self.trains_encoder)
        if self.trains_encoder:
            self.memory += dmemory
        dx = self._backprop_dense(p["cross_query"], self._scale_queries(dq.reshape(dy.shape)), g["cross_query"])
        return np.asarray(self._backprop_norm(p, "cross_norm", dx, g, self.net.pre_norm) + skip)

    def _scale_queries(self, q: Array) -> Array:
        return q * (self.net.attention_scale * math.sqrt(self.net._head_size)) if self.net.attention_scale else q

    def _attend_to_memory(self, p: Params, q: Array) -> Array:
        """Return the attention's results for the queries q (T, heads, d) in the block with parameters `p`."""
        kv, y = self.project_memory(p), np.empty_like(q)
        samples = self._iter_samples((q, y), tuple(kv))
        weights = [attention(own, k, v, None, False, out, for_backward=self.ctx.keep) for own, out, k, v in samples]
        self._save_for_backward((q, kv, weights))
        return y

    def _iter_samples(self, per_query: Sequence[Array], per_key: Sequence[Array]) -> Iterator[list[Array]]:
        """Split packed arrays (tokens, heads, d) by sample, and yield each sample's views (1, heads, tokens, d).

        `per_query` arrays have a row per query, and `per_key` arrays a row per encoder token. Samples without queries
        are skipped.
        """
        counts = self._count_rows(per_query[0]), self.net.encoder.count_tokens(self.encoder_input)
        query_ends, key_ends = (np.cumsum(each)[:-1] for each in counts)
        parts = [np.split(each, query_ends) for each in per_query] + [np.split(each, key_ends) for each in per_key]
        return ([each.swapaxes(0, 1)[None] for each in views] for views in zip(*parts, strict=True) if len(views[0]))


class _AnswerPass(CrossAttentionPass, DecoderPass):
    net: EncoderDecoder
    shares_prefix = False  # the states of equal tokens depend on the encoder's input


def select_encoder(p: Params) -> Params:
    """Return the encoder's parameters, with the token embeddings that it shares."""
    return {**p["encoder"], "tokens": p["tokens"]}
