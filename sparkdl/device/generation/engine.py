"""The engine that generates on a device, within the process's share of its memory."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.nn.attention import SDPBackend, sdpa_kernel

from sparkdl._base.device_jobs import count_cores, is_in_task
from sparkdl._base.typing import Array
from sparkdl.device import scoring
from sparkdl.device.generation.cache import Cache, CacheShape
from sparkdl.device.generation.decoding import MIN_LENGTH, MIN_ROWS, STEPS, DeviceDecoding, round_to_power
from sparkdl.device.generation.weights import PASS_TOKENS, DeviceMemory, DeviceWeights, choose_dtype, iter_passes
from sparkdl.device.passes import round_up, to_numpy, upload
from sparkdl.device.runtime import hold_device, measure_memory, release_memory, use_exact_float32
from sparkdl.errors import SparkdlError
from sparkdl.nn.cached_decoding import drop_untrained_adapters
from sparkdl.nn.generation import iter_answers
from sparkdl.nn.layer import Params
from sparkdl.nn.layers.speech import SpeechDecoder
from sparkdl.nn.search import Answer, Request

log = logging.getLogger(__name__)

MAX_SEQUENCES = 1024
MAX_NOISE = 1 << 24  # values that the host draws for one read
CACHE_SHARE = 0.5  # of the memory that the weights leave, for the cache and the logits
MEMORY_SHARE = 0.1  # the same for the encoder's outputs
LOGIT_BYTES = 16  # with their temporary copies
MAX_HALVINGS = 10
# cuDNN would build a plan for each new shape.
ATTENTION_KERNELS = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]


class DeviceEngine:
    """The `Engine` of a language model with the nested parameters p. Threads take turns.

    The weights, the cache and its graphs stay on the device between calls. An idle engine keeps only the weights, and
    not even those in Spark. `precision` and `stored` are the arguments of `choose_dtype`.
    """

    windows = 256

    def __init__(
        self, net: Any, p: Params, device: torch.device, share: float, precision: str, stored: str = ""
    ) -> None:
        self.net = drop_untrained_adapters(net, p)
        self.threads = count_cores()
        self.device = device
        self.dtype = choose_dtype(net, p, precision, stored, device)
        self._p = p
        self._share = share
        self._is_in_task = is_in_task()
        self._weights: DeviceWeights | None = None
        self._cache: Cache | None = None
        self._room = 0.0  # the bytes that the weights leave
        self._used: float | None = None  # when the last call ended, or None while idle

    def iter_memories(self, sources: Array, beams: int) -> Iterator[tuple[Array, DeviceMemory]]:
        encoder = self.net.encoder
        is_speech = isinstance(self.net, SpeechDecoder)
        counts = np.full(len(sources), encoder.positions) if is_speech else encoder.count_tokens(sources)
        order = np.argsort(-counts, kind="stable")
        with self._hold():
            tokens = int(MEMORY_SHARE * self._room / (self.net.width * self.dtype.itemsize))
        for batch in iter_passes(counts[order], tokens):
            rows = order[batch]
            yield rows, self._encode(sources[batch if is_speech else rows], counts[rows])

    def score_first_tokens(self, memory: DeviceMemory, tokens: Array) -> Array:
        def score(weights: DeviceWeights, fraction: float) -> Array:
            prompts = np.full((len(memory.counts), 1), self.net.start_token)
            passes = iter_passes(memory.counts, int(fraction * PASS_TOKENS))
            h = torch.cat([weights.read_prompts(prompts[rows], memory.select(rows)) for rows in passes])
            return to_numpy(weights.compute_logits(h).log_softmax(1).index_select(1, upload(tokens, self.device)))

        return self._fit_into_memory(score)

    def answer(self, request: Request, memory: DeviceMemory | None = None) -> list[Answer]:
        lengths = request.lengths + request.limits + 1
        counts = np.zeros_like(lengths) if memory is None else memory.counts
        sizes = request.search.num_beams * lengths + counts
        order = np.argsort(-sizes, kind="stable")
        answers: dict[int, Answer] = {}

        def generate(weights: DeviceWeights, fraction: float) -> None:
            while len(waiting := order[~np.isin(order, list(answers))]):
                shape = self._plan_cache(request, lengths[waiting], counts[waiting], fraction)
                if shape.rows < min(len(waiting), fraction * MAX_SEQUENCES // shape.beams):
                    waiting = waiting[4 * sizes[waiting] > sizes[waiting[0]]]  # much shorter rows get more places later
                arguments = request, memory, waiting, int(fraction * PASS_TOKENS)
                answers.update(
                    iter_answers(DeviceDecoding(weights, self._open_cache(shape, request), *arguments), request)
                )

        self._fit_into_memory(generate)
        return [answers[row] for row in range(len(order))]

    def release_if_idle(self) -> bool:
        """Free the memory if the engine has not been used for a while, and return whether that was so."""
        with hold_device(self.device):
            if self._used is not None and time.monotonic() - self._used < scoring.IDLE_S:
                return False
            self._used = self._cache = None
            self._weights = None if self._is_in_task else self._weights
            release_memory(self.device)
            return True

    def _encode(self, sources: Array, counts: Array) -> DeviceMemory:
        return self._fit_into_memory(lambda weights, part: weights.encode(sources, counts, int(part * PASS_TOKENS)))

    def _plan_cache(self, request: Request, lengths: Array, counts: Array, fraction: float) -> CacheShape:
        """Return the shape of a cache for rows of these sizes, with a fraction of the places that should fit."""
        net, beams = self.net, request.search.num_beams
        length = round_up(max(lengths.max(), MIN_LENGTH))
        source_length = round_up(counts.max()) if counts.any() else 0
        token_bytes = 2 * net.depth * net.key_heads * net.head_size * self.dtype.itemsize
        row_bytes = (beams * length + source_length) * token_bytes + beams * net.vocabulary * LOGIT_BYTES
        rows = min(round_to_power(len(lengths), MIN_ROWS), MAX_SEQUENCES // beams, CACHE_SHARE * self._room / row_bytes)
        if request.search.temperature:
            rows = min(rows, MAX_NOISE / (STEPS * request.top_k))
        return CacheShape(max(1, int(fraction * rows)), beams, length, source_length)

    def _open_cache(self, shape: CacheShape, request: Request) -> Cache:
        """Return the previous cache if it is large enough and its graphs have the same settings, or else a new one."""
        if self._cache is None or self._cache.search != request.search or np.less(self._cache.shape, shape).any():
            self._cache = None
            release_memory(self.device)
            self._cache = Cache(self.net, shape, request.search, self.dtype, self.device)
            log.info("Generating %d rows at once on %s in %s", shape.rows, self.device, self.dtype)
        return self._cache

    def _fit_into_memory[T](self, attempt: Callable[[DeviceWeights, float], T]) -> T:
        """Call `attempt` with the fraction of its usual sizes, which is halved whenever the memory runs out."""
        for halvings in range(MAX_HALVINGS + 1):
            with self._hold() as weights:
                try:
                    return attempt(weights, 0.5**halvings)
                except BaseException as error:
                    self._cache = None  # which may hold values that are not finite
                    if not isinstance(error, torch.OutOfMemoryError):
                        raise
                release_memory(self.device)
        raise SparkdlError(
            f"A row must fit into the memory of {self.device}; one does not. Run fewer tasks on each GPU, shorten the "
            'prompts, lower max_new_tokens, or call with_precision("bfloat16").'
        )

    @contextmanager
    def _hold(self) -> Iterator[DeviceWeights]:
        with hold_device(self.device), use_exact_float32(), torch.no_grad(), sdpa_kernel(ATTENTION_KERNELS):
            if self._weights is None:
                free, total = measure_memory(self.device)
                self._weights = DeviceWeights(self.net, self._p, self.dtype, self.device)
                self._room = max(0, min(free, self._share * total) - self._weights.size_bytes)
            if self._used is None:
                scoring.watch_idleness(self, self.device)
            try:
                yield self._weights
            finally:
                self._used = time.monotonic()
