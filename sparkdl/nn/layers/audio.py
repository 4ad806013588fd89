"""Whisper's encoder, a transformer over the frames of a spectrogram."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, check_fields
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Sequential
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.layer import Ctx, Params, ParamSpec
from sparkdl.nn.layers.activation import GELU
from sparkdl.nn.layers.conv1d import Conv1D
from sparkdl.nn.layers.packed_attention import PackedAttention
from sparkdl.nn.layers.packed_transformer import EMBEDDING_INIT, PackedTransformer
from sparkdl.nn.layers.transformer_pass import TransformerPass
from sparkdl.ops.attention import attention
from sparkdl.ops.embedding import embed_grad

EDGE_TOKENS = 3  # of padding that the convolutions compute: one beside the sound, one like all others, and the last
FIRST_PADDING = 50  # like the next, tokens of the padding that are all read with any positive `padding_stride`
LAST_PADDING = 10


@dataclass(frozen=True, kw_only=True)
class AudioEncoder(PackedTransformer):
    """A transformer over a spectrogram, as in Whisper (Radford et al. 2022, arXiv:2212.04356).

    Two convolutions turn every two frames into a token. The constant values at the end of a sample are its padding. The
    input gets no gradient. The arguments not listed here are those of `TransformerOptions`.

    Shapes: input (N, frames, bands) with an even number of frames, or the same flattened; output (N, width).

    Args:
        bands: Number of frequency bands of a frame.
        positions: Maximum number of tokens, which is also the number of position embeddings.
        padding_stride: How the padding is processed. 0 skips it, and 1 processes all its tokens, as transformers does.
            A value k > 1 approximates 1: it processes the first 50 and the last 10 padding tokens, and every k-th one
            in between with k times the attention weight.
    """

    skips_padding = True

    bands: int = field(default=80, metadata=COUNT)
    positions: int = field(default=1500, metadata=COUNT)
    padding_stride: int = field(default=0, metadata=NATURAL)
    pre_norm: bool = True
    eps: float = 1e-5

    def __post_init__(self) -> None:
        super().__post_init__()
        check_fields(self)

    @property
    def stem(self) -> Sequential:
        """The convolutions that turn frames into tokens.

        :meta private:
        """
        return Sequential([Conv1D(self.width, 3, padding=1), GELU(), Conv1D(self.width, 3, 2, 1), GELU()])

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        tokens, rest = divmod(math.prod(in_shape), 2 * self.bands)
        if rest or tokens > self.positions or tuple(in_shape[1:]) not in ((), (self.bands,)):
            raise InvalidValueError(
                f"AudioEncoder expects an even number of up to {2 * self.positions} frames of {self.bands} bands; got "
                f"shape {tuple(in_shape)}."
            )
        return tokens

    def count_tokens(self, x: Array) -> Array:
        return np.array([len(self.select_tokens(sample)[1]) for sample in x], np.intp)

    def select_tokens(self, sample: Array) -> tuple[Array, Array, Array]:
        """Select the tokens of a sample that the transformer processes, according to `padding_stride`.

        Return the input frames of the convolutions, each token's position, and each token's row in the convolutions'
        output.

        :meta private:
        """
        tokens = sample.reshape(-1, 2 * self.bands)
        total = len(tokens)
        sound = int(np.flatnonzero((tokens != tokens[-1, -1]).any(axis=1)).max(initial=-1)) + 1
        positions = np.arange(sound)
        if stride := self.padding_stride:
            end = max(0, total - LAST_PADDING)
            start = end - max(0, end - sound - FIRST_PADDING) // stride * stride
            positions = np.r_[:start, start + stride // 2 : end : stride, end:total]
        computed = min(total, sound + EDGE_TOKENS)
        rows = np.where(positions == total - 1, computed - 1, np.minimum(positions, computed - 2))
        return tokens[:computed].reshape(1, -1, self.bands), positions, rows

    def weigh_tokens(self, count: int, total: int) -> Array:
        """Return the attention weight of each of the `count` tokens that were selected from a sample's `total`.

        A token's weight is the number of original tokens that it represents.

        :meta private:
        """
        weights = np.ones(count, np.intp)
        if self.padding_stride > 1 and count < total:
            weights[-LAST_PADDING - (total - count) // (self.padding_stride - 1) : -LAST_PADDING] = self.padding_stride
        return weights

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        run = super()._start_pass(x, ctx)
        if self.padding_stride > 1:
            run.attention = _WeightedAttention(self, run.lengths, ctx.keep)
            run.attention.total = self._compute_max_tokens_per_sample(x.shape[1:])
        return run

    def _declare_embedding_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = {f"stem/{name}": spec for name, spec in self.stem.declare_params((2, self.bands)).items()}
        return specs | {"positions": ParamSpec((self.positions, self.width), EMBEDDING_INIT)}

    def _embed_tokens(self, p: Params, x: Array) -> Array:
        parts = []
        for frames, positions, rows in map(self.select_tokens, x):
            h, _ = self.stem.forward(p["stem"], frames.astype(p["positions"].dtype), Ctx(keep=False))
            parts.append(h[0, rows] + p["positions"][positions])
        return np.concatenate(parts)

    def _backprop_embedding(self, p: Params, x: Array, dh: Array, g: Grads, ctx: Ctx) -> None:
        for frames, positions, rows in map(self.select_tokens, x):
            own, dh = np.split(dh, [len(rows)])
            if needs_gradient(g, "positions"):
                embed_grad(g["positions"], positions, own)
            if needs_gradient(g, "stem"):
                h, cache = self.stem.forward(p["stem"], frames.astype(dh.dtype), Ctx())
                d = np.zeros_like(h)
                embed_grad(d[0], rows, own)
                self.stem.backward(p["stem"], cache, d, g["stem"], Ctx(dx=False))


class _WeightedAttention(PackedAttention):
    """Attention over subsampled padding, in which each key is weighted by the number of tokens that it represents.

    `total` is the number of tokens in a sample before subsampling.
    """

    net: AudioEncoder
    total: int

    def _compute_weights(self, window: int, for_backward: bool, *group: Array) -> Array:
        q, k, v, out = group
        bias = np.log(self.net.weigh_tokens(q.shape[2], self.total), dtype=q.dtype)
        return attention(q, k, v, None, False, out, for_backward=for_backward, bias=bias[None])
