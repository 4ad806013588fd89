"""The layer that embeds sparse vectors, such as the n-grams of a text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import COUNT, FRACTION, check_fields
from sparkdl._base.inputs import SparseVectorBatch
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, needs_gradient
from sparkdl.nn.initializers import RandomNormal
from sparkdl.nn.layer import Ctx, Initializer, Layer, Params, ParamSpec
from sparkdl.nn.layers.dropout import draw_dropout_mask
from sparkdl.ops.embedding_bag import sum_bags, sum_bags_grad


@dataclass(frozen=True)
class EmbeddingBag(Layer):
    """Computes a weighted sum of embeddings, `y = sum_i weight_i * E[index_i]`, for each variable-length sample.

    This equals a dense layer without bias on a sparse vector, at a cost proportional to the nonzero entries. Samples
    come from a "text" or "sparse_vector" column. A plain integer is a bag with one index of weight 1.

    Shapes: input (N, 1); output (N, dim); parameter E (size, dim).

    Each input element holds one sample's bag: its indices and their weights.

    Args:
        size: Number of embeddings.
        dim: Length of each embedding.
        dropout: Probability of dropping each entry of a bag during training.
        init: Initializer for the weights. The default is small, so that indices unseen in training hardly matter.
    """

    size: int = field(metadata=COUNT)
    dim: int = field(metadata=COUNT)
    dropout: float = field(default=0.0, metadata=FRACTION)
    init: Initializer = RandomNormal(1e-3)

    def __post_init__(self) -> None:
        check_fields(self)

    def out_shape(self, in_shape: Shape) -> Shape:
        if tuple(in_shape) != (1,):
            raise InvalidValueError(
                "EmbeddingBag takes one bag per sample (a text or sparse vector column), of shape (1,); got "
                f"{tuple(in_shape)}. For a list of token ids, use Embedding instead."
            )
        return (self.dim,)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        return {"E": ParamSpec((self.size, self.dim), self.init)}

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, SparseVectorBatch]:
        self.out_shape(x.shape[1:])
        table, bags = p["E"], SparseVectorBatch.deserialize_vectors(x[:, 0])
        bags.check_indices(len(table))
        weights = bags.weights.astype(table.dtype)
        if (kept := draw_dropout_mask(self.dropout, weights.shape, ctx)) is not None:
            weights *= kept
            weights /= 1 - self.dropout
        bags = bags._replace(weights=weights)
        return sum_bags(table, *bags), bags

    def backward(self, p: Params, cache: SparseVectorBatch, dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape = (len(cache.offsets) - 1, p["E"].shape[1])
        if dy.shape != shape:  # the kernel does not check bounds
            raise InvalidValueError(f"EmbeddingBag expects a gradient of shape {shape}; got {dy.shape}.")
        if needs_gradient(g, "E"):
            sum_bags_grad(g["E"], *cache, dy.astype(cache.weights.dtype, copy=False))
        return np.zeros((len(dy), 1), dy.dtype)

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {"E": (0,)}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        """Estimate the forward compute cost, assuming one embedding lookup per sample (the real number varies).

        Args:
            in_shape: Shape of one input sample, without the batch axis.

        Returns:
            The estimated operation counts and memory traffic of one sample's forward pass.
        """
        return Cost(work=2 * self.dim, depth=1, moved=1 + 2 * self.dim, parameters=self.size * self.dim)
