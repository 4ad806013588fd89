"""The settings of a search for answers, and the rules of transformers' `generate` for the scores of the next token.

The rules run on NumPy arrays, and on tensors inside a CUDA graph. They therefore use only `Arithmetic` and the methods
that both types have, never branch on an array's values, and assign only arrays through an index array.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple, Protocol

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.layers.decoder import TextDecoder
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder

TOP_K = 50


class Arithmetic(Protocol):
    """The operations in which NumPy and PyTorch differ. `xp` is the module, for the functions that both have."""

    xp: Any

    def constant(self, values: Array) -> Any:
        """Convert an array that is the same in every step."""

    def fill_rows(self, scores: Any, chosen: Any) -> None:
        """Set the rows of scores (R, V) for which `chosen` (R,) is true to -inf, in place."""

    def forbid(self, scores: Any, tokens: Any, chosen: Any) -> None:
        """Set the scores of the `chosen` tokens to -inf, in place. Both broadcast to (R, K), and tokens may repeat."""

    def log_softmax(self, scores: Any) -> Any:
        """Convert scores (R, V) to log-probabilities."""

    def logsumexp(self, scores: Any) -> Any:
        """Return the logarithm (R,) of each row's sum of exponentials."""

    def sort(self, values: Any) -> Any:
        """Sort each row in ascending order."""

    def find_largest(self, scores: Any, count: int) -> tuple[Any, Any]:
        """Return the `count` largest scores of each row in descending order, and their columns."""

    def pop_largest(self, scores: Any, count: int) -> tuple[Any, Any]:
        """Do as `find_largest` does, for a small count. `scores` may be overwritten."""


class Sequences(NamedTuple):
    """The R sequences that are being generated. Each row of a request has `num_beams` adjacent ones.

    Attributes:
        rows: The row (R,) of each sequence.
        tokens: The token IDs (R, L) of the prompt and the answer, padded with -1.
        lengths: The number (R,) of those tokens.
        steps: The number (R,) of generated tokens.
        limits: The most tokens (R,) to generate.
        totals: The sum (R,) of the generated tokens' log-probabilities.
        is_open: Whether a sequence (R,) continues. One that has ended keeps its place until the host reads it.
        sources: The token IDs (R, S) that the encoder has read, padded with -1, if a rule needs them.
        noise: The Gumbel noise (R, steps, top_k) of the next steps, if it is drawn ahead.
    """

    rows: Any
    tokens: Any
    lengths: Any
    steps: Any
    limits: Any
    totals: Any
    is_open: Any
    sources: Any = None
    noise: Any = None

    def get_last_tokens(self, ops: Arithmetic, age: int = 0) -> Any:
        """Return the token (R,) that is `age` places before each sequence's last one, or else its first token."""
        return self.tokens[arange_like(ops, self.rows), (self.lengths - 1 - age).clip(0)]

    def take(self, indices: Array) -> Sequences:
        """Copy some of the sequences."""
        return Sequences(*(None if values is None else values[indices] for values in self))

    def resize(self, width: int) -> Sequences:
        """Copy the tokens into an array of this width."""
        tokens = np.full((len(self.rows), width), -1, np.int64)
        tokens[:, : self.tokens.shape[1]] = self.tokens[:, :width]
        return self._replace(tokens=tokens)

    def join(self, other: Sequences) -> Sequences:
        """Append other sequences."""
        width = max(self.tokens.shape[1], other.tokens.shape[1])
        pairs = zip(self.resize(width), other.resize(width), strict=True)
        return Sequences(*(None if pair[0] is None else np.concatenate(pair) for pair in pairs))


# Changes the scores (R, V) in place. It must be hashable, because each distinct rule has its own CUDA graphs.
Rule = Callable[[Arithmetic, Any, Sequences], None]


@dataclass(frozen=True, kw_only=True)
class Search:
    """The settings of a search, with the names and meanings of transformers' `GenerationConfig`.

    `stops` are the tokens that end an answer, and a `temperature` of 0 means no sampling. With `scores`, a search
    without beams also sums the log-probabilities.
    """

    stops: tuple[int, ...]
    max_new_tokens: int
    min_new_tokens: int = 0
    num_beams: int = 1
    length_penalty: float = 1.0
    early_stopping: bool | str = False
    no_repeat_ngram_size: int = 0
    encoder_no_repeat_ngram_size: int = 0
    repetition_penalty: float = 1.0
    forced_bos_token_id: int | None = None
    forced_eos_token_id: int | Sequence[int] | None = None
    suppress_tokens: Sequence[int] = ()
    begin_suppress_tokens: Sequence[int] = ()
    temperature: float = 0.0
    top_k: int = TOP_K
    top_p: float = 1.0
    scores: bool = False

    def limit_to_positions(self, net: EncoderDecoder, prompt_tokens: int) -> Search:
        """Return a copy whose answers end at the decoder's last position."""
        room = net.positions - net.first_position - prompt_tokens
        return replace(self, max_new_tokens=min(self.max_new_tokens, room))

    def is_cut(self, tokens: Sequence[int]) -> bool:
        """Return whether an answer was truncated: it has no stop token, or its stop token was forced at the limit."""
        is_forced = self.forced_eos_token_id is not None and len(tokens) == self.max_new_tokens
        return is_forced or not tokens or tokens[-1] not in self.stops

    def count_candidates(self, ops: Arithmetic, largest: Any) -> Any:
        """Return from how many (R,) of the `top_k` largest scores (R, K), in descending order, a sample is drawn."""
        if self.top_p >= 1:
            return ops.xp.full((len(largest),), largest.shape[1], device=largest.device)
        shares = ops.xp.exp(ops.log_softmax(largest / self.temperature))
        return 1 + (shares.cumsum(1)[:, :-1] < self.top_p).sum(1)


