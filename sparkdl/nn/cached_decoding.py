"""Token-by-token decoding of an `EncoderDecoder` in NumPy, with caches for self-attention and cross-attention."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import are_kernels_enabled
from sparkdl.compiled.precision import uses_bfloat16
from sparkdl.nn.layer import Ctx, Params
from sparkdl.nn.layers.encoder_decoder import CrossAttentionPass, EncoderDecoder
from sparkdl.nn.layers.packed_attention import bucket_relative_distances
from sparkdl.nn.layers.packed_transformer import PackedTransformer
from sparkdl.nn.param_tree import iter_parameters
from sparkdl.nn.prompt_decoding import CACHE_GROWTH, CACHE_VALUES, MAX_ROWS
from sparkdl.nn.search import Sequences
from sparkdl.nn.selection import NUMPY, Selection
from sparkdl.ops.cached_attention import attend_to_cache
from sparkdl.ops.epilogue import PackedMatrix
from sparkdl.ops.int8 import Int8Matrix, apply_linear

STEP_PRODUCTS = ("qkv", "out", "cross_query", "cross_out", "up", "down")  # whose few rows gain from packed weights
MIN_PACKING_ROWS = 4  # fewer have too few steps to repay packing
# The int8 output layer of each quantized model, which stores only the float embeddings. The key is one of its matrices.
_OUTPUT_LAYERS = WeakKeyDictionary[Int8Matrix, Int8Matrix]()


@dataclass(frozen=True)
class Memory:
    """The encoder's outputs for a batch of rows, as the keys and the values of the decoder's cross-attention.

    Attributes:
        net: The model.
        p: Its parameters, as `_prepare_products` returns them.
        caches: Each block's keys and values (2, S, heads, d) of all rows.
        starts: Each row's first slot in the caches.
        counts: Each row's number of slots.
        bias: The bias (S,) that is added to the attention scores of each slot.
    """

    net: EncoderDecoder
    p: Params
    caches: list[Array]
    starts: Array
    counts: Array
    bias: Array

    def select(self, rows: Any) -> Memory:
        """Return a `Memory` of only these rows. The caches are shared, not copied."""
        return replace(self, starts=self.starts[rows], counts=self.counts[rows])

    def compute_logits(self, prompts: Array) -> Array:
        """Return the logits (N, V) of the token that follows each row's decoder prompt (N, P)."""
        return MemoryDecoding(self, 1).compute_logits(prompts)


def iter_memories(net: EncoderDecoder, p: Params, sources: Array, beams: int = 1) -> Iterator[tuple[Array, Memory]]:
    """Run the encoder on its inputs `sources`, in batches that fit the cache. Yield each batch's rows and `Memory`."""
    net = drop_untrained_adapters(net, p)
    p = _prepare_products(net, p, packs=len(sources) >= MIN_PACKING_ROWS)
    # Each step reads all weights, so a larger model needs more rows to be efficient.
    capacity = max(CACHE_VALUES, sum(inputs * outputs for inputs, outputs in net.dense_weight_shapes.values()))
    slots = net.encoder.count_tokens(sources) + beams * CACHE_GROWTH
    order = np.argsort(slots, kind="stable")
    shares = np.cumsum(np.maximum(2 * net.depth * net.heads * net.head_size * slots[order] / capacity, 1 / MAX_ROWS))
    batch_of = np.ceil(shares / shares[-1:] * np.ceil(shares[-1:]))  # of equal size, since a small batch is slow
    for batch in np.unique(batch_of):
        rows = order[batch_of == batch]
        yield rows, _encode(net, p, sources[rows])


def drop_untrained_adapters[T: PackedTransformer](net: T, p: Params) -> T:
    """Return the model without LoRA if its adapters change nothing."""
    if net.lora_rank and not any(value.any() for path, value, _ in iter_parameters(p) if path[-1] == "lora_B"):
        return replace(net, lora_rank=0)
    return net


def _prepare_products(net: EncoderDecoder, p: Params, packs: bool) -> Params:
    """Return the parameters for decoding, with the output layer added under the key "logits".

    If `packs` is true, weight matrices are converted to `PackedMatrix` until the memory budget is used up.
    """
    table = net.get_output_table(p).T
    W: Array | Int8Matrix = table
    if isinstance(key := p["block_0"]["qkv"]["W"], Int8Matrix):
        W = _OUTPUT_LAYERS.get(key) or _OUTPUT_LAYERS.setdefault(key, type(key).quantize(table.copy()))
    room = CACHE_VALUES * (packs and are_kernels_enabled(W.dtype) and not uses_bfloat16(W.dtype))

    def pack(dense: Params) -> Params:
        nonlocal room
        if not isinstance(dense["W"], np.ndarray) or dense["W"].size > room:
            return dense
        room -= dense["W"].size
        return {**dense, "W": PackedMatrix(dense["W"])}

    prepared = {**p, "logits": pack({"W": W})}
    for block in (f"block_{i}" for i in range(net.depth)):
        prepared[block] = {**p[block], **{name: pack(p[block][name]) for name in STEP_PRODUCTS}}
    return prepared


