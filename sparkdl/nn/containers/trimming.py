"""Running a chain of layers on padded sequences at the cost of their own lengths."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Params

SHORT_STEPS = 32  # up to this length, another pass would cost more than the padding that it skips


class Chain(Protocol):
    """Layers that run one after another."""

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]: ...

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array: ...


@dataclass(frozen=True)
class ChainPair:
    """Runs `first` and then `second`."""

    first: Chain
    second: Chain

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        """Return the output, and the caches of both chains."""
        x, first = self.first.forward(p, x, ctx)
        y, second = self.second.forward(p, x, ctx)
        return y, [first, second]

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        """Add the gradients of both chains to `g`, in place, and return the input gradient."""
        return self.first.backward(p, cache[0], self.second.backward(p, cache[1], dy, g, ctx._replace(dx=True)), g, ctx)


@dataclass(frozen=True)
class TrimmingChain:
    """Runs `chain` once for each group of rows of similar length, without the steps that are zero in the whole group.

    Unless `trims_end`, only leading zeros are padding.
    """

    chain: Chain
    trims_end: bool

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, list[Any]]:
        """x (N, T, ...) -> y (N, ...). The cache holds the input shape, then each group's position and caches."""
        # Workers that exchange the factors of a gradient expect one pair per layer, of the same size on all of them.
        is_whole = not len(x) or ctx.exchange.outer is not None
        groups = [(np.arange(len(x)), slice(0, x.shape[1]))] if is_whole else list(self._group_rows(x))
        outputs = []
        cache: list[Any] = [x.shape]
        for rows, steps in groups:
            y, saved = self.chain.forward(p, x[rows, steps], ctx._replace(trimmed=(steps.start, x.shape[1])))
            outputs.append(y)
            cache.append((rows, steps, saved))
        order = np.concatenate([rows for rows, _ in groups])
        return np.concatenate(outputs)[np.argsort(order)], cache

    def backward(self, p: Params, cache: list[Any], dy: Array, g: Grads, ctx: Ctx) -> Array:
        """Add the gradients of all groups to `g`, in place, and return the input gradient."""
        shape, *groups = cache
        dx = np.zeros(shape, dy.dtype) if ctx.dx else dy
        # A layer's gradients may be sent only after the last group has added to them.
        silent = ctx._replace(exchange=replace(ctx.exchange, ready=None))
        for i, (rows, steps, saved) in enumerate(groups, 1):
            part = self.chain.backward(p, saved, dy[rows], g, ctx if i == len(groups) else silent)
            if ctx.dx:
                dx[rows, steps] = part
        return dx

    def _group_rows(self, x: Array) -> Iterator[tuple[Array, slice]]:
        """Yield rows whose lengths differ by less than a factor of 2, and the steps that cover them."""
        length = x.shape[1]
        is_used = (x != 0).reshape(len(x), length, -1).any(axis=2)
        is_empty = ~is_used.any(axis=1)
        starts = np.where(is_empty, length, is_used.argmax(axis=1))
        stops = np.where(is_empty, 0, length - is_used[:, ::-1].argmax(axis=1) * self.trims_end)
        lengths = stops - starts
        remaining = np.arange(len(x))
        while len(remaining):
            longest = lengths[remaining].max()
            is_member = (2 * lengths[remaining] > longest) | (longest <= SHORT_STEPS)
            rows = remaining[is_member]
            stop = max(int(stops[rows].max()), 1)  # layers need a step even if all rows are empty
            yield rows, slice(min(int(starts[rows].min()), stop - 1), stop)
            remaining = remaining[~is_member]
