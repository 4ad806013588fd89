"""Greedy search, sampling and beam search for an `EncoderDecoder`, by the rules of transformers' `generate`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from sparkdl._base.typing import Array
from sparkdl.nn.cached_decoding import Decoding, Memory, iter_memories
from sparkdl.nn.generation import TOP_K, choose_token, find_likeliest
from sparkdl.nn.layer import Params
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder
from sparkdl.ops.softmax import log_softmax, softmax

# Changes the scores (R, V) in place, given the tokens (R, t) and the rows (R,).
Rule = Callable[[Array, Array, Array], None]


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

    def count_candidates(self, logits: Array) -> int:
        """Return the number of likeliest tokens from which a sample is drawn, for the logits (V,)."""
        count = self.top_k or len(logits)
        if self.top_p >= 1:
            return count
        shares = softmax(np.sort(logits)[::-1][:count] / self.temperature)
        return 1 + int(np.searchsorted(shares.cumsum()[:-1], self.top_p))


class Answer(NamedTuple):
    """The generated token IDs, with the stop token if one was reached, and the sum of their log-probabilities."""

    tokens: list[int]
    log_prob: float


def search_texts(
    net: EncoderDecoder, p: Params, x: Array, search: Search, rngs: Sequence[np.random.Generator] = ()
) -> list[list[int]]:
    """Generate the answer's token IDs for the prompt in each sample of x. Sampling needs one of `rngs` per sample."""
    answers: list[list[int]] = [[] for _ in x]
    sources = net.split_samples(x)[0].astype(np.intp)
    for rows, memory in iter_memories(net, p, sources, search.num_beams):
        own = [rngs[row] for row in rows] if rngs else ()
        found = search_answers(memory, np.full((len(rows), 1), net.start_token), search, None, own, sources[rows] - 1)
        for row, answer in zip(rows, found, strict=True):
            answers[row] = answer.tokens
        del memory  # before the next one is computed
    return answers


def search_answers(
    memory: Memory,
    prompts: Array,
    search: Search,
    rule: Rule | None = None,
    rngs: Sequence[np.random.Generator] = (),
    sources: Array | None = None,
) -> list[Answer]:
    """Generate each row's answer after its decoder prompt (N, P). Sampling needs a generator for each row.

    `sources` (N, S) are the token IDs that the encoder has read, if any, padded with -1.
    """
    search = search.limit_to_positions(memory.net, prompts.shape[1])
    state = Decoding(memory, prompts, search.num_beams)
    selection = (_Beams if search.num_beams > 1 else _SinglePaths)(search, len(prompts), rngs)
    for step in range(search.max_new_tokens):
        scores = state.compute_logits()
        scores = log_softmax(scores) if search.num_beams > 1 else scores
        rows = np.repeat(state.rows, search.num_beams)
        if search.encoder_no_repeat_ngram_size and sources is not None:
            _forbid_ngrams(scores, state.tokens, sources[rows], search.encoder_no_repeat_ngram_size)
        _apply_rules(search, scores, state.tokens, step)
        if rule is not None:
            rule(scores, state.tokens, rows)
        state.extend(*selection.select(scores, state.rows, state.tokens[:, prompts.shape[1] :]))
        if not len(state.rows):
            break
    return selection.answers


def _apply_rules(search: Search, scores: Array, tokens: Array, step: int) -> None:
    """Penalize, forbid and force tokens in the scores (R, V), in place. `step` counts the generated `tokens` (R, t)."""
    if (penalty := search.repetition_penalty) != 1:
        seen = np.take_along_axis(scores, tokens, axis=1)
        np.put_along_axis(scores, tokens, np.where(seen < 0, seen * penalty, seen / penalty), axis=1)
    _forbid_ngrams(scores, tokens, tokens, search.no_repeat_ngram_size)
    if step < search.min_new_tokens:
        scores[:, search.stops] = -np.inf
    first = search.forced_bos_token_id if tokens.shape[1] == 1 else None
    last = search.forced_eos_token_id if step == search.max_new_tokens - 1 else None
    if (forced := first if last is None else last) is not None:
        scores[...] = -np.inf
        scores[:, forced] = 0
    scores[:, list(search.suppress_tokens)] = -np.inf
    if step == (search.forced_bos_token_id is not None and tokens.shape[1] == step + 1):
        scores[:, list(search.begin_suppress_tokens)] = -np.inf


def _forbid_ngrams(scores: Array, tokens: Array, texts: Array, size: int) -> None:
    """Set `scores` to -inf, in place, for tokens that would complete an n-gram of length `size` that occurs in `texts`.

    Each sequence of `tokens` (R, t) is compared with its own row of `texts` (R, S).
    """
    if 0 < size <= min(texts.shape[1], tokens.shape[1] + 1):
        ngrams = sliding_window_view(texts, size, axis=1)
        matches = (ngrams[:, :, :-1] == tokens[:, None, tokens.shape[1] + 1 - size :]).all(axis=2)
        rows, starts = np.nonzero(matches & (ngrams[:, :, -1] >= 0))
        scores[rows, ngrams[rows, starts, -1]] = -np.inf


