"""Token-by-token decoding of a `TextDecoder` in NumPy, in batches and with a cache of keys and values."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.generation import fill_gaps
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.decoder import DecoderPass, TextDecoder
from sparkdl.nn.search import Request, Sequences
from sparkdl.nn.selection import NUMPY, Selection
from sparkdl.ops.attention import attention
from sparkdl.ops.vocabulary import iter_logits

Cache = list[Array]  # for each block, the keys and the values (2, N, key_heads, S, d)

CACHE_VALUES = 96 << 20  # of a batch at its start
CACHE_GROWTH = 64  # positions
MAX_ROWS = 128


class PromptDecoding:
    """The `Decoding` of a decoder's prompts, without beams. A batch starts when the previous one has ended."""

    steps = 1

    def __init__(self, request: Request, p: Params) -> None:
        assert request.search.num_beams == 1
        self._request = request
        self._p = p
        self._batches = _iter_batches(request.net, request.lengths)
        self._cache: Cache = []
        self._first_logits: Array | None = None

    def admit(self) -> Array:
        if self._cache or (rows := next(self._batches, None)) is None:
            return np.empty(0, np.intp)
        prompts = [self._request.prompts[row] for row in rows]
        self._first_logits, self._cache = _read_prompts(self._request.net, self._p, prompts)
        return rows

    def run(self, selection: Selection, s: Sequences) -> Sequence[Array]:
        logits, self._first_logits = self._first_logits, None
        if logits is None:
            h = self._p["tokens"]["E"][s.get_last_tokens(NUMPY) + 1]
            logits = _Step(self._request.net, s.lengths - 1, self._cache).forward(self._p, h)
        return selection.choose(NUMPY, logits, s)

    def keep(self, parents: Array) -> Array:
        order = fill_gaps(parents)
        gaps = np.flatnonzero(parents[order] >= len(parents))
        for block in self._cache:
            block[:, gaps] = block[:, parents[order[gaps]]]
        self._cache = [block[:, : len(parents)] for block in self._cache if len(parents)]
        return order


def _iter_batches(net: TextDecoder, lengths: Array) -> Iterator[Array]:
    """Yield the indices of each batch by increasing length. The longest prompt decides how many rows fit the cache."""
    order = np.argsort(lengths, kind="stable")
    while len(order):
        row_values = 2 * net.depth * net.key_heads * net.head_size * (lengths[order[-1]] + CACHE_GROWTH)
        batches = -(-len(order) // np.clip(CACHE_VALUES // row_values, 1, MAX_ROWS))
        order, batch = np.split(order, [len(order) - len(order) // batches])
        yield batch


def _read_prompts(net: TextDecoder, p: Params, prompts: Sequence[Sequence[int]]) -> tuple[Array, Cache]:
    """Return the logits (N, V) of the first answer tokens, and the cache. The prompts are sorted by length."""
    x = np.zeros((len(prompts), len(prompts[-1]) + 1), np.intp)
    for row, prompt in zip(x, prompts, strict=True):
        row[: len(prompt) + 1] = *np.add(prompt, 1), -1  # any answer token makes the last one predict
    embeddings = p["tokens"]["E"]
    shape = 2, len(x), net.key_heads, x.shape[1] + CACHE_GROWTH, net.head_size
    cache = [np.zeros(shape, embeddings.dtype) for _ in range(net.depth)]
    return _Prefill(net, x, cache).forward(p, embeddings[abs(x[x != 0])]), cache


class _Prefill(DecoderPass):
    """Fills the cache with the prompts, and returns the logits of each answer's first token."""

    def __init__(self, net: TextDecoder, x: Array, cache: Cache, first_positions: Array | int = 0) -> None:
        super().__init__(net, x, Ctx(keep=False), first_positions)
        samples, steps = np.nonzero(x)
        self.slots = samples, slice(None), steps + first_positions
        if self.slots[2].max() >= cache[0].shape[3]:
            for i, block in enumerate(cache):
                cache[i] = np.pad(block, [(0, CACHE_GROWTH * (axis == 3)) for axis in range(5)])
        self.blocks = iter(cache)

    def _store(self, heads: Array) -> Array:
        """Write the tokens' keys and values to the cache of the next block, and return that cache."""
        _, k, v = self.attention.split_kinds(heads)
        block = next(self.blocks)
        block[0][self.slots] = k[self.sources]
        block[1][self.slots] = v[self.sources]
        return block

    def _attend(self, heads: Array, window: int) -> Array:
        self._store(heads)
        return super()._attend(heads, window)

    def _apply_head(self, p: Params, y: Array) -> Array:
        return np.concatenate([z for _, z in iter_logits(y, self.net.get_output_table(p))])


class _Step(_Prefill):
    """Reads one token of each sample at `positions`, and returns the logits of the next ones."""

    def __init__(self, net: TextDecoder, positions: Array, cache: Cache) -> None:
        super().__init__(net, np.ones((len(positions), 1), np.intp), cache, positions)
        self.ages = positions[:, None] - np.arange(positions.max() + 1)  # of the cached tokens; negative if unused

    def list_kept_tokens(self, block: int) -> Array | slice:
        return slice(None)

    def _attend(self, heads: Array, window: int) -> Array:
        seen = slice(max(0, self.positions.min() + 1 - window) if window else 0, self.ages.shape[1])
        keys, values = self._store(heads)[:, :, :, seen]
        is_visible = (self.ages[:, seen] >= 0) & (self.ages[:, seen] < (window or np.inf))
        q = heads[:, : self.net.heads]
        grouped = q.reshape(len(q), self.net.key_heads, -1, self.net.head_size)  # a group's heads act as its queries
        y = np.empty(grouped.shape, q.dtype)
        attention(grouped, keys, values, is_visible, False, y, for_backward=False)
        return y.reshape(q.shape)
