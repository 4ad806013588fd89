"""Layers that prepare token sequences, with one token per column, per list item or per step of a recording."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import compress
from typing import Any, ClassVar, NamedTuple

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.inputs import Input, Inputs
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost, estimate_dot_product_cost
from sparkdl.nn.gradients import Grads, add_gradient
from sparkdl.nn.initializers import RandomNormal, Zeros
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.nn.layers.tabular import TableEmbedding
from sparkdl.nn.layers.window import check_sequence_shape
from sparkdl.ops.embedding import embed, embed_grad


class _TokenCache(NamedTuple):
    embedded: Any  # of the inner TableEmbedding
    values: Array | None  # (N, S')


@dataclass(frozen=True)
class FeatureTokens(Layer):
    """Embeds each of the J columns of a tabular row as one token (Gorishniy et al. 2021, arXiv:2106.11959).

    Categorical and binned numeric columns are embedded as in `TableEmbedding`. Any other column x_j becomes `x_j W_j +
    b_j`. The input gets no gradient.

    Shapes: input (N, row width); output (N, J, dim).

    Args:
        inputs: The feature columns, in the order in which they appear in a row.
        dim: Embedding size.
        init: Initializer for all parameters. None uses a default for each column type.
    """

    inputs: Sequence[Input]
    dim: int = 16
    init: Initializer | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "inputs", tuple(self.inputs))
        check_positive("FeatureTokens", "dim", self.dim)
        if not self.inputs:
            raise InvalidValueError("FeatureTokens needs at least one input column; got an empty list of inputs.")

    def out_shape(self, in_shape: Shape) -> Shape:
        expected = tuple(Inputs(self.inputs))
        if tuple(in_shape) != expected:
            raise InvalidValueError(f"FeatureTokens takes samples of shape {expected}; got {tuple(in_shape)}.")
        return len(self.inputs), self.dim

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self.out_shape(in_shape)
        specs = dict[str, ParamSpec]()
        if self.embedding_layer is not None:
            specs |= self.embedding_layer.declare_params(Inputs(self.embedding_layer.inputs))
        if others := len(self.linear_weight_offsets):
            specs["values/W"] = ParamSpec((len(self.embedded_and_linear_indices[1]), self.dim), RandomNormal(0.3))
            specs["values/b"] = ParamSpec((others, self.dim), Zeros())
        return specs if self.init is None else {k: spec._replace(init=self.init) for k, spec in specs.items()}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _TokenCache]:
        self.out_shape(x.shape[1:])
        inner, others = self.embedded_and_linear_indices
        tokens, embedded, values = list[Array](), None, None
        if self.embedding_layer is not None:
            y, embedded = self.embedding_layer.forward(p, x[:, inner], ctx)
            tokens.append(y.reshape(len(x), int(self.embedded_column_mask.sum()), self.dim))
        if len(others):
            W, b = p["values"]["W"], p["values"]["b"]
            values = x[:, others].astype(W.dtype)
            tokens.append(np.add.reduceat(values[:, :, None] * W, self.linear_weight_offsets, axis=1) + b)
        if len(tokens) == 1:
            return tokens[0], _TokenCache(embedded, values)
        y = np.empty((len(x), *self.out_shape(x.shape[1:])), tokens[0].dtype)
        y[:, self.embedded_column_mask], y[:, ~self.embedded_column_mask] = tokens
        return y, _TokenCache(embedded, values)

    def backward(self, p: Params, cache: _TokenCache, dy: Array, g: Grads, ctx: Ctx) -> Array:
        if self.embedding_layer is not None:
            rows = dy[:, self.embedded_column_mask].reshape(len(dy), int(self.embedded_column_mask.sum()) * self.dim)
            self.embedding_layer.backward(p, cache.embedded, rows, g, replace(ctx, dx=False))
        if cache.values is not None:
            dtokens, columns = dy[:, ~self.embedded_column_mask], len(self.embedded_and_linear_indices[1])
            owners = np.searchsorted(self.linear_weight_offsets, np.arange(columns), side="right") - 1
            add_gradient(g["values"]["W"], np.einsum("ns,nsd->sd", cache.values, dtokens[:, owners]))
            add_gradient(g["values"]["b"], dtokens.sum(axis=0))
        return np.zeros((len(dy), *Inputs(self.inputs)), dy.dtype) if ctx.dx else dy

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        inner = self.embedded_and_linear_indices[0]
        known = {} if self.embedding_layer is None else self.embedding_layer.declare_embedding_lookups(in_shape)
        return {name: inner[list(at)].tolist() for name, at in known.items()}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        tokens = math.prod(self.out_shape(in_shape))
        others = len(self.embedded_and_linear_indices[1])
        work = estimate_dot_product_cost(self.dim, others, bias=True) if others else Cost()
        return add_memory_cost(self, in_shape, work.in_parallel_with(Cost(work=2 * tokens, depth=1)))

    @cached_property
    def embedded_column_mask(self) -> Array:
        """A boolean array with one entry per column: True for categorical and binned numeric columns.

        :meta private:
        """
        return np.array([bool(part.size or part.bins) for part in self.inputs])

    @cached_property
    def embedding_layer(self) -> TableEmbedding | None:
        """The layer that embeds the categorical and binned columns, if there are any.

        :meta private:
        """
        parts = [replace(part, dim=0) for part in compress(self.inputs, self.embedded_column_mask)]
        return TableEmbedding(parts, self.dim) if parts else None

    @cached_property
    def embedded_and_linear_indices(self) -> tuple[Array, Array]:
        """Two arrays of indices into an input row: those of embedded features and those of the remaining features.

        Categorical and binned numeric features are embedded. The remaining features are projected linearly.

        :meta private:
        """
        inner = np.repeat(self.embedded_column_mask, [part.width for part in self.inputs])
        return np.flatnonzero(inner), np.flatnonzero(~inner)

    @cached_property
    def linear_weight_offsets(self) -> Array:
        """The row at which each unbinned numeric column's weights start in their shared projection matrix.

        :meta private:
        """
        widths = [part.width for part, inner in zip(self.inputs, self.embedded_column_mask, strict=True) if not inner]
        return np.cumsum([0, *widths], dtype=np.intp)[:-1]


@dataclass(frozen=True)
class ListTokens(Layer):
    """Converts a column that holds a list of L items to a sequence of L embedding vectors (tokens).

    Categorical items are looked up in an embedding table E (size, dim). Items that are vectors of s numbers are
    multiplied by a weight matrix W (s, dim). Padding (index 0 or an all-zero vector) gives a zero token, which layers
    with `mask_value=0` skip. The input gets no gradient.

    Shapes: input (N, part.width); output (N, L, dim).

    Args:
        part: The list column, of shape (L,) for categories or (L, s) for numeric vectors.
        dim: Embedding size.
        init: Initializer for the weights.
    """

    part: Input
    dim: int = 16
    init: Initializer = RandomNormal(0.3)

    def __post_init__(self) -> None:
        check_positive("ListTokens", "dim", self.dim)
        if len(self.part.shape) != (1 if self.part.size else 2):
            raise InvalidValueError(
                "ListTokens takes lists of categories, of shape (length,), or lists of numeric vectors, of shape "
                f"(length, features); got {self.part}."
            )

    def out_shape(self, in_shape: Shape) -> Shape:
        if tuple(in_shape) != (self.part.width,):
            raise InvalidValueError(f"ListTokens takes samples of shape ({self.part.width},); got {tuple(in_shape)}.")
        return self.part.shape[0], self.dim

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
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
            present = np.flatnonzero(cache)
            embed_grad(g["E"][...], cache[present], rows[present])
        else:
            add_gradient(g["W"], cache.T @ rows)
        return np.zeros((len(dy), self.part.width), dy.dtype) if ctx.dx else dy

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {"E": range(self.part.width)} if self.part.size else {}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        tokens = math.prod(self.out_shape(in_shape))
        work = Cost() if self.part.size else estimate_dot_product_cost(tokens, self.part.shape[1], bias=False)
        return add_memory_cost(self, in_shape, work)


@dataclass(frozen=True)
class MarkSteps(Layer):
    """Adds 2^-10 to the all-zero steps of a sequence that follow its first other step.

    Layers with `mask_value=0` then skip the padding of `data.pad`, but not a silence within a recording.

    Shapes: input and output (N, T, D).
    """

    MARK: ClassVar[float] = 2.0**-10

    def out_shape(self, in_shape: Shape) -> Shape:
        check_sequence_shape("MarkSteps", in_shape)
        return in_shape

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, None]:
        self.out_shape(x.shape[1:])
        is_nonzero = x.any(axis=2, keepdims=True)
        is_silent = np.logical_or.accumulate(is_nonzero, axis=1) & ~is_nonzero
        return x + self.MARK * is_silent.astype(x.dtype), None

    def backward(self, p: Params, cache: None, dy: Array, g: Grads, ctx: Ctx) -> Array:
        return dy
