"""Continuous batching: a step is a CUDA graph, and waiting rows take the places of finished ones."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sparkdl._base.typing import Array
from sparkdl.device.generation.arithmetic import TorchArithmetic
from sparkdl.device.generation.cache import Cache, PromptBlocks, StepBlocks, move_entries
from sparkdl.device.generation.weights import DeviceMemory, DeviceWeights, iter_passes
from sparkdl.device.graphs import Outcome, PackedValues
from sparkdl.device.passes import Pass, to_numpy, upload
from sparkdl.device.transformer.packing import Packing, pad_to
from sparkdl.errors import SparkdlError
from sparkdl.nn.generation import fill_gaps
from sparkdl.nn.search import Request, Sequences
from sparkdl.nn.selection import Selection
from sparkdl.ops.packed_histories import concat_ranges

STEPS = 8  # between two reads by the host
MIN_ROWS = 8  # of a graph
MIN_LENGTH = 128
MIN_FREE = 0.2  # of the places; fewer prompts do not repay launching their pass
MAX_STEP_ERROR = 0.25  # of the final states, relative to their norm. Rounding to 16 bits causes a few percent


def round_to_power(size: int, least: int) -> int:
    """Round up to a power of two, so that few graphs cover all sizes."""
    return max(least, 1 << int(size - 1).bit_length())


class DeviceDecoding:
    """The `Decoding` of the rows `waiting` of a request. Their prompts are read in passes of up to `tokens`."""

    def __init__(
        self,
        weights: DeviceWeights,
        cache: Cache,
        request: Request,
        memory: DeviceMemory | None,
        waiting: Array,
        tokens: int,
    ) -> None:
        self.steps = STEPS if cache.shape.beams == 1 else 1
        self._weights = weights
        self._cache = cache
        self._request = request
        self._memory = memory
        self._waiting = waiting
        self._tokens = tokens
        self._counts = np.zeros(len(request.lengths), np.int64) if memory is None else memory.counts
        self._active = waiting[:0]  # the row in each place
        self._longest = 0

    def admit(self) -> Array:
        places = self._cache.shape.rows
        free = places - len(self._active)
        rows, self._waiting = np.split(self._waiting, [free if free >= MIN_FREE * places else 0])
        for part in iter_passes(np.maximum(self._request.lengths[rows], self._counts[rows]), self._tokens):
            self._read_prompts(rows[part])
        return rows

    def run(self, selection: Selection, s: Sequences) -> Sequence[Array]:
        cache, count = self._cache, len(s.rows)
        rows = min(round_to_power(len(self._active), MIN_ROWS), cache.shape.rows)
        s = s.resize(min(round_to_power(s.tokens.shape[1], MIN_LENGTH), cache.shape.length))
        s = selection.draw_ahead(s, self.steps)
        padded = Sequences(*(None if each is None else _add_rows(each, rows * cache.shape.beams) for each in s))
        counts = pad_to(self._counts[self._active], rows, 1)
        longest = min(round_to_power(counts.max(), MIN_LENGTH), cache.shape.source_length)
        packed = PackedValues.pack([padded, (counts, longest)], self._weights.device)
        step = partial(self._step, selection, *cache.upload_state(packed))
        unused = PackedValues.pack([(np.zeros(1),)], self._weights.device)
        for _ in range(self.steps):
            h, choices, _ = cache.graphs.run((packed.layout, self._request.rule), step, unused)
        if h.dtype == torch.float16 and not h[:count].isfinite().all():
            raise SparkdlError(
                "A language model's states must be finite in float16, the type of its weights; they overflow. Call "
                'with_precision("bfloat16") or with_precision("float32").'
            )
        self._longest = int(s.lengths.max()) + self.steps
        return [to_numpy(each[:count]).copy() for each in choices]

    def keep(self, parents: Array) -> Array:
        beams = self._cache.shape.beams
        places = parents[::beams] // beams
        order = fill_gaps(places)
        self._active = self._active[places[order]]
        move_entries(self._cache.cross, places[order], self._counts[self._active].max(initial=0))
        sequences: Array = (beams * order[:, None] + np.arange(beams)).ravel()
        move_entries(self._cache.own, parents[sequences], self._longest)
        return sequences

    def _step(self, selection: Selection, s: Sequences, sources: tuple[Tensor, int], _: Any) -> Outcome:
        """Choose the next tokens. A sequence that has ended, or that only pads the batch, repeats its last step."""
        ops = TorchArithmetic(c := self._weights.start_pass())
        h = self._read_tokens(s.get_last_tokens(ops), (s.lengths - 1).clamp(min=0), sources, s.tokens.shape[1], c)
        choices = selection.choose(ops, self._weights.compute_logits(h), s)
        return Outcome((h, choices, c.constants))  # a graph needs its constants

    def _read_tokens(
        self, tokens: Tensor, positions: Tensor, sources: tuple[Tensor, int], longest: int, c: Pass
    ) -> Tensor:
        packing = Packing(None, longest, None, None, positions, tokens=tokens + 1)
        blocks = StepBlocks(self._weights.net, packing, c, cache=self._cache, sources=sources)
        return self._weights.run(blocks)

    def _read_prompts(self, rows: Array) -> None:
        """Fill the next places of the cache. A row's other beams copy the first one's entries after the first step."""
        shape, device = self._cache.shape, self._weights.device
        places = len(self._active) + np.arange(len(rows))
        own = upload(concat_ranges(places * shape.beams * shape.length, self._request.lengths[rows]), device)
        cross = upload(concat_ranges(places * shape.source_length, self._counts[rows]), device)
        create = partial(PromptBlocks, cache=self._cache, own_indices=own, cross_indices=cross)
        memory = None if self._memory is None else self._memory.select(rows)
        h = self._weights.read_prompts(self._request.pad_prompts(rows), memory, create)
        self._active = np.append(self._active, rows)
        if not self._weights.is_checked:
            self._check_step(h[0], rows[0])
            self._weights.is_checked = True

    def _check_step(self, expected: Tensor, row: int) -> None:
        """Raise an error unless a step on the last token of the first place's prompt gives the prompt's final state."""
        values = np.array([[self._request.prompts[row][-1]], [self._request.lengths[row] - 1], [self._counts[row]]])
        weights = self._weights
        token, position, count = upload(values, weights.device)
        shape = self._cache.shape
        h = self._read_tokens(token, position, (count, shape.source_length), shape.length, weights.start_pass())
        if (error := float((h[0] - expected).float().norm() / expected.float().norm())) > MAX_STEP_ERROR:
            raise SparkdlError(
                f"A step with the key-value cache must equal a pass without it; they differ by {error:.0%} on "
                f'{weights.device} with PyTorch {torch.__version__}. Call with_device("cpu"), and report this fault.'
            )


def _add_rows(values: Array, count: int) -> Array:
    return np.concatenate([values, np.zeros((count - len(values), *values.shape[1:]), values.dtype)])
