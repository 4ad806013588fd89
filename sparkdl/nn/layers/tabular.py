"""The input layer of tabular models."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.fields import check_positive
from sparkdl.inputs import Input, Inputs
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import add_gradient, get_accumulator
from sparkdl.nn.initializers import RandomNormal
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.ops.embedding import embed, embed_grad
from sparkdl.ops.piecewise import piecewise_linear_embed, piecewise_linear_embed_grad

__all__ = ["NUMBERS", "TableEmbedding", "escape_column_name"]

NUMBERS = "numbers"  # parameter prefix for the binned numeric columns


@dataclass(frozen=True)
class _CategoryEmbeddingInitializer:
    """Normal initializer for category embeddings that sets the first two rows to zero.

    Row 0 stands for missing values and row 1 for unseen categories. Training may never update these rows.
    """

    def __call__(self, rng: np.random.Generator, shape: Shape) -> Array:
        return self.rows(rng, 0, shape)

    def rows(self, rng: np.random.Generator, start: int, shape: Shape) -> Array:
        """Draw initial values for consecutive rows of an embedding table, beginning at row `start`."""
        table = 0.3 * rng.standard_normal(shape)
        table[: max(0, 2 - start)] = 0
        return table


class _EmbeddingCache(NamedTuple):
    position: Array  # (N, J)
    z: Array  # (N, J)
    indices: dict[str, Array]  # (N, entries)


@dataclass(frozen=True)
class TableEmbedding(Layer):
    """Embeds each column of a tabular row and concatenates the results.

    A categorical column is looked up in its embedding table E (size, dim). A list of categories becomes the sum of its
    embeddings, ignoring the padding index 0.

    A numeric column with M bins gets a piecewise-linear embedding (Gorishniy et al. 2022, arXiv:2203.05556): `v +
    sum_{m<b} w_m + f * w_b + z * l` for a standardized value z at fraction f of bin b, or `v + w_M` if missing. Other
    numeric columns pass through.

    The learned vectors are w_m for each bin m, w_M for a missing value, the bias v and the linear weight l.

    Shapes: flat input and output rows; for J binned columns, parameters w (J, M + 1, dim), v and l (J, dim).

    Args:
        inputs: The feature columns, in the order in which they appear in a row.
        dim: Embedding size. A categorical column's `Input.dim` overrides it.
    """

    inputs: Sequence[Input]
    dim: int = 16

    def __post_init__(self) -> None:
        object.__setattr__(self, "inputs", tuple(self.inputs))
        check_positive("TableEmbedding", "dim", self.dim)
        if not self.inputs:
            raise InvalidValueError("TableEmbedding needs at least one input column; got an empty list of inputs.")

    def out_shape(self, in_shape: Shape) -> Shape:
        if tuple(in_shape) != tuple(Inputs(self.inputs)):
            raise InvalidValueError(
                f"TableEmbedding takes samples of shape {tuple(Inputs(self.inputs))} for the columns "
                f"{', '.join(part.name for part in self.inputs)}; got {tuple(in_shape)}."
            )
        return (sum(self._get_output_width(part) for part in self.inputs),)

    def declare_params(self, in_shape: Shape) -> dict[str, ParamSpec]:
        self.out_shape(in_shape)
        specs = dict[str, ParamSpec]()
        if numbers := len(self._binned_columns):
            shape = (numbers, self._bin_count + 1, self.dim)
            specs[f"{NUMBERS}/w"] = ParamSpec(shape, RandomNormal(0.3 / self._bin_count**0.5))
            specs[f"{NUMBERS}/v"] = ParamSpec((numbers, self.dim), RandomNormal(0.1))
            specs[f"{NUMBERS}/l"] = ParamSpec((numbers, self.dim), RandomNormal(0.3))
        for part in self.inputs:
            if part.size:
                specs[f"{escape_column_name(part)}/E"] = ParamSpec(
                    (part.size, self._get_output_width(part)), _CategoryEmbeddingInitializer()
                )
        return specs

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, _EmbeddingCache]:
        dtype = next(iter(_iter_param_arrays(p)), x).dtype
        position, z = (x[:, [at.start + i for _, at in self._binned_columns]] for i in (0, 1))
        z = z.astype(dtype)
        numeric_vectors = None
        if self._binned_columns:
            numeric_params = p[NUMBERS]
            numeric_vectors = piecewise_linear_embed(
                position, z, numeric_params["w"], numeric_params["v"], numeric_params["l"]
            )
        pieces, indices, number = list[Array](), dict[str, Array](), 0
        for part, at in self._column_slices:
            if part.bins and numeric_vectors is not None:
                pieces.append(numeric_vectors[:, number])
                number += 1
            elif part.size:
                indices[part.name] = index = x[:, at].astype(np.intp)
                pieces.append(_embed_categories(p[escape_column_name(part)]["E"], index))
            else:
                pieces.append(x[:, at].astype(dtype))
        return np.concatenate(pieces, axis=1), _EmbeddingCache(position, z, indices)

    def backward(self, p: Params, cache: _EmbeddingCache, dy: Array, g: Params, ctx: Ctx) -> Array:
        at, numeric_vectors = 0, list[Array]()
        for part in self.inputs:
            piece = dy[:, at : at + self._get_output_width(part)]
            at += self._get_output_width(part)
            if part.bins:
                numeric_vectors.append(piece)
            elif part.size:
                index = cache.indices[part.name]
                rows = np.repeat(piece, index.shape[1], axis=0) if index.shape[1] > 1 else np.ascontiguousarray(piece)
                flat = index.reshape(-1)
                kept = np.flatnonzero(flat) if index.shape[1] > 1 else slice(None)
                embed_grad(g[escape_column_name(part)]["E"][...], flat[kept], rows[kept])
        if numeric_vectors:
            grads = piecewise_linear_embed_grad(
                cache.position, cache.z, np.stack(numeric_vectors, axis=1), self._bin_count
            )
            for name, grad in zip(("w", "v", "l"), grads, strict=True):
                add_gradient(get_accumulator(g[NUMBERS], name), grad)
        return np.zeros((len(dy), Inputs(self.inputs)[0]), dy.dtype) if ctx.dx else dy

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {
            f"{escape_column_name(part)}/E": range(at.start, at.stop) for part, at in self._column_slices if part.size
        }

    def estimate_cost(self, in_shape: Shape) -> Cost:
        width = self.out_shape(in_shape)[0]
        return add_memory_cost(self, in_shape, Cost(work=2 * width, depth=1))

    @cached_property
    def _column_slices(self) -> list[tuple[Input, slice]]:
        return list(Inputs(self.inputs).iter_column_slices())

    @cached_property
    def _binned_columns(self) -> list[tuple[Input, slice]]:
        return [(part, at) for part, at in self._column_slices if part.bins]

    @property
    def _bin_count(self) -> int:
        return max(part.bins for part, _ in self._binned_columns)

    def _get_output_width(self, column: Input) -> int:
        if column.size:
            return column.dim or self.dim
        return self.dim if column.bins else column.width


def _embed_categories(table: Array, index: Array) -> Array:
    """Look up a categorical column's embeddings. For a list of categories per sample, sum their embeddings.

    `index` has the shape (batch, 1) or (batch, list length). In lists, index 0 is padding and is ignored.
    """
    rows = embed(table, index.reshape(-1)).reshape(*index.shape, table.shape[1])
    if index.shape[1] == 1:
        return np.asarray(rows[:, 0])
    rows[index == 0] = 0
    return np.asarray(rows.sum(axis=1))


def escape_column_name(part: Input) -> str:
    """Escape "/" in a feature column's name, so that it can be part of a parameter name such as "city/E"."""
    return part.name.replace("/", "%2F")


def _iter_param_arrays(p: Params) -> Iterator[Array]:
    for value in p.values():
        if isinstance(value, np.ndarray):
            yield value
        else:
            yield from _iter_param_arrays(value)
