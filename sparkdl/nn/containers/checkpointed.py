"""Activation checkpointing: recompute activations in the backward pass to save memory."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from dataclasses import dataclass, replace

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Container, NamedSublayer, run_backward, run_forward
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params

Cache = tuple[Array, np.random.Generator | None]  # the input, and the generator's state before the forward pass


@dataclass(frozen=True)
class Checkpointed(Container):
    """Activation checkpointing: stores only a block's input and recomputes the rest during backward.

    The recomputation reuses the same random numbers, so gradients are unchanged. Splitting n equal layers into blocks
    of sqrt(n) stores 2 sqrt(n) activations instead of n, for about a third more time (Chen et al. 2016).

    Args:
        block: The layer to recompute, usually a Sequential.
    """

    block: Layer

    def __post_init__(self) -> None:
        if not isinstance(self.block, Layer):
            raise InvalidValueError(
                f"Checkpointed takes one layer; got {self.block!r}. Write Checkpointed(Sequential([...]))."
            )

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        yield NamedSublayer("block", self.block, in_shape)

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.block.out_shape(in_shape)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Cache]:
        saved_rng = copy.deepcopy(ctx.rng)
        y, _ = run_forward(self.block, p.get("block", {}), x, replace(ctx.for_sublayer("block"), keep=False))
        return y, (x, saved_rng)

    def backward(self, p: Params, cache: Cache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x, saved_rng = cache
        inner = ctx.for_sublayer("block", ctx.dx)
        replay = replace(inner, rng=copy.deepcopy(saved_rng), keep=True)  # copied so that the cache is reusable
        _, block_cache = run_forward(self.block, p.get("block", {}), x, replay)
        return run_backward(self.block, p.get("block", {}), block_cache, dy, g.get("block", {}), inner)
