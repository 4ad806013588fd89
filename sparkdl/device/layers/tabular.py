"""The layers that embed the columns of a table. Their rows are float64, with the category indices among the numbers."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass, Rows
from sparkdl.nn.layers.batch_ensemble import MemberDense, Members
from sparkdl.nn.layers.tabular import NUMBERS, ColumnLayout, TableEmbedding
from sparkdl.nn.layers.tokens import FeatureTokens, ListTokens, MarkSteps

ROWS_PER_PRODUCT = 256  # a batched product does not divide its inner axis, which in the backward pass holds the rows

Part = tuple[Tensor, Array]  # columns (N, K, ...) of an output, and their positions (K,) in it


@lowers(TableEmbedding, takes_rows=True)
def _embed_table(layer: TableEmbedding, p: Tensors, x: Rows, c: Pass) -> Tensor:
    """Embed all columns of a kind at once, so that the number of kernels does not grow with the columns."""
    layer.out_shape(tuple(x.shape[1:]))
    x = read_rows(x, c)
    parts = list(_embed_categories(layer, p, x, c))
    if layer.binned_columns:
        parts.append((_embed_numbers(layer, p[NUMBERS], x, c), _list_outputs(layer.binned_columns)))
    if plain := [each for each in layer.other_columns if not each.column.size]:
        parts.append((x.index_select(1, c.tensor(_list_inputs(plain))).to(c.dtype), _list_outputs(plain)))
    return _arrange(parts, c)


@lowers(FeatureTokens, takes_rows=True)
def _embed_features(layer: FeatureTokens, p: Tensors, x: Rows, c: Pass) -> Tensor:
    layer.out_shape(tuple(x.shape[1:]))
    x = read_rows(x, c)
    embedded, others = layer.embedded_and_linear_indices
    parts = []
    if layer.embedding_layer is not None:
        y = _embed_table(layer.embedding_layer, p, x.index_select(1, c.tensor(embedded)), c)
        parts.append((y.unflatten(1, (-1, layer.dim)), np.flatnonzero(layer.embedded_column_mask)))
    if len(others):
        owners = np.searchsorted(layer.linear_weight_offsets, np.arange(len(others)), side="right") - 1
        terms = x.index_select(1, c.tensor(others)).to(c.dtype)[..., None] * p["values"]["W"]
        y = p["values"]["b"].expand(len(x), -1, -1).index_add(1, c.tensor(owners), terms)
        parts.append((y, np.flatnonzero(~layer.embedded_column_mask)))
    return _arrange(parts, c)


@lowers(ListTokens, takes_rows=True)
def _embed_list(layer: ListTokens, p: Tensors, x: Rows, c: Pass) -> Tensor:
    layer.out_shape(tuple(x.shape[1:]))
    x = read_rows(x, c)
    if not layer.part.size:
        return x.to(c.dtype).unflatten(1, layer.part.shape) @ p["W"]
    indices = c.to_indices(x, len(p["E"]))
    return look_up(p["E"], indices) * (indices != 0)[..., None]


@lowers(MarkSteps)
def _mark_steps(layer: MarkSteps, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    is_nonzero = (x != 0).any(2, keepdim=True)
    return x.add((is_nonzero.cumsum(1) > 0) & ~is_nonzero, alpha=layer.MARK)


@lowers(Members)
def _copy_to_members(layer: Members, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return x[:, None] * p["r"]


@lowers(MemberDense)
def _member_dense(layer: MemberDense, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    return torch.bmm(x.transpose(0, 1), p["W"]).transpose(0, 1) + p["b"]


def read_rows(x: Rows, c: Pass) -> Tensor:
    """Return rows that hold indices, which float32 could round. They get no gradient."""
    return c.tensor(x, torch.float64).detach()


def look_up(table: Tensor, indices: Tensor) -> Tensor:
    """Return the rows of a table at valid indices. Unlike that of `F.embedding`, the gradient needs no sorting."""
    return table.index_select(0, indices.flatten()).view(*indices.shape, table.shape[1])


def _embed_categories(layer: TableEmbedding, p: Tensors, x: Tensor, c: Pass) -> Iterator[Part]:
    """Look up the columns with equal list lengths and embedding sizes in one joined table."""
    groups = defaultdict[tuple[int, int], list[ColumnLayout]](list)
    for each in layer.column_layouts:
        if each.column.size:
            groups[each.column.width, p[each.param_name]["E"].shape[1]].append(each)
    for (length, _), columns in groups.items():
        tables = [p[each.param_name]["E"] for each in columns]
        sizes = np.array([[len(table)] for table in tables])
        cells = x.index_select(1, c.tensor(_list_inputs(columns))).unflatten(1, (len(columns), length))
        indices = c.to_indices(cells, c.tensor(sizes))
        y = look_up(_join(tables, 0), indices + c.tensor(sizes.cumsum(0) - sizes))
        if length != 1:
            y = (y * (indices != 0)[..., None]).sum(2)
        yield y.flatten(1), _list_outputs(columns)


def _embed_numbers(layer: TableEmbedding, p: Tensors, x: Tensor, c: Pass) -> Tensor:
    """Multiply [the filled share of each bin, is missing, 1, z] by [w, v, l], for each of the J binned columns."""
    cells = x.index_select(1, c.tensor(_list_inputs(layer.binned_columns))).to(c.dtype)
    pieces = math.gcd(len(x), max(1, len(x) // ROWS_PER_PRODUCT))
    position, z = cells.view(pieces, len(x) // pieces, len(p["w"]), 2).transpose(1, 2).split(1, 3)
    shares = (position - c.tensor(np.arange(float(layer.bin_count)))).clamp(0, 1)
    encoded = torch.cat([shares, (position < 0).to(c.dtype), torch.ones_like(z), z], 3)
    with c.disable_autocast():
        y = encoded @ torch.cat([p["w"], p["v"][:, None], p["l"][:, None]], 1)
    if layer.has_waves:
        angles = torch.addcmul(p["p"][:, None], z, p["f"][:, None], value=math.tau)
        y = torch.addcmul(y, angles.cos(), p["a"][:, None])
    return y.transpose(1, 2).flatten(2).flatten(0, 1)


def _arrange(parts: Sequence[Part], c: Pass) -> Tensor:
    """Join the parts of an output, and put their columns in order."""
    tensors, positions = zip(*sorted(parts, key=lambda part: part[1][0]), strict=True)
    order = np.concatenate(positions).argsort()
    y = _join(tensors, 1)
    return y if (np.diff(order) > 0).all() else y.index_select(1, c.tensor(order))


def _join(tensors: Sequence[Tensor], axis: int) -> Tensor:
    return torch.cat(tensors, axis) if len(tensors) > 1 else tensors[0]


def _list_inputs(columns: Sequence[ColumnLayout]) -> Array:
    return np.asarray(np.r_[tuple(each.inputs for each in columns)])


def _list_outputs(columns: Sequence[ColumnLayout]) -> Array:
    return np.asarray(np.r_[tuple(each.outputs for each in columns)])
