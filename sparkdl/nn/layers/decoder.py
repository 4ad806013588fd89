"""A causal transformer that computes the loss of each token of an answer."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec
from sparkdl.nn.layers.packed_transformer import EMBEDDING_INIT, PackedTransformer
from sparkdl.nn.layers.text_readers import TOKEN_TABLE
from sparkdl.nn.layers.transformer_options import NO_POOLING
from sparkdl.nn.layers.transformer_pass import TransformerPass, scatter_rows
from sparkdl.ops.embedding import embed_grad
from sparkdl.ops.matmul import matmul
from sparkdl.ops.vocabulary import iter_token_losses


@dataclass(frozen=True, kw_only=True)
class TextDecoder(PackedTransformer):
    """A language model, by default with Llama's RMSNorm, rotary positions and SwiGLU (Touvron et al. 2023).

    The input holds token IDs plus one, followed by zeros. A negative ID marks a token of an answer. The output is the
    cross-entropy of each such token, given the tokens before it, and 0 elsewhere. Leading tokens that the samples have
    in common, such as a system prompt, are computed once. The arguments not listed here are those of
    `TransformerOptions`, with Llama's defaults. `causal` and the arguments for pooling and distances do not apply.

    Shapes: input and output (N, L).

    Args:
        vocabulary: Number of tokens in the vocabulary.
        key_heads: Number of heads of the keys and the values. It must divide `heads`.
        head_size: Even size of each head.
        positions: Maximum sequence length.
        tied: Whether the output layer is the table of token embeddings.
        logit_scale: Factor of the logits.
    """

    skips_padding = True

    vocabulary: int
    key_heads: int = field()
    head_size: int = field()
    positions: int = 2048
    tied: bool = True
    logit_scale: float = 1.0
    activation: str = "silu"
    eps: float = 1e-6
    gated: bool = True
    bias: bool = False
    norm: str = "rms"
    pre_norm: bool = True
    rotary_base: float = 10_000.0
    has_outliers: bool = True
    # The options of encoders do not apply.
    causal: bool = field(default=True, init=False, repr=False)
    pooling: str = field(default=NO_POOLING, init=False, repr=False)
    normalize: bool = field(default=False, init=False, repr=False)
    relative_bias: bool = field(default=False, init=False, repr=False)
    prompt_tokens: int = field(default=0, init=False, repr=False)
    head: Layer | None = field(default=None, init=False, repr=False)
    output_dim: int = field(default=0, init=False, repr=False)

    def _check_attention(self) -> None:
        for name in ("vocabulary", "key_heads", "head_size"):
            check_positive("TextDecoder", name, getattr(self, name))
        super()._check_attention()

    def out_shape(self, in_shape: Shape) -> Shape:
        return (self._compute_max_tokens_per_sample(in_shape),)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        specs = super().declare_params(in_shape)
        if not self.tied:
            specs["head/E"] = ParamSpec((self.vocabulary, self.width), EMBEDDING_INIT)
        return specs

    def get_output_table(self, p: Params) -> Array:
        """Return the embeddings (V, D) whose products with a state are its logits, or their gradient."""
        return np.asarray(p["tokens"]["E"][1:] if self.tied else p["head"]["E"])

    def _start_pass(self, x: Array, ctx: Ctx) -> TransformerPass:
        return DecoderPass(self, x, ctx)

    def _compute_max_tokens_per_sample(self, in_shape: Shape) -> int:
        if len(in_shape) != 1 or in_shape[0] > self.positions:
            raise InvalidValueError(
                f"TextDecoder expects samples of up to {self.positions} tokens; got shape {tuple(in_shape)}."
            )
        return in_shape[0]

    def count_tokens(self, x: Array) -> Array:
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
    shares_prefix = True

    def __init__(self, net: TextDecoder, x: Array, ctx: Ctx, first_positions: Array | int = 0) -> None:
        super().__init__(net, np.count_nonzero(x, axis=1), ctx)
        samples, steps = np.nonzero(x)
        ids = x[samples, steps].astype(np.intp)
        answers = np.flatnonzero((ids < 0) & (steps > 0))
        common = np.logical_and.accumulate(((x == x[0]) & (x > 0)).all(axis=0)).sum()
        self.prefix = max(0, int(common) - 1) * self.shares_prefix  # the last common token may predict an answer
        is_own = (samples == 0) | (steps >= self.prefix)
        self.own = np.flatnonzero(is_own)  # the tokens that are computed
        self.sources = np.where(is_own, np.cumsum(is_own) - 1, steps)  # each token's row among those
        self.predicting = self.sources[answers - 1]
        self.targets = -ids[answers] - 1
        self.outputs = samples[answers], steps[answers]
        self.positions = (steps + first_positions)[is_own]
        self.owners = samples[is_own]

    def locate_outputs(self, rows: Array) -> tuple[Array, ...]:
        return rows[self.outputs[0]], self.outputs[1]

    def forward(self, p: Params, h: Array) -> Array:
        return super().forward(p, h[self.own])

    def backward(self, p: Params, dy: Array, g: Grads, lowest: int | None) -> Array | None:
        d = super().backward(p, dy, g, lowest)
        return None if d is None else scatter_rows(d, self.own, len(self.sources))

    def list_kept_tokens(self, block: int) -> Array | slice:
        return self.predicting if block == self.net.depth - 1 else slice(None)

    def _attend(self, heads: Array, window: int) -> Array:
        return np.asarray(super()._attend(heads[self.sources], window)[self.own])

    def _backprop_attend(self, dy: Array) -> Array:
        whole = super()._backprop_attend(scatter_rows(dy, self.own, len(self.sources)))
        dheads: Array = whole[self.own]
        for start in self.starts[1:]:
            dheads[: self.prefix] += whole[start : start + self.prefix]
        return dheads

    def _pool_tokens(self, h: Array) -> Array:
        return h * self.net.logit_scale

    def _backprop_pooling(self, dy: Array) -> Array:
        return dy * self.net.logit_scale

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
