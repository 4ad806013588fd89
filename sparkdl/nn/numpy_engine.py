"""The engine that generates in NumPy."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.cached_decoding import Memory, MemoryDecoding, iter_memories
from sparkdl.nn.generation import iter_answers
from sparkdl.nn.layer import Params
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.prompt_decoding import PromptDecoding
from sparkdl.nn.search import Answer, Request
from sparkdl.ops.int8 import Int8Matrix
from sparkdl.ops.softmax import log_softmax

INT8_PADDING_STRIDE = 4


@dataclass
class NumpyEngine:
    """The `Engine` of a language model with the nested parameters p."""

    net: Any
    p: Params
    windows: int = 32
    threads: int = 0

    def iter_memories(self, sources: Array, beams: int) -> Iterator[tuple[Array, Memory]]:
        is_speech = isinstance(self.net, SpeechDecoder)
        return self._iter_speech(sources, beams) if is_speech else iter_memories(self.net, self.p, sources, beams)

    def score_first_tokens(self, memory: Memory, tokens: Array) -> Array:
        return log_softmax(self.net.compute_first_logits(memory))[:, tokens]

    def answer(self, request: Request, memory: Memory | None = None) -> list[Answer]:
        beams = request.search.num_beams
        decoding = PromptDecoding(request, self.p) if memory is None else MemoryDecoding(memory, beams)
        return [answer for _, answer in sorted(iter_answers(decoding, request))]

    def _iter_speech(self, sources: Array, beams: int) -> Iterator[tuple[Array, Memory]]:
        """With int8 weights, skip most padding. That changes the outputs less than the quantization does."""
        net = self.net
        if isinstance(self.p["block_0"]["qkv"]["W"], Int8Matrix):
            net = replace(net, encoder=replace(net.encoder, padding_stride=INT8_PADDING_STRIDE))
        for rows, memory in iter_memories(net, self.p, sources, beams):
            weights = np.concatenate([net.encoder.weigh_tokens(n, net.encoder.positions) for n in memory.counts])
            yield rows, replace(memory, bias=np.log(weights, dtype=memory.bias.dtype))
