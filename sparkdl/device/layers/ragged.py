"""The layers that read one byte string per row: bags of n-grams and histories of events.

The host unpacks the strings into one array of entries, which is padded to a rounded size with entries of weight 0. The
padding is spread over all rows, because atomic additions to one address are serial.
"""

from __future__ import annotations

import functools

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.inputs import SparseVectorBatch, join_histories
from sparkdl._base.typing import Array
from sparkdl.device.layers.tabular import look_up, read_rows
from sparkdl.device.lowering import Tensors, lowers
from sparkdl.device.passes import Pass, Rows, round_up
from sparkdl.nn.layers.embedding_bag import EmbeddingBag
from sparkdl.nn.layers.events import PRIOR, RATE_GAIN, EventPooling
from sparkdl.ops.events import MAX_DECAY


@lowers(EmbeddingBag, takes_rows=True)
def _sum_bags(layer: EmbeddingBag, p: Tensors, x: Rows, c: Pass) -> Tensor:
    layer.out_shape(tuple(x.shape[1:]))
    table = p["E"]
    if isinstance(x, Tensor) or not x.host.value.dtype.hasobject:
        indices = c.to_indices(read_rows(x, c)[:, 0], len(table))
        return look_up(table, indices) * c.dropout(table.new_ones(len(x), 1), layer.dropout)
    owners, indices, weights = c.stage(functools.partial(_unpack_bags, len(table)), x)
    terms = look_up(table, indices) * c.dropout(weights.to(table.dtype), layer.dropout)[:, None]
    return terms.new_zeros(len(x), layer.dim).index_add_(0, owners, terms)


@lowers(EventPooling, takes_rows=True)
def _pool_events(layer: EventPooling, p: Tensors, x: Rows, c: Pass) -> Tensor:
    layer.out_shape(tuple(x.shape[1:]))
    widths = [1 + layer.has_age + layer.matches, layer.numbers, len(layer.sizes), 1]
    owners, events = c.stage(functools.partial(_unpack_events, sum(widths) - 2), x)
    distances, numbers, indices, is_real = events.to(c.dtype).split(widths, 1)
    with c.disable_autocast():
        h = torch.cat([numbers, is_real], 1) @ p["U"].to(c.dtype)
        decay = distances @ (RATE_GAIN * p["rates"] + c.tensor(layer.initial_rates)).exp()
    if layer.sizes:
        h = h + look_up(p["E"] * c.tensor(layer.table_scales), c.to_indices(indices, sum(layer.sizes))).sum(1)
    weights = (-decay.clamp(max=MAX_DECAY)).exp() * is_real
    terms = weights[:, :, None] * torch.cat([h.relu(), is_real], 1)[:, None]
    sums, totals = terms.new_zeros(len(x), *terms.shape[1:]).index_add_(0, owners, terms).split([layer.dim, 1], 2)
    return torch.cat([sums / (totals + PRIOR), totals.log1p()], 2).flatten(1)


def _unpack_bags(size: int, x: Array) -> tuple[Array, Array, Array]:
    """Return the row, the index and the weight of each entry."""
    bags = SparseVectorBatch.deserialize_vectors(x[:, 0])
    bags.check_indices(size)
    owners = _list_owners(np.diff(bags.offsets))
    padding = len(owners) - len(bags.indices)
    return owners, np.append(bags.indices, np.arange(padding) % size), np.pad(bags.weights, (0, padding))


def _unpack_events(width: int, x: Array) -> tuple[Array, Array]:
    """Return the row of each event, and the events between their distance from the history's end and a 1."""
    events, lengths = join_histories(x[:, 0], width)
    owners = _list_owners(lengths)
    padded = np.zeros((len(owners), width + 2), np.result_type(events, np.float32))
    real = padded[: len(events)]
    real[:, 0] = lengths.cumsum().repeat(lengths) - np.arange(1, len(events) + 1)
    real[:, 1:-1] = events
    real[:, -1] = 1
    return owners, padded


def _list_owners(lengths: Array) -> Array:
    """Return the row of each entry, followed by those of the padding. A batch without rows has no padding."""
    rows = np.arange(len(lengths))
    padding = round_up(lengths.sum()) - lengths.sum() if len(rows) else 0
    return np.append(rows.repeat(lengths), np.resize(rows, padding))
