"""The Dropout layer and the sampling of dropout masks."""

from __future__ import annotations

import math
from dataclasses import dataclass

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.base import SameShapeLayer
from sparkdl.ops.dropout import apply_dropout

BITS = 16


@dataclass(frozen=True)
class Dropout(SameShapeLayer):
    """Randomly zeroes elements during training (Srivastava et al. 2014).

    The remaining elements are scaled by `1 / (1 - rate)`, so the layer is the identity at evaluation.

    Args:
        rate: Probability of zeroing each element, in [0, 1].
    """

    rate: float = 0.5

    def __post_init__(self) -> None:
        if not 0 <= self.rate <= 1:
            raise InvalidValueError(f"Dropout(rate={self.rate}): the rate must be a probability, in [0, 1].")

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array | None]:
        kept = draw_dropout_mask(self.rate, x.shape, ctx)
        return (x if kept is None else apply_dropout(x, kept, self.rate)), kept

    def backward(self, p: Params, cache: Array | None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return dy if cache is None else apply_dropout(dy, cache, self.rate)

    def estimate_cost(self, in_shape: Shape) -> Cost:
        return Cost()  # evaluation does nothing


def draw_dropout_mask(rate: float, shape: Shape, ctx: Ctx) -> Array | None:
    """Draw a dropout mask that is True for kept elements. Return None at evaluation or if `rate` is 0.

    Each element uses 16 random bits, so the effective rate is within 1 / 131,000 of `rate`.
    """
    if not ctx.train or rate == 0:
        return None
    if ctx.rng is None:
        raise InvalidValueError(
            f"Dropout(rate={rate}) draws random numbers in training; pass Ctx(train=True, rng=...)."
        )
    if rate == 1:
        return np.zeros(shape, bool)
    size, threshold = math.prod(shape), min(round(rate * 2**BITS), 2**BITS - 1)
    count = -(-size * BITS // 64)
    source = ctx.rng.bit_generator
    if type(source) is np.random.PCG64:  # the same words, sooner; other generators may have 32 raw bits
        words = source.random_raw(count)
    else:
        words = ctx.rng.integers(0, 2**64 - 1, count, np.uint64, endpoint=True)
    kept: Array = np.greater_equal(words.view(np.uint16)[:size], np.uint16(threshold))
    return kept.reshape(shape)
