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
    indices: Array  # (category entries of a row, N)


class _ColumnLayout(NamedTuple):
    """Where a feature column's values are in an input row, among the row's category indices, and in an output row."""

    column: Input
    param_name: str
    inputs: slice
    indices: slice
    outputs: slice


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
        position, z = (
            x.take(self._binned_input_positions, axis=1),
            x.take(self._binned_input_positions + 1, axis=1).astype(dtype),
        )
        indices = x.T[self._category_input_positions].astype(np.intp, order="C")
        y = np.empty((len(x), self._columns[-1].outputs.stop), dtype)
        if len(self._binned_input_positions):
            numbers = p[NUMBERS]
            vectors = piecewise_linear_embed(position, z, numbers["w"], numbers["v"], numbers["l"])
            for j, layout in enumerate(self._binned_columns):
                y[:, layout.outputs] = vectors[:, j]
        for column, name, inputs, entries, outputs in self._columns:
            if not column.bins:
                y[:, outputs] = _embed_categories(p[name]["E"], indices[entries]) if column.size else x[:, inputs]
        return y, _EmbeddingCache(position, z, indices)

    def backward(self, p: Params, cache: _EmbeddingCache, dy: Array, g: Params, ctx: Ctx) -> Array:
        for column, name, _, entries, outputs in self._columns:
            if column.size and not column.bins:
                _add_category_gradients(g[name]["E"], cache.indices[entries], dy[:, outputs])
        if len(self._binned_input_positions):
            vectors = dy.take(self._binned_output_positions, axis=1)
            grads = piecewise_linear_embed_grad(cache.position, cache.z, vectors, self._bin_count)
            for name, grad in zip(("w", "v", "l"), grads, strict=True):
                add_gradient(get_accumulator(g[NUMBERS], name), grad)
        return np.zeros((len(dy), Inputs(self.inputs)[0]), dy.dtype) if ctx.dx else dy

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {f"{name}/E": range(at.start, at.stop) for column, name, at, _, _ in self._columns if column.size}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        width = self.out_shape(in_shape)[0]
        return add_memory_cost(self, in_shape, Cost(work=2 * width, depth=1))

    @cached_property
    def _columns(self) -> list[_ColumnLayout]:
        layouts, indices, outputs = list[_ColumnLayout](), slice(0, 0), slice(0, 0)
        for column, inputs in Inputs(self.inputs).iter_column_slices():
            indices = slice(indices.stop, indices.stop + (column.width if column.size else 0))
            outputs = slice(outputs.stop, outputs.stop + self._get_output_width(column))
            layouts.append(_ColumnLayout(column, escape_column_name(column), inputs, indices, outputs))
        return layouts

    @cached_property
    def _binned_columns(self) -> list[_ColumnLayout]:
        return [layout for layout in self._columns if layout.column.bins]

    @cached_property
    def _binned_input_positions(self) -> Array:
        """Each binned column's index (J,) in an input row. Its bin position is there, and its value comes next."""
        return np.array([layout.inputs.start for layout in self._binned_columns], np.intp)

    @cached_property
    def _binned_output_positions(self) -> Array:
        """The indices (J, dim) of the binned columns' embeddings in an output row."""
        return np.array([np.r_[layout.outputs] for layout in self._binned_columns], np.intp)

    @cached_property
    def _category_input_positions(self) -> Array:
        """The positions of all category indices in an input row."""
        return np.array([i for layout in self._columns if layout.column.size for i in np.r_[layout.inputs]], np.intp)

    @cached_property
    def _bin_count(self) -> int:
        return max(layout.column.bins for layout in self._binned_columns)

    def _get_output_width(self, column: Input) -> int:
        if column.size:
            return column.dim or self.dim
        return self.dim if column.bins else column.width


def _embed_categories(table: Array, index: Array) -> Array:
    """Look up a categorical column's embeddings. For a list of categories per sample, sum their embeddings.

    `index` has the shape (1, batch) or (list length, batch). In lists, index 0 is padding and is ignored.
    """
    if len(index) == 1:
        return embed(table, index[0])
    rows = embed(table, index.T.reshape(-1)).reshape(*index.T.shape, table.shape[1])
    rows[index.T == 0] = 0
    return np.asarray(rows.sum(axis=1))


def _add_category_gradients(table_grad: Array, index: Array, dy: Array) -> None:
    """Add the output gradient dy (batch, dim) of `_embed_categories` to the embedding table's gradient, in place."""
    if len(index) == 1:
        embed_grad(table_grad, index[0], dy)
    else:
        samples, entries = np.nonzero(index.T)
        embed_grad(table_grad, index[entries, samples], dy[samples])


def escape_column_name(part: Input) -> str:
    """Escape "/" in a feature column's name, so that it can be part of a parameter name such as "city/E"."""
    return part.name.replace("/", "%2F")


def _iter_param_arrays(p: Params) -> Iterator[Array]:
    for value in p.values():
        if isinstance(value, np.ndarray):
            yield value
        else:
            yield from _iter_param_arrays(value)