class Answer(NamedTuple):
    """The generated token IDs, with the stop token if one was reached, and the sum of their log-probabilities."""

    tokens: list[int]
    log_prob: float


@dataclass(frozen=True)
class Request:
    """The rows to answer.

    Attributes:
        net: The model.
        search: The settings.
        prompts: The token IDs with which each row's decoder starts.
        seeds: The seed of each row's sampling.
        rule: A rule that applies after those of `search`.
        sources: The token IDs (N, S) that the encoder has read, if any, padded with -1.
    """

    net: TextDecoder
    search: Search
    prompts: Sequence[Sequence[int]] | Array
    seeds: Sequence[Any] = ()
    rule: Rule | None = None
    sources: Array | None = None

    @cached_property
    def lengths(self) -> Array:
        """The token count (N,) of each prompt."""
        return np.array(list(map(len, self.prompts)), np.int64)

    @cached_property
    def limits(self) -> Array:
        """The most tokens (N,) of each answer, which ends at the network's last position."""
        net = self.net
        end = net.positions - net.first_position if isinstance(net, EncoderDecoder) else net.positions + 1
        return np.asarray((end - self.lengths).clip(1, self.search.max_new_tokens))

    @cached_property
    def top_k(self) -> int:
        """The most tokens from which a sample is drawn."""
        return min(self.search.top_k or self.net.vocabulary, self.net.vocabulary)

    def pad_prompts(self, rows: Array) -> Array:
        """Return the token IDs (len(rows), longest) of some prompts, padded with -1."""
        tokens = np.full((len(rows), self.lengths[rows].max()), -1, np.int64)
        for own, row in zip(tokens, rows, strict=True):
            own[: self.lengths[row]] = self.prompts[row]
        return tokens

    def apply_rules(self, ops: Arithmetic, scores: Any, s: Sequences) -> None:
        """Penalize, forbid and force tokens in the scores (R, V), in place."""
        search, xp = self.search, ops.xp

        def locate(ids: int | Sequence[int]) -> Any:  # checked here, since a bad index would end the CUDA context
            return ops.constant(np.arange(scores.shape[1])[np.array(ids, np.intp, ndmin=1)])

        if s.sources is not None:
            _forbid_ngrams(ops, scores, s, s.sources, search.encoder_no_repeat_ngram_size)
        if (penalty := search.repetition_penalty) != 1:
            seen = arange_like(ops, scores)[:, None], xp.where(s.tokens < 0, s.tokens[:, :1], s.tokens)
            values = scores[seen]
            scores[seen] = xp.where(values < 0, values * penalty, values / penalty)
        _forbid_ngrams(ops, scores, s, s.tokens, search.no_repeat_ngram_size)
        if search.min_new_tokens > 0 and search.stops:
            ops.forbid(scores, locate(search.stops), s.steps[:, None] < search.min_new_tokens)
        if search.forced_bos_token_id is not None:
            _force_tokens(ops, scores, locate(search.forced_bos_token_id), s.lengths == 1)
        if search.forced_eos_token_id is not None:
            _force_tokens(ops, scores, locate(search.forced_eos_token_id), s.steps == s.limits - 1)
        if search.suppress_tokens:
            ops.forbid(scores, locate(search.suppress_tokens), s.is_open[:, None])
        if search.begin_suppress_tokens:
            first = 0 if search.forced_bos_token_id is None else s.lengths == s.steps + 1
            ops.forbid(scores, locate(search.begin_suppress_tokens), (s.steps == first)[:, None])
        if self.rule is not None:
            self.rule(ops, scores, s)


def create_seeds(prompts: Sequence[Sequence[int]], seed: int, copies: Sequence[int] | None) -> list[tuple[int, ...]]:
    """Return one seed per prompt, from `seed`, the prompt, and its number of earlier duplicates.

    `copies` gives those numbers. If it is None, duplicates are counted within `prompts`.
    """
    counts = Counter[tuple[int, ...]]()
    seeds = []
    for index, prompt in enumerate(map(tuple, prompts)):
        seeds.append((seed, counts[prompt] if copies is None else copies[index], *prompt))
        counts[prompt] += 1
    return seeds


def arange_like(ops: Arithmetic, values: Any, axis: int = 0) -> Any:
    """Return the indices along an axis of `values`, on the same device."""
    return ops.xp.arange(values.shape[axis], device=values.device)


def _force_tokens(ops: Arithmetic, scores: Any, tokens: Any, chosen: Any) -> None:
    ops.fill_rows(scores, chosen)
    scores[:, tokens] = ops.xp.where(chosen[:, None], 0.0, scores[:, tokens])


def _forbid_ngrams(ops: Arithmetic, scores: Any, s: Sequences, texts: Any, size: int) -> None:
    """Forbid the tokens that would complete an n-gram of length `size` from the sequence's row of `texts` (R, S)."""
    if 0 < size <= texts.shape[1]:
        ends = texts[:, size - 1 :]
        matches = (ends >= 0) & (s.lengths[:, None] >= size - 1)
        for i in range(size - 1):
            matches &= texts[:, i : i + ends.shape[1]] == s.get_last_tokens(ops, size - 2 - i)[:, None]
        ops.forbid(scores, ends.clip(0), matches)
