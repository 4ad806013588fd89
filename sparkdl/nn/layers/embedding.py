"""The embedding lookup layer."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import check_positive
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidRowError, InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.initializers import RandomNormal
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.ops.embedding import embed, embed_grad


@dataclass(frozen=True)
class Embedding(Layer):
    """Looks up a learned vector for each integer index: `y = E[x]`.

    Indices may be stored as floats. float32 represents them exactly only up to 2^24, so larger tables need float64. An
    index that is fractional or outside [0, size) raises ValueError.

    Shapes: input (N, ...); output (N, ..., dim); parameter E (size, dim).

    Args:
        size: Number of embeddings, such as the vocabulary size.
        dim: Length of each embedding.
        padding_idx: An index that maps to zeros and gets no gradient. Later layers with `mask_value=0` skip it.
        init: Initializer for the weights.
        leading_only: Whether `padding_idx` is padding only at the start of a sequence (N, T), and a token elsewhere.
    """

    size: int
    dim: int
    padding_idx: int | None = None
    init: Initializer = RandomNormal(1.0)
    leading_only: bool = field(default=False, kw_only=True, repr=False)

    def __post_init__(self) -> None:
        check_positive("Embedding", "size", self.size)
        check_positive("Embedding", "dim", self.dim)
        if self.padding_idx is not None and not 0 <= self.padding_idx < self.size:
            raise InvalidValueError(
                f"Embedding(padding_idx={self.padding_idx}): padding_idx must be an index in 0..{self.size - 1}."
            )

    def out_shape(self, in_shape: Shape) -> Shape:
        return (*in_shape, self.dim)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"E": ParamSpec((self.size, self.dim), self.init)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        indices = self._to_validated_indices(x)
        y = embed(p["E"], indices.reshape(-1)).reshape(*x.shape, self.dim)
        if self.padding_idx is not None:
            y[~self._find_tokens(indices)] = 0
        return y, indices

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        indices, drows = cache.reshape(-1), dy.reshape(cache.size, self.dim)
        if self.padding_idx is not None:
            kept = self._find_tokens(cache).reshape(-1)
            indices, drows = indices[kept], drows[kept]
        if needs_gradient(g, "E"):
            embed_grad(g["E"], indices, drows)
        return np.broadcast_to(np.zeros((), dy.dtype), cache.shape)

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {} if self.padding_idx else {"E": range(math.prod(in_shape))}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward cost per sample: the memory traffic of the embeddings that are looked up.

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        rows = math.prod(in_shape)
        return Cost(moved=rows + 2 * rows * self.dim, parameters=self.size * self.dim)

    def _find_tokens(self, indices: Array) -> Array:
        """Return a mask of the indices that are not padding."""
        is_token: Array = indices != self.padding_idx
        return np.logical_or.accumulate(is_token, axis=-1) if self.leading_only else is_token

    def _to_validated_indices(self, x: Array) -> Array:
        exact = x.dtype.kind in "iu" or self.size <= 2 ** (np.finfo(x.dtype).nmant + 1)
        if not exact:
            raise InvalidValueError(
                f"Embedding(size={self.size}): {x.dtype} has exact integers up to 2^{np.finfo(x.dtype).nmant + 1} "
                f"only, too few to index this embedding table. Train in float64, or hash the indices into fewer rows."
            )
        with np.errstate(invalid="ignore"):  # NaN and infinities are found below
            indices = x.astype(np.intp)
        bad = np.flatnonzero(~((indices == x) & (indices >= 0) & (indices < self.size)))
        if bad.size:
            raise InvalidRowError(
                f"Embedding(size={self.size}) takes integers in 0..{self.size - 1}; got {x.flat[bad[0]]} "
                f"({bad.size} of {x.size} are invalid). Encode the values as indices, or increase size."
            )
        return indices
