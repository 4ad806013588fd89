"""A layer that runs test hooks during training."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sparkdl import nn

__all__ = ["Does"]


@dataclass(frozen=True)
class Does(nn.Layer):
    """An identity layer that calls the `forward` and `backward` hooks with the layer context."""

    forward_does: Callable[[nn.Ctx], None] = lambda ctx: None
    backward_does: Callable[[nn.Ctx], None] = lambda ctx: None

    def out_shape(self, in_shape: nn.Shape) -> nn.Shape:
        return in_shape

    def forward(self, p: Any, x: nn.Array, ctx: nn.Ctx) -> tuple[nn.Array, Any]:
        self.forward_does(ctx)
        return x, None

    def backward(self, p: Any, cache: Any, dy: nn.Array, g: Any, ctx: nn.Ctx) -> nn.Array:
        self.backward_does(ctx)
        return dy
