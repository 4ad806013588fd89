"""The transformer encoder block: self-attention and an MLP with residual connections."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers import sequential
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.activation import GELU
from sparkdl.nn.layers.attention import MultiHeadAttention
from sparkdl.nn.layers.dense import Dense
from sparkdl.nn.layers.dropout import Dropout
from sparkdl.nn.layers.layer_norm import LayerNorm
from sparkdl.nn.layers.window import check_sequence_shape, fill_masked_steps, find_unmasked_steps

STAGES = (("norm1", "attention", "dropout1"), ("norm2", "mlp", "dropout2"))


@dataclass(frozen=True)
class TransformerBlock(sequential.Container):
    """Transformer encoder block: self-attention and a two-layer MLP, each with a residual connection.

    Pre-norm (Xiong et al. 2020) computes `a = x + attention(norm1(x))` and `y = a + mlp(norm2(a))`.
    Post-norm (Vaswani et al. 2017) computes `a = norm1(x + attention(x))` and `y = norm2(a + mlp(a))`.

    Shapes: input and output (N, T, D).

    Args:
        heads: Number of attention heads. It must divide D.
        hidden: Hidden width of the MLP. Defaults to 4 D.
        dropout: Dropout rate on the outputs of the attention and the MLP.
        pre_norm: Whether LayerNorm comes before each sublayer instead of after the residual sum.
        causal: Whether each position attends only to itself and earlier positions.
        mask_value: Time steps whose features all equal this value are padding. They are ignored and stay padding in the
            output. None disables masking.
        activation: The MLP's activation layer.
    """

    heads: int
    hidden: int | None = None
    dropout: float = 0.0
    pre_norm: bool = True
    causal: bool = False
    mask_value: float | None = None
    activation: Layer = GELU()

    def __post_init__(self) -> None:
        check_positive("TransformerBlock", "heads", self.heads)
        if self.hidden is not None:
            check_positive("TransformerBlock", "hidden", self.hidden)
        Dropout(self.dropout)  # checks the rate
        if not isinstance(self.activation, Layer):
            raise InvalidValueError(
                f"TransformerBlock(activation={self.activation!r}): activation must be a layer, such as GELU()."
            )

    def children(self, in_shape: Shape) -> Iterator[sequential.NamedSublayer]:
        check_sequence_shape("TransformerBlock", in_shape)
        for name, layer in self.build_sublayers(in_shape[1]).items():
            if layer != Dropout(0):  # keeps no-op layers out of summaries
                yield sequential.NamedSublayer(name, layer, in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        for _, layer, shape in self.children(in_shape):
            layer.out_shape(shape)
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, tuple[Array | None, dict[str, Any]]]:
        check_sequence_shape("TransformerBlock", x.shape[1:])
        return self.forward_with_sublayers(self.build_sublayers(x.shape[2]), p, x, ctx)

    def backward(self, p: Params, cache: tuple[Array | None, dict[str, Any]], dy: Array, g: Grads, ctx: Ctx) -> Array:
        return self.backward_with_sublayers(self.build_sublayers(dy.shape[2]), p, cache, dy, g, ctx)

    def forward_with_sublayers(
        self, parts: Mapping[str, Any], p: Params, x: Array, ctx: Ctx
    ) -> tuple[Array, tuple[Array | None, dict[str, Any]]]:
        """Run the forward pass with the given sublayers, which may be tensor-parallel shards.

        Args:
            parts: Sublayers by name, with the same keys as the result of `build_sublayers`.
            p: The layer's parameter arrays, by name.
            x: Input sequences (N, T, D).
            ctx: Options of this pass, such as training mode and the random generator.

        Returns:
            The output, with the shape of x, and a cache of the values that the backward pass needs.
        """
        caches, keep = dict[str, Any](), find_unmasked_steps(x, self.mask_value)

        def apply_sublayer(name: str, x: Array) -> Array:
            y: Array
            if name == "attention":  # pass the mask explicitly, since LayerNorm changes the padding value
                with ctx.for_sublayer(name).profile_span("forward"):
                    y, caches[name] = parts[name].forward_with_mask(p[name], x, keep, ctx)
            else:
                y, caches[name] = sequential.run_forward(parts[name], p.get(name, {}), x, ctx.for_sublayer(name))
            return y

        for norm, body, drop in STAGES:
            if self.pre_norm:
                x = _add_skip(parts[body], apply_sublayer(drop, apply_sublayer(body, apply_sublayer(norm, x))), x)
            else:
                x = apply_sublayer(norm, _add_skip(parts[body], apply_sublayer(drop, apply_sublayer(body, x)), x))
        return fill_masked_steps(x, keep, self.mask_value), (keep, caches)

    def backward_with_sublayers(
        self,
        parts: Mapping[str, Any],
        p: Params,
        cache: tuple[Array | None, dict[str, Any]],
        dy: Array,
        g: Grads,
        ctx: Ctx,
    ) -> Array:
        """Run the backward pass with the sublayers that were passed to `forward_with_sublayers`.

        Args:
            parts: The sublayers of the forward pass, by name.
            p: The layer's parameter arrays, by name.
            cache: The cache that `forward_with_sublayers` returned.
            dy: Gradient of the loss with respect to the layer's output.
            g: Arrays by parameter name, to which the gradients are added in place.
            ctx: Options of this pass, such as training mode and the random generator.

        Returns:
            The input gradient (N, T, D).
        """
        keep, caches = cache

        def backprop_sublayer(name: str, dy: Array) -> Array:
            return sequential.run_backward(
                parts[name], p.get(name, {}), caches[name], dy, g.get(name, {}), ctx.for_sublayer(name)
            )

        d = fill_masked_steps(dy, keep, 0)
        for norm, body, drop in reversed(STAGES):
            if self.pre_norm:
                d = d + backprop_sublayer(norm, backprop_sublayer(body, backprop_sublayer(drop, d)))
            else:
                d = backprop_sublayer(norm, d)
                d = d + backprop_sublayer(body, backprop_sublayer(drop, d))
        return d

    def estimate_cost_excluding_children(self, in_shape: Shape) -> Cost:
        n = math.prod(in_shape)
        return Cost(work=2 * n, depth=2, moved=6 * n)  # two sums

    def build_sublayers(self, width: int) -> dict[str, Any]:
        """Build the sublayers of the transformer block.

        Args:
            width: Number of features D of each time step.

        Returns:
            A dict of layers with the keys "norm1", "attention", "dropout1", "norm2", "mlp" and "dropout2".
        """
        hidden = 4 * width if self.hidden is None else self.hidden
        return {
            "norm1": LayerNorm(),
            "attention": MultiHeadAttention(self.heads, self.causal),
            "dropout1": Dropout(self.dropout),
            "norm2": LayerNorm(),
            "mlp": sequential.Sequential([Dense(hidden), self.activation, Dense(width)]),
            "dropout2": Dropout(self.dropout),
        }


def _add_skip(body: Layer, y: Array, x: Array) -> Array:
    """Return y + x for the output y of a block's attention or MLP, in the memory of y unless `body` may keep y."""
    is_spare = y.dtype == x.dtype and (type(body) is MultiHeadAttention or sequential._can_overwrite_output(body))
    total: Array = np.add(y, x, out=y if is_spare else None)
    return total
