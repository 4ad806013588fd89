"""Greedy generation with a decoder, in a batch and with a cache of keys and values."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.decoder import DecoderPass, TextDecoder
from sparkdl.ops.attention import attention
from sparkdl.ops.vocabulary import iter_logits

Cache = list[Array]  # for each block, the keys and the values (2, N, key_heads, S, d)


def generate_tokens(
    net: TextDecoder, p: Params, prompts: Sequence[Sequence[int]], limit: int, stops: Collection[int]
) -> list[list[int]]:
    """Continue each prompt with the likeliest tokens, until one of the `stops`, which is included, or `limit` tokens.

    Raises:
        ValueError: If a prompt is empty, or leaves the model too few positions.
    """
    lengths = np.array(list(map(len, prompts)), np.intp)
    answers: list[list[int]] = [[] for _ in prompts]
    if not prompts:
        return answers
    if not 0 < lengths.min() <= lengths.max() <= net.positions - limit:
        raise InvalidValueError(
            f"A prompt must have 1 to {net.positions - limit} tokens before an answer of up to {limit}; got "
            f"{lengths.min()} to {lengths.max()}. Shorten the prompts or the answers."
        )
    active = np.argsort(lengths, kind="stable")
    x = np.zeros((len(prompts), lengths.max() + 1), np.intp)
    for row, index in zip(x, active, strict=True):
        row[: lengths[index] + 1] = *np.add(prompts[index], 1), -1  # any answer token makes the last one predict
    embeddings = p["tokens"]["E"]
    shape = 2, len(x), net.key_heads, lengths.max() + limit, net.head_size
    cache = [np.zeros(shape, embeddings.dtype) for _ in range(net.depth)]
    tokens = _Prefill(net, x, cache).forward(p, embeddings[abs(x[x != 0])])
    for step in range(limit):
        for index, token in zip(active, tokens.tolist(), strict=True):
            answers[index].append(token)
        goes_on = ~np.isin(tokens, list(stops))
        if step == limit - 1 or not goes_on.any():
            break
        if not goes_on.all():
            active, tokens = active[goes_on], tokens[goes_on]
            for i, block in enumerate(cache):
                cache[i] = block.compress(goes_on, axis=1)
        tokens = _Step(net, lengths[active] + step, cache).forward(p, embeddings[tokens + 1])
    return answers


class _Prefill(DecoderPass):
    """Fills the cache with the prompts, and returns the first token of each answer."""

    def __init__(self, net: TextDecoder, x: Array, cache: Cache, first_positions: Array | int = 0) -> None:
        super().__init__(net, x, Ctx(keep=False), first_positions)
        self.blocks = iter(cache)
        samples, steps = np.nonzero(x)
        self.slots = samples, slice(None), steps + first_positions

    def _store(self, k: Array, v: Array) -> Array:
        """Write the tokens' keys and values to the cache of the next block, and return that cache."""
        block = next(self.blocks)
        block[0][self.slots], block[1][self.slots] = k, v
        return block

    def _attend(self, q: Array, k: Array, v: Array) -> Array:
        self._store(k, v)
        return super()._attend(q, k, v)

    def _apply_head(self, p: Params, y: Array) -> Array:
        return np.concatenate([z.argmax(axis=1) for _, z in iter_logits(y, self.net.get_output_table(p))])


class _Step(_Prefill):
    """Reads one token of each sample at `positions`, and returns the next ones."""

    def __init__(self, net: TextDecoder, positions: Array, cache: Cache) -> None:
        super().__init__(net, np.ones((len(positions), 1), np.intp), cache, positions)
        self.is_visible = np.arange(positions.max() + 1) <= positions[:, None]

    def _list_kept_tokens(self, block: int) -> Array | slice:
        return slice(None)

    def _attend(self, q: Array, k: Array, v: Array) -> Array:
        keys, values = self._store(k, v)[:, :, :, : self.is_visible.shape[1]]
        grouped = q.reshape(len(q), self.net.key_heads, -1, self.net.head_size)  # a group's heads act as its queries
        y = np.empty(grouped.shape, q.dtype)
        attention(grouped, keys, values, self.is_visible, False, y, for_backward=False)
        return y.reshape(q.shape)
