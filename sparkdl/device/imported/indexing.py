"""The operators that read or write at computed indices. Each checks them, as a kernel would end the CUDA context."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl.device.imported.table import ADAPTERS, adapts, find_operator, to_tensor
from sparkdl.device.passes import Pass

Key = Sequence[Tensor | None]

ADAPTERS |= {
    **dict.fromkeys(("index", "unsafe_index"), lambda c, x, key: torch.ops.aten.index.Tensor(x, _check_key(c, x, key))),
    "index_select": lambda c, x, dim, index: x.index_select(dim, _wrap(c, index.reshape(-1), x.shape[dim])),
    "gather": lambda c, x, dim, index: x.gather(dim, c.to_indices(index, x.shape[dim])),
    "gather_log_softmax": lambda c, x, dim, axis, index: ADAPTERS["gather"](c, x.log_softmax(dim), axis, index),
    "scatter_add": lambda c, x, dim, index, src: x.scatter_add(dim, _wrap(c, index, x.shape[dim]), src.to(x.dtype)),
    "number_elements": lambda c, x: torch.arange(x.numel(), device=c.device).view(x.shape),
    "one_hot": lambda c, x, n: (c.to_indices(x, n)[..., None] == torch.arange(n, device=c.device)).long(),
    "bucketize": lambda c, x, boundaries, right: torch.bucketize(x.contiguous(), boundaries.contiguous(), right=right),
    "embedding": lambda c, weight, x, padding_idx: torch.embedding(weight, c.to_indices(x, len(weight)), padding_idx),
}


def _wrap(c: Pass, index: Tensor, size: int) -> Tensor:
    """Check indices that count from the end if they are negative."""
    index = index.long()
    return c.to_indices(torch.where(index < 0, index + size, index), size)


def _check_key(c: Pass, x: Tensor, key: Key) -> Key:
    checked = []
    axis = 0
    for index in key:
        is_mask = index is not None and index.dtype == torch.bool
        c.is_capturable &= not is_mask  # the number of selected elements is read on the host
        checked.append(index if index is None or is_mask else _wrap(c, index, x.shape[axis]))
        axis += index.ndim if index is not None and is_mask else 1
    return checked


@adapts()
def _index_put(c: Pass, x: Tensor, key: Key, values: Any, accumulate: bool) -> Tensor:
    values = to_tensor(c, values, x.dtype)
    *skipped, mask = key
    if mask is not None and mask.dtype == torch.bool and values.numel() == 1 and all(i is None for i in skipped):
        mask = mask.reshape(mask.shape + (1,) * (x.ndim - len(skipped) - mask.ndim))
        return torch.where(mask, x + values.reshape(()) if accumulate else values.reshape(()), x)
    return torch.ops.aten.index_put.default(x, _check_key(c, x, key), values, accumulate)


@adapts()
def _scatter(c: Pass, x: Tensor, dim: int, index: Tensor, src: Tensor | None, value: float | None) -> Tensor:
    return x.scatter(dim, _wrap(c, index, x.shape[dim]), value if src is None else src.to(x.dtype))


@adapts()
def _index_add(c: Pass, x: Tensor, dim: int, index: Tensor, source: Tensor, alpha: float) -> Tensor:
    return x.index_add(dim, _wrap(c, index, x.shape[dim]), source.to(x.dtype), alpha=alpha)


@adapts()
def _put(c: Pass, x: Tensor, index: Tensor, source: Tensor) -> Tensor:
    return _index_put(c, x.reshape(-1), [index], source.reshape(index.shape), False).reshape(x.shape)


@adapts()
def _put_into_view(c: Pass, x: Tensor, views: Sequence[Sequence[Any]], source: Tensor) -> Tensor:
    view = y = x.clone()
    for name, *args in views:
        view = find_operator(name)(c, view, *args)
    view.copy_(source.reshape(view.shape))
    return y


@adapts()
def _embedding_bag(
    c: Pass, weight: Tensor, x: Tensor, offsets: Tensor, mode: int, factors: Any, has_end: bool, padding_idx: int | None
) -> list[Tensor]:
    # Further bags take the indices before the first offset and after the last one.
    starts = F.pad(c.to_indices(offsets, len(x) + 1), (1, 0))
    ordered = starts.cummax(0).values
    c.require(starts == ordered, "The offsets of an EmbeddingBag must not decrease. Pass the start of each bag.")
    factors = None if factors is None else factors.to(weight.dtype)
    x = c.to_indices(x, len(weight))
    bags = torch.embedding_bag(weight, x, ordered, False, mode, False, factors, False, padding_idx)[0]
    return [bags[1 : -1 if has_end else None]]