def _encode(net: EncoderDecoder, p: Params, sources: Array) -> Memory:
    run = CrossAttentionPass(net, np.ones(1, np.intp), Ctx(keep=False))
    run.encoder_input = sources
    counts = run.encode(p)
    caches = [np.ascontiguousarray(run.project_memory(p[f"block_{i}"])) for i in range(net.depth)]
    return Memory(net, p, caches, np.cumsum(counts) - counts, counts, np.zeros(counts.sum(), run.memory.dtype))


class MemoryDecoding:
    """The `Decoding` of all rows of a `Memory` at once. Their prompts have the same length.

    Attributes:
        memory: That of the unfinished rows.
        slots: The index (R, t) in `caches` of each processed token. Sequences share the slots of a common prefix.
    """

    steps = 1

    def __init__(self, memory: Memory, beams: int) -> None:
        net = memory.net
        self.memory = memory
        self.beams = beams
        self.waiting = np.arange(len(memory.counts))
        self.slots = np.empty((len(self.waiting) * beams, 0), np.intp)
        self.used = 0  # slots
        shape = 2, len(self.slots) * CACHE_GROWTH, net.heads, net.head_size
        self.caches = [np.empty(shape, each.dtype) for each in memory.caches]

    def admit(self) -> Array:
        rows, self.waiting = self.waiting, self.waiting[:0]
        return rows

    def run(self, selection: Selection, s: Sequences) -> Sequence[Array]:
        return selection.choose(NUMPY, self.compute_logits(s.tokens[:, : s.lengths[0]]), s)

    def keep(self, parents: Array) -> Array:
        self.memory = self.memory.select(parents[:: self.beams] // self.beams)
        self.slots = self.slots[parents]
        return np.arange(len(parents))

    def compute_logits(self, tokens: Array) -> Array:
        """Run the decoder on those of the tokens (R, t) that are not yet cached, and return the next logits (R, V)."""
        net, p = self.memory.net, self.memory.p
        for position in range(self.slots.shape[1], tokens.shape[1]):
            self._allocate_slots()
            h = p["tokens"]["E"][tokens[:, position] + 1] + net.embed_positions(p, position)
            y = _Step(self, position).run_blocks(p, h)
        return apply_linear(y * net.logit_scale, p["logits"]["W"])

    def _allocate_slots(self) -> None:
        self.slots = np.column_stack([self.slots, self.used + np.arange(len(self.slots))])
        self.used += len(self.slots)
        for i, cache in enumerate(self.caches):
            if self.used > cache.shape[1]:
                self.caches[i] = np.empty((2, 2 * self.used, *cache.shape[2:]), cache.dtype)
                self.caches[i][:, : cache.shape[1]] = cache


class _Step(CrossAttentionPass):
    """One decoder step: processes the token at `position` of each sequence, and caches its keys and values."""

    def __init__(self, state: MemoryDecoding, position: int) -> None:
        super().__init__(state.memory.net, np.ones(len(state.slots), np.intp), Ctx(keep=False))
        self.positions += position
        self.state = state
        self.own_caches = iter(state.caches)
        self.encoder_caches = iter(state.memory.caches)
        self.encoder_slots = state.memory.starts[:, None] + np.arange(state.memory.counts.max())
        bias = state.memory.bias.take(self.encoder_slots, mode="clip")
        self.encoder_bias = np.repeat(bias[:, None], self.net.heads, axis=1)

    def run_blocks(self, p: Params, h: Array) -> Array:
        """Return the final states (R, width) for the embeddings h."""
        distances = np.arange(self.positions[0], -1, -1)
        self.bias = np.zeros((self.net.heads, len(distances)), h.dtype)
        if self.net.relative_bias:
            self.bias += p["relative_bias"][bucket_relative_distances(distances, causal=True)].T
        return super(CrossAttentionPass, self).forward(p, h)

    def _attend(self, heads: Array, window: int) -> Array:
        q, k, v = self.attention.split_kinds(heads)
        cache, slots = next(self.own_caches), self.state.slots
        cache[0, slots[:, -1]] = k
        cache[1, slots[:, -1]] = v
        return attend_to_cache(q[:, None], cache, slots, self.positions + 1, self.bias)[:, 0]

    def _attend_to_memory(self, p: Params, q: Array) -> Array:
        slots = self.encoder_slots
        queries = q.reshape(len(slots), -1, *q.shape[1:])  # the beams of a row attend together
        return attend_to_cache(queries, next(self.encoder_caches), slots, self.state.memory.counts, self.encoder_bias)
