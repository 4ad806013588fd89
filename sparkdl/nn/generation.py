"""Generation with a decoder, in batches and with a cache of keys and values."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.decoder import DecoderPass, TextDecoder
from sparkdl.ops.attention import attention
from sparkdl.ops.vocabulary import iter_logits

Cache = list[Array]  # for each block, the keys and the values (2, N, key_heads, S, d)

CACHE_VALUES = 96 << 20  # of a batch at its start
CACHE_GROWTH = 64  # positions
MAX_ROWS = 128
TOP_K = 50


def generate_tokens(
    net: TextDecoder,
    p: Params,
    prompts: Sequence[Sequence[int]],
    limit: int,
    stops: Collection[int],
    temperature: float = 0.0,
    seed: int = 0,
    *,
    copies: Sequence[int] | None = None,
) -> list[list[int]]:
    """Generate the token IDs of an answer for each prompt.

    An answer ends with a token in `stops`, after `limit` tokens, or at the network's maximum length. With a positive
    `temperature`, sampling depends only on the seed, the prompt and the number of identical prompts before it. Pass
    those numbers as `copies` if the prompts are only a part of the data.
    """
    rngs = create_generators(prompts, seed, copies) if temperature else [None] * len(prompts)
    lengths = np.array(list(map(len, prompts)), np.intp)
    answers: list[list[int]] = [[] for _ in prompts]
    for active in _iter_batches(net, lengths):
        logits, cache = _read_prompts(net, p, [prompts[i] for i in active])
        for step in range(limit):
            for index, z in zip(active, logits, strict=True):
                answers[index].append(choose_token(z, temperature, rngs[index]))
            tokens = np.array([answers[index][-1] for index in active])
            goes_on = ~np.isin(tokens, list(stops)) & (lengths[active] + step < net.positions)
            if step == limit - 1 or not goes_on.any():
                break
            kept = _shrink_cache(cache, goes_on)
            active = active[kept]
            logits = _Step(net, lengths[active] + step, cache).forward(p, p["tokens"]["E"][tokens[kept] + 1])
    return answers


def create_generators(prompts: Sequence[Sequence[int]], seed: int, copies: Sequence[int] | None) -> list[Any]:
    """Return one random generator per prompt, seeded by `seed`, the prompt, and its number of earlier duplicates.

    `copies` gives those numbers. If it is None, duplicates are counted within `prompts`.
    """
    counts = Counter[tuple[int, ...]]()
    rngs = []
    for index, prompt in enumerate(map(tuple, prompts)):
        rngs.append(np.random.default_rng((seed, counts[prompt] if copies is None else copies[index], *prompt)))
        counts[prompt] += 1
    return rngs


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


def choose_token(logits: Array, temperature: float, rng: np.random.Generator | None, top_k: int = TOP_K) -> int:
    """Return the likeliest token, or with `rng` a sample from the `top_k` likeliest ones."""
    if rng is None:
        return int(logits.argmax())
    likely = find_likeliest(logits, top_k)
    return int(likely[np.argmax(logits[likely] + temperature * rng.gumbel(size=len(likely)))])


def find_likeliest(logits: Array, count: int) -> Array:
    """Return the IDs of the `count` likeliest tokens, in ascending order."""
    return np.sort(np.argpartition(-logits, min(count, len(logits)) - 1)[:count])


def _shrink_cache(cache: Cache, goes_on: Array) -> Array:
    """Move the last rows into the places of finished ones, in place. Return the former index of each remaining row."""
    kept = np.arange(np.count_nonzero(goes_on))
    gaps = np.flatnonzero(~goes_on[kept])
    kept[gaps] = len(kept) + np.flatnonzero(goes_on[len(kept) :])
    for i, block in enumerate(cache):
        block[:, gaps] = block[:, kept[gaps]]
        cache[i] = block[:, : len(kept)]
    return kept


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
