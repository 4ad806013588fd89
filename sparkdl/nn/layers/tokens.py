"""Samples of a table as sequences of vectors: a token for each column, or one for each entry of a list."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.inputs import Input, Inputs
from sparkdl.nn.cost import Cost, sums_of_products
from sparkdl.nn.gradients import add
from sparkdl.nn.initializers import RandomNormal, Zeros
from sparkdl.nn.layer import Ctx, Grads, Initializer, Layer, Params, ParamSpec, priced
from sparkdl.nn.layers._window import positive
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.ops.embedding import embed, embed_grad

__all__ = ["FeatureTokens", "ListTokens"]


class _Cache(NamedTuple):
    embedded: Any  # of the inner TableEmbedding
    values: Array | None  # (N, S')


@dataclass(frozen=True)
class FeatureTokens(Layer):
    """Turns each of the J named parts of a sample into a vector: x (N, S) -> y (N, J, dim).

    Categories and numbers among bins become what they are in `TableEmbedding`. Any other part, x_j with s entries,
    becomes x_j W_j + b_j; W (S', dim) holds the W_j (s, dim) of all such parts one below the other, b (J', dim) their
    b_j. `init` draws all parameters, in place of what each kind has. x has no gradient.

    Source: Gorishniy et al. 2021 (arXiv:2106.11959). With dim = 1 and summed over J it is a linear model.
    """

    inputs: Sequence[Input]
    dim: int = 16
    init: Initializer | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "inputs", tuple(self.inputs))
        positive("FeatureTokens", "dim", self.dim)
        if not self.inputs:
            raise InvalidValueError("FeatureTokens needs at least one input.")

    def out_shape(self, in_shape: Shape) -> Shape:
        expected = tuple(Inputs(self.inputs))
        if tuple(in_shape) != expected:
            raise InvalidValueError(f"FeatureTokens takes samples of shape {expected}; got {tuple(in_shape)}.")
        return len(self.inputs), self.dim

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self.out_shape(in_shape)
        specs = dict[str, ParamSpec]()
        if self._embedding is not None:
            specs |= self._embedding.specs(Inputs(self._embedding.inputs))
        if others := len(self._starts):
            specs["values/W"] = ParamSpec((len(self._columns[1]), self.dim), RandomNormal(0.3))
            specs["values/b"] = ParamSpec((others, self.dim), Zeros())
        return specs if self.init is None else {k: spec._replace(init=self.init) for k, spec in specs.items()}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _Cache]:
        self.out_shape(x.shape[1:])
        inner, others = self._columns
        tokens, embedded, values = list[Array](), None, None
        if self._embedding is not None:
            y, embedded = self._embedding.forward(p, x[:, inner], ctx)
            tokens.append(y.reshape(len(x), int(self._kinds.sum()), self.dim))
        if len(others):
            W, b = p["values"]["W"], p["values"]["b"]
            values = x[:, others].astype(W.dtype)
            tokens.append(np.add.reduceat(values[:, :, None] * W, self._starts, axis=1) + b)
        if len(tokens) == 1:
            return tokens[0], _Cache(embedded, values)
        y = np.empty((len(x), *self.out_shape(x.shape[1:])), tokens[0].dtype)
        y[:, self._kinds], y[:, ~self._kinds] = tokens
        return y, _Cache(embedded, values)

    def backward(self, p: Params, cache: _Cache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        if self._embedding is not None:
            rows = dy[:, self._kinds].reshape(len(dy), int(self._kinds.sum()) * self.dim)
            self._embedding.backward(p, cache.embedded, rows, g, replace(ctx, dx=False))
        if cache.values is not None:
            dtokens, columns = dy[:, ~self._kinds], len(self._columns[1])
            owners = np.searchsorted(self._starts, np.arange(columns), side="right") - 1
            add(g["values"]["W"], np.einsum("ns,nsd->sd", cache.values, dtokens[:, owners]))
            add(g["values"]["b"], dtokens.sum(axis=0))
        return np.zeros((len(dy), *Inputs(self.inputs)), dy.dtype) if ctx.dx else dy

    def lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        inner, known = self._columns[0], {} if self._embedding is None else self._embedding.lookups(in_shape)
        return {name: inner[list(at)].tolist() for name, at in known.items()}

    def cost(self, in_shape: Shape) -> Cost:
        tokens = math.prod(self.out_shape(in_shape))
        others = len(self._columns[1])
        work = sums_of_products(self.dim, others, bias=True) if others else Cost()
        return priced(self, in_shape, work.beside(Cost(work=2 * tokens, depth=1)))

    @cached_property
    def _kinds(self) -> Array:
        """Which parts the inner `TableEmbedding` takes, (J,)."""
        return np.array([bool(part.size or part.bins) for part in self.inputs])

    @cached_property
    def _embedding(self) -> TableEmbedding | None:
        parts = [replace(part, dim=0) for part, inner in zip(self.inputs, self._kinds, strict=True) if inner]
        return TableEmbedding(parts, self.dim) if parts else None

    @cached_property
    def _columns(self) -> tuple[Array, Array]:
        """The columns of x that the inner layer takes, and the others."""
        inner = np.repeat(self._kinds, [part.width for part in self.inputs])
        return np.flatnonzero(inner), np.flatnonzero(~inner)

    @cached_property
    def _starts(self) -> Array:
        """Where each of the other parts begins among their columns."""
        widths = [part.width for part, inner in zip(self.inputs, self._kinds, strict=True) if not inner]
        return np.cumsum([0, *widths], dtype=np.intp)[:-1]


@dataclass(frozen=True)
class ListTokens(Layer):
    """Turns each entry of a list, one part of a sample, into a vector: x (N, width) -> y (N, L, dim).

    `part` is a list of L categories, of which index i becomes row i of E (size, dim), or one of L steps of s numbers,
    each multiplied by W (s, dim). What is missing, index 0 or a step of zeros, becomes zeros, which recurrent and
    attention layers with mask_value = 0 skip. x has no gradient.
    """

    part: Input
    dim: int = 16
    init: Initializer = RandomNormal(0.3)

    def __post_init__(self) -> None:
        positive("ListTokens", "dim", self.dim)
        if len(self.part.shape) != (1 if self.part.size else 2):
            raise InvalidValueError(f"ListTokens takes lists of categories (L,), or of steps (L, s); got {self.part}.")

    def out_shape(self, in_shape: Shape) -> Shape:
        if tuple(in_shape) != (self.part.width,):
            raise InvalidValueError(f"ListTokens takes samples of shape ({self.part.width},); got {tuple(in_shape)}.")
        return self.part.shape[0], self.dim

    def specs(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self.out_shape(in_shape)
        if self.part.size:
            return {"E": ParamSpec((self.part.size, self.dim), self.init)}
        return {"W": ParamSpec((self.part.shape[1], self.dim), self.init)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        shape = (len(x), *self.out_shape(x.shape[1:]))
        if not self.part.size:
            steps = x.astype(p["W"].dtype).reshape(len(x) * self.part.shape[0], self.part.shape[1])
            return (steps @ p["W"]).reshape(shape), steps
        index = x.astype(np.intp).reshape(-1)
        y = embed(p["E"], index)
        y[index == 0] = 0
        return y.reshape(shape), index

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        rows = dy.reshape(len(cache), self.dim)
        if self.part.size:
            there = np.flatnonzero(cache)
            embed_grad(g["E"][...], cache[there], rows[there])
        else:
            add(g["W"], cache.T @ rows)
        return np.zeros((len(dy), self.part.width), dy.dtype) if ctx.dx else dy

    def lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {"E": range(self.part.width)} if self.part.size else {}

    def cost(self, in_shape: Shape) -> Cost:
        tokens = math.prod(self.out_shape(in_shape))
        work = Cost() if self.part.size else sums_of_products(tokens, self.part.shape[1], bias=False)
        return priced(self, in_shape, work)
