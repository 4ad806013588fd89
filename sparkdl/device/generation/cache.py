"""The key-value cache, and the passes that write it: of packed prompts, and of one token per sequence."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.graphs import GraphCache, PackedValues
from sparkdl.device.lowering import Tensors
from sparkdl.device.passes import upload
from sparkdl.device.transformer import attention
from sparkdl.device.transformer.blocks import Blocks
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.packed_attention import bucket_relative_distances
from sparkdl.nn.search import Search

MOVED_BLOCKS = 4  # at once, because a move needs a temporary copy


class CacheShape(NamedTuple):
    """The number of rows and of each one's sequences, and the most tokens of a sequence and of an encoder's output."""

    rows: int
    beams: int
    length: int
    source_length: int


class Cache:
    """The keys and values of a fixed number of rows, and the graphs that use them. Active rows take the first places.

    Attributes:
        search: The settings that the graphs follow.
        own: Those of self-attention (depth, 2, rows * beams, length, key_heads, d).
        cross: Those of the encoder's outputs (depth, 2, rows, source_length, key_heads, d).
    """

    def __init__(
        self, net: TextDecoder, shape: CacheShape, search: Search, dtype: torch.dtype, device: torch.device
    ) -> None:
        self.shape = shape
        self.search = search
        self.own, self.cross = (
            torch.zeros(net.depth, 2, *sizes, net.key_heads, net.head_size, dtype=dtype, device=device)
            for sizes in ((shape.rows * shape.beams, shape.length), (shape.rows, shape.source_length))
        )
        self.graphs = GraphCache(device)
        self._state = torch.empty(0, dtype=torch.uint8, device=device)

    def upload_state(self, packed: PackedValues) -> list[Any]:
        """Copy arrays to where the graphs of their layout read and change them, and return them as tensors."""
        size = len(packed.data)
        if size > len(self._state):
            self.graphs.clear()
            self._state = self._state.new_empty(4 * size)
        return packed.view(self._state[:size].copy_(packed.data, non_blocking=True))


def move_entries(entries: Tensor, parents: Array, length: int) -> None:
    """Give each place i of a cache's `own` or `cross` the first `length` entries of place `parents[i]`, in place."""
    places = np.flatnonzero(parents != np.arange(len(parents)))
    if len(places) and length:
        targets, sources = upload(np.stack([places, parents[places]]), entries.device)
        for part in entries[:, :, :, :length].split(MOVED_BLOCKS):
            part.index_copy_(2, targets, part.index_select(2, sources))


@dataclass
class CacheReader:
    """The attention of single tokens to the first `ends` (N,) entries of a cache's first N places.

    Attributes:
        longest: An upper bound of `ends`.
        scale: The factor of the scores, or None for `1 / sqrt(d)`.
        bias: What is added to the scores (N, heads, 1, longest).
        plans: The mask, or FlashAttention's indices, of each window.
    """

    ends: Tensor
    longest: int
    scale: float | None
    bias: Tensor | None = None
    plans: dict[int, Any] = field(default_factory=dict)

    def __call__(self, q: Tensor, entries: Tensor, window: int = 0) -> Tensor:
        """q (N * B, heads, d), entries (2, places, length, key_heads, d) -> (N * B, heads, d).

        The B beams of a place, and the heads that share a key head, act as its queries, so each entry is read once.
        """
        grouped = q.unflatten(0, (len(self.ends), -1)).unflatten(2, (entries.shape[3], -1)).transpose(2, 3)
        is_flash = self.bias is None and attention.has_flash_kernel(q.device, q.dtype, q.shape[2])
        y = (self._attend_packed if is_flash else self._attend_masked)(grouped.flatten(1, 2), entries, window)
        return y.reshape(grouped.shape).transpose(2, 3).reshape(q.shape)

    def _attend_packed(self, q: Tensor, entries: Tensor, window: int) -> Tensor:
        if window not in self.plans:
            places = torch.arange(len(q) + 1, device=q.device)
            used = self.ends.clamp(max=window or self.longest)
            starts = places * entries.shape[2] + F.pad(self.ends - used, (0, 1))
            self.plans[window] = (places * q.shape[1]).int(), starts.int(), used.int()
        *starts, used = self.plans[window]
        k, v = entries[:, : len(q)].flatten(1, 2)
        options = {"scale": self.scale, "window_size_left": -1, "window_size_right": -1, "seqused_k": used}
        attend = torch.ops.aten._flash_attention_forward
        return attend(q.flatten(0, 1), k, v, *starts, q.shape[1], self.longest, 0.0, False, False, **options)[0]

    def _attend_masked(self, q: Tensor, entries: Tensor, window: int) -> Tensor:
        if window not in self.plans:
            ages = self.ends[:, None, None, None] - 1 - torch.arange(self.longest, device=q.device)
            bias = q.new_zeros(()) if self.bias is None else self.bias
            self.plans[window] = torch.where((ages >= 0) & (ages < (window or self.longest)), bias, -math.inf)
        k, v = entries[:, : len(q), : self.longest].transpose(2, 3)
        mask = self.plans[window].contiguous()
        return F.scaled_dot_product_attention(q.transpose(1, 2), k, v, mask, scale=self.scale).transpose(1, 2)


@dataclass(kw_only=True)
class PromptBlocks(Blocks):
    """Reads packed prompts, and writes their keys and values to these indices of a cache's flattened places."""

    cache: Cache
    own_indices: Tensor
    cross_indices: Tensor

    def attend(self, p: Tensors, q: Tensor, k: Tensor, v: Tensor, block: int) -> Tensor:
        _store(self.cache.own[block], self.own_indices, k, v)
        return super().attend(p, q, k, v, block)

    def project_memory(self, p: Tensors, block: int) -> tuple[Tensor, ...]:
        entries = super().project_memory(p, block)
        _store(self.cache.cross[block], self.cross_indices, *entries)
        return entries


@dataclass(kw_only=True)
class StepBlocks(Blocks):
    """Reads one token of each sequence, at positions below `packing.longest`.

    `sources` holds the encoder's token count of each row, and an upper bound of those counts.
    """

    cache: Cache
    sources: tuple[Tensor, int]

    def start_attention(self, p: Tensors, dtype: torch.dtype) -> None:
        positions, longest, scale = self.packing.positions, self.packing.longest, self.net.attention_scale or None
        self.indices = positions + self.cache.shape.length * torch.arange(len(positions), device=positions.device)
        self.reader = CacheReader(positions + 1, longest, scale)
        self.cross_reader = CacheReader(*self.sources, scale)
        if self.net.relative_bias:
            table = F.embedding(self.c.tensor(bucket_relative_distances(np.arange(longest), True)), p["relative_bias"])
            ages = (positions[:, None] - torch.arange(longest, device=positions.device)).clamp(min=0)
            self.reader.bias = F.embedding(ages, table).transpose(1, 2)[:, :, None].contiguous()

    def attend(self, p: Tensors, q: Tensor, k: Tensor, v: Tensor, block: int) -> Tensor:
        _store(self.cache.own[block], self.indices, k, v)
        return self.reader(q, self.cache.own[block], self.net.windows[block] if self.net.windows else 0)

    def attend_to_memory(self, p: Tensors, q: Tensor, block: int) -> Tensor:
        return self.cross_reader(q, self.cache.cross[block])


def _store(entries: Tensor, indices: Tensor, *keys_and_values: Tensor) -> None:
    for kind, values in enumerate(keys_and_values):
        entries[kind].flatten(0, 1).index_copy_(0, indices, values[: len(indices)])