class _SinglePaths:
    """Continues each row with its likeliest token, or with a sampled one."""

    def __init__(self, search: Search, count: int, rngs: Sequence[np.random.Generator]) -> None:
        self.search = search
        self.rngs = rngs
        self.totals = np.zeros(count)
        self.answers = [Answer([], 0.0)] * count

    def select(self, scores: Array, rows: Array, generated: Array) -> tuple[Array, Array]:
        """Record the finished answers. Return the indices of the sequences to continue, and their next tokens."""
        search = self.search
        tokens = np.array(list(map(self._sample, scores, rows))) if search.temperature else scores.argmax(axis=1)
        if search.scores:
            self.totals[rows] += log_softmax(scores)[np.arange(len(rows)), tokens]
        ends = np.isin(tokens, search.stops) | (generated.shape[1] + 1 == search.max_new_tokens)
        for i in np.flatnonzero(ends):
            self.answers[rows[i]] = Answer([*generated[i].tolist(), int(tokens[i])], float(self.totals[rows[i]]))
        return np.flatnonzero(~ends), tokens[~ends]

    def _sample(self, logits: Array, row: int) -> int:
        return choose_token(logits, self.search.temperature, self.rngs[row], self.search.count_candidates(logits))


class _Beams:
    """Continues the `num_beams` likeliest sequences of each row. Answers rank by log_prob / length^length_penalty."""

    def __init__(self, search: Search, count: int, rngs: Sequence[np.random.Generator]) -> None:
        self.search = search
        self.rngs = rngs
        self.candidates = 1 + max(1, len(search.stops))  # for each beam, so that one of them does not end
        first = np.array([0, *[-np.inf] * (search.num_beams - 1)], np.float32)  # all beams start equal
        self.totals = np.tile(first, count)
        self.ranks: list[list[float]] = [[] for _ in range(count)]  # of each row's best finished answers, descending
        self.answers = [Answer([], 0.0)] * count

    def select(self, scores: Array, rows: Array, generated: Array) -> tuple[Array, Array]:
        """Record the finished answers. Return the indices of the sequences to continue, and their next tokens."""
        search, beams = self.search, self.search.num_beams
        length = generated.shape[1] + 1
        if search.temperature:
            for row, own, totals in zip(rows, np.split(scores, len(rows)), self.totals.reshape(-1, beams), strict=True):
                self._sample(own, totals, row)
        scores += self.totals[:, None]
        totals, choices = _pop_largest(scores.reshape(len(rows), -1), self.candidates * beams)
        parents, tokens = np.divmod(choices, scores.shape[1])
        parents += beams * np.arange(len(rows))[:, None]
        ends = np.isin(tokens, search.stops) | (length == search.max_new_tokens)
        for i, j in np.argwhere((ends & (totals > -np.inf))[:, :beams]):
            self._record(rows[i], Answer([*generated[parents[i, j]].tolist(), int(tokens[i, j])], float(totals[i, j])))
        totals[ends] = -np.inf
        best = np.argsort(-totals, axis=1, kind="stable")[:, :beams]
        active = np.flatnonzero([self._can_improve(*pair, length) for pair in zip(rows, totals.max(1), strict=True)])
        kept = active[:, None], best[active]
        self.totals = totals[kept].ravel()
        return parents[kept].ravel(), tokens[kept].ravel()

    def _sample(self, scores: Array, totals: Array, row: int) -> None:
        """Draw a row's candidates without replacement, and forbid the others in its scores (beams, V), in place."""
        likely = [find_likeliest(each, max(self.search.count_candidates(each), self.candidates)) for each in scores]
        beams, tokens = np.repeat(np.arange(len(scores)), list(map(len, likely))), np.concatenate(likely)
        values = scores[beams, tokens]
        keys = totals[beams] + values + self.search.temperature * self.rngs[row].gumbel(size=len(values))
        drawn = np.argsort(-keys)[: self.candidates * len(scores)]
        scores[...] = -np.inf
        scores[beams[drawn], tokens[drawn]] = values[drawn]

    def _record(self, row: int, answer: Answer) -> None:
        rank = answer.log_prob / len(answer.tokens) ** self.search.length_penalty
        if not self.ranks[row] or rank > self.ranks[row][0]:
            self.answers[row] = answer
        self.ranks[row] = sorted([*self.ranks[row], rank], reverse=True)[: self.search.num_beams]

    def _can_improve(self, row: int, total: float, length: int) -> bool:
        """Return whether the beam search of `row` should continue.

        `total` and `length` are the log-probability and the length of the row's best unfinished sequence.
        """
        search = self.search
        if len(self.ranks[row]) < search.num_beams:
            return total > -np.inf
        if search.early_stopping == "never" and search.length_penalty > 0:
            length = search.max_new_tokens
        return search.early_stopping is not True and total / length**search.length_penalty > self.ranks[row][-1]


def _pop_largest(scores: Array, count: int) -> tuple[Array, Array]:
    """Return the `count` largest scores of each row in descending order, and their columns. `scores` is overwritten.

    Repeated passes of `argmax` are much faster than one of `argpartition`.
    """
    values, columns = np.empty((len(scores), count), scores.dtype), np.empty((len(scores), count), np.intp)
    for row, own in enumerate(scores):
        for i in range(count):
            columns[row, i] = column = own.argmax()
            values[row, i] = own[column]
            own[column] = -np.inf
    return values, columns
