"""The input layer of tabular models."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.fields import check_not_negative, check_positive
from sparkdl._base.inputs import Input, Inputs
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn._memo import memoize
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads, add_gradient, get_accumulator, zero_untouched_gradients
from sparkdl.nn.initializers import Constant, RandomNormal
from sparkdl.nn.layer import Ctx, Layer, Params, ParamSpec, add_memory_cost
from sparkdl.ops.embedding import embed, embed_grad
from sparkdl.ops.lookups import ColumnTables, embed_columns, embed_columns_grad
from sparkdl.ops.periodic import embed_periodically, embed_periodically_grad
from sparkdl.ops.piecewise import embed_numbers, embed_numbers_grad

NUMBERS = "numbers"  # parameter prefix for the binned numeric columns
WAVES = ("f", "p", "a")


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


class ColumnLayout(NamedTuple):
    """Where a feature column's values are in an input row and in an output row."""

    column: Input
    param_name: str
    inputs: slice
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

    With a `frequency_scale`, the periodic embedding `a * cos(2 * pi * f * z + p)` is added, with learned amplitudes
    a, frequencies f and phases p. High frequencies resolve finer detail than the bins, as in geographic coordinates.

    Shapes: flat input and output rows; for J binned columns, parameters w (J, M + 1, dim), and v, l, f, p and a
    (J, dim).

    Args:
        inputs: The feature columns, in the order in which they appear in a row.
        dim: Embedding size. A categorical column's `Input.dim` overrides it.
        frequency_scale: Standard deviation of the initial frequencies f, in cycles per standard deviation of a column.
            0 omits the periodic embedding.
    """

    inputs: Sequence[Input]
    dim: int = 16
    frequency_scale: float = field(default=0.0, kw_only=True)

    def __post_init__(self) -> None:
        object.__setattr__(self, "inputs", tuple(self.inputs))
        check_positive("TableEmbedding", "dim", self.dim)
        check_not_negative("TableEmbedding", "frequency_scale", self.frequency_scale, "the scale")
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
        if numbers := len(self.binned_columns):
            shape = (numbers, self.bin_count + 1, self.dim)
            specs[f"{NUMBERS}/w"] = ParamSpec(shape, RandomNormal(0.3 / self.bin_count**0.5))
            specs[f"{NUMBERS}/v"] = ParamSpec((numbers, self.dim), RandomNormal(0.1))
            specs[f"{NUMBERS}/l"] = ParamSpec((numbers, self.dim), RandomNormal(0.3))
        if self.has_waves:
            specs[f"{NUMBERS}/f"] = ParamSpec((numbers, self.dim), RandomNormal(self.frequency_scale))
            specs[f"{NUMBERS}/p"] = ParamSpec((numbers, self.dim), RandomNormal(3.0))
            specs[f"{NUMBERS}/a"] = ParamSpec((numbers, self.dim), Constant(0.3))
        for part in self.inputs:
            if part.size:
                table_shape = (part.size, self._get_output_width(part))
                specs[f"{escape_column_name(part)}/E"] = ParamSpec(table_shape, _CategoryEmbeddingInitializer())
        return specs

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Array]:
        if x.shape[1:] != (self.column_layouts[-1].inputs.stop,):
            self.out_shape(x.shape[1:])
        y = np.empty((len(x), self.column_layouts[-1].outputs.stop), _get_first_array(p).dtype if p else x.dtype)
        if self.binned_columns:
            numbers = p[NUMBERS]
            embed_numbers(x, self._binned_positions, numbers["w"], numbers["v"], numbers["l"], y)
        if self.has_waves:
            y[:, self._wave_outputs] += embed_periodically(*self._list_wave_arguments(p, x, y.dtype))
        if self._category_columns:
            embed_columns(memoize(p, self._memo_key, self._collect_tables), x, y)
        for column, name, inputs, outputs in self.other_columns:
            y[:, outputs] = _embed_lists(p[name]["E"], x[:, inputs].astype(np.intp)) if column.size else x[:, inputs]
        return y, x

    def backward(self, p: Params, cache: Array, dy: Array, g: Grads, ctx: Ctx) -> Array:
        x = cache
        if self.binned_columns:
            grads = embed_numbers_grad(x, self._binned_positions, dy, self.bin_count, self.dim)
            numbers = g[NUMBERS]
            for name, grad in zip(("w", "v", "l"), grads, strict=True):
                add_gradient(get_accumulator(numbers, name), grad)
        if self.has_waves:
            grads = embed_periodically_grad(*self._list_wave_arguments(p, x, dy.dtype), dy[:, self._wave_outputs])
            for name, grad in zip(WAVES, grads, strict=True):
                add_gradient(get_accumulator(g[NUMBERS], name), grad.reshape(-1, self.dim))
        if self._category_columns:
            zero_untouched_gradients(g)
            embed_columns_grad(memoize(g, self._memo_key, self._collect_tables), x, dy)
        for column, name, inputs, outputs in self.other_columns:
            if column.size:
                index = x[:, inputs].astype(np.intp)
                samples, entries = np.nonzero(index)
                embed_grad(g[name]["E"], index[samples, entries], dy[samples, outputs])
        return np.zeros(x.shape, dy.dtype) if ctx.dx else dy

    def locate_output(self, column: int) -> slice:
        """Return the slice of an output row that holds the embedding of the input column with this index.

        :meta private:
        """
        return self.column_layouts[column].outputs

    def embed_some_columns(self, p: Params, x: Array, chosen: Collection[int]) -> tuple[Array, Array]:
        """Embed only the input columns in `chosen`. Return the embeddings and their positions in a full output row.

        :meta private:
        """
        if not chosen:
            return x[:, :0], np.arange(0)
        if len(chosen) == len(self.inputs):
            return self.forward(p, x, Ctx(keep=False))[0], np.arange(self.column_layouts[-1].outputs.stop)
        layouts = [self.column_layouts[j] for j in sorted(chosen)]
        if self.binned_columns:
            is_chosen = np.array([j in chosen for j, column in enumerate(self.inputs) if column.bins])
            p = {**p, NUMBERS: {name: array[is_chosen] for name, array in p[NUMBERS].items()}}
        columns, _, inputs, outputs = zip(*layouts, strict=True)
        y, _ = replace(self, inputs=columns).forward(p, x.take(np.r_[inputs], axis=1), Ctx(keep=False))
        return y, np.r_[outputs]

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {f"{name}/E": range(at.start, at.stop) for column, name, at, _ in self.column_layouts if column.size}

    def estimate_cost(self, in_shape: Shape) -> Cost:
        width = self.out_shape(in_shape)[0]
        return add_memory_cost(self, in_shape, Cost(work=2 * width, depth=1))

    @cached_property
    def column_layouts(self) -> list[ColumnLayout]:
        """The positions of each column in the input and the output.

        :meta private:
        """
        layouts = list[ColumnLayout]()
        outputs = slice(0, 0)
        for column, inputs in Inputs(self.inputs).iter_column_slices():
            outputs = slice(outputs.stop, outputs.stop + self._get_output_width(column))
            layouts.append(ColumnLayout(column, escape_column_name(column), inputs, outputs))
        return layouts

    @cached_property
    def binned_columns(self) -> list[ColumnLayout]:
        """The numeric columns that have bins.

        :meta private:
        """
        return [layout for layout in self.column_layouts if layout.column.bins]

    @cached_property
    def _category_columns(self) -> list[ColumnLayout]:
        """The columns with one category per row."""
        return [layout for layout in self.column_layouts if _holds_one_category(layout.column)]

    @cached_property
    def other_columns(self) -> list[ColumnLayout]:
        """The lists of categories, and the numbers that pass through.

        :meta private:
        """
        return [each for each in self.column_layouts if not (each.column.bins or _holds_one_category(each.column))]

    @cached_property
    def _binned_positions(self) -> Array:
        """Where each binned column starts in an input row and in an output row, as an array (J, 2)."""
        return np.array([(layout.inputs.start, layout.outputs.start) for layout in self.binned_columns], np.int64)

    @cached_property
    def has_waves(self) -> bool:
        """Whether the embeddings of binned columns have a periodic term.

        :meta private:
        """
        return bool(self.frequency_scale and self.binned_columns)

    @cached_property
    def _wave_outputs(self) -> Array | slice:
        """The positions (J * dim,) of the binned columns' embeddings in an output row, as a slice if they adjoin."""
        positions = (self._binned_positions[:, 1:] + np.arange(self.dim)).reshape(-1)
        return slice(positions[0], positions[-1] + 1) if np.ptp(positions) < len(positions) else positions

    def _list_wave_arguments(self, p: Params, x: Array, dtype: np.dtype[Any]) -> tuple[Array, Array, Array, Array]:
        """Return the standardized values (N, J * dim), and the frequencies, phases and amplitudes (J * dim,)."""
        z = x[:, self._binned_positions[:, 0] + 1].astype(dtype).repeat(self.dim, axis=1)
        f, phases, a = (p[NUMBERS][name].reshape(-1) for name in WAVES)
        return z, f, phases, a

    @cached_property
    def _memo_key(self) -> str:
        """Identifies the result of `_collect_tables`, since layers with other columns may share the parameters."""
        return repr([(layout.param_name, layout.inputs, layout.outputs) for layout in self._category_columns])

    def _collect_tables(self, arrays: Params) -> ColumnTables:
        """Collect the tables of `_category_columns` from the layer's parameters or gradients."""
        return ColumnTables(
            [arrays[layout.param_name]["E"] for layout in self._category_columns],
            [layout.inputs.start for layout in self._category_columns],
            [layout.outputs.start for layout in self._category_columns],
        )

    @cached_property
    def bin_count(self) -> int:
        """The largest number of bins in a column.

        :meta private:
        """
        return max(layout.column.bins for layout in self.binned_columns)

    def _get_output_width(self, column: Input) -> int:
        if column.size:
            return column.dim or self.dim
        return self.dim if column.bins else column.width


def _holds_one_category(column: Input) -> bool:
    return bool(column.size) and not column.bins and column.width == 1


def _embed_lists(table: Array, index: Array) -> Array:
    """Sum the embeddings of each sample's categories `index` (N, list length). Index 0 is padding and is ignored."""
    rows = embed(table, index.reshape(-1)).reshape(*index.shape, table.shape[1])
    rows[index == 0] = 0
    return np.asarray(rows.sum(axis=1))


def escape_column_name(part: Input) -> str:
    """Escape "/" in a feature column's name, so that it can be part of a parameter name such as "city/E"."""
    return part.name.replace("/", "%2F")


def _get_first_array(p: Params) -> Array:
    value = next(iter(p.values()))
    return value if isinstance(value, np.ndarray) else _get_first_array(value)
