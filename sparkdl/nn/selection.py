"""The choice of the next tokens: the likeliest ones, samples, or the best beams.

`choose` runs where the logits are, and follows the conventions of the rules in `search.py`. The rest runs on the host.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import defaultdict
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.search import Answer, Arithmetic, Request, Sequences, arange_like
from sparkdl.ops.softmax import log_softmax


class NumpyArithmetic:
    """The `Arithmetic` of NumPy arrays."""

    xp: Any = np

    def constant(self, values: Array) -> Array:
        return values

    def fill_rows(self, scores: Array, chosen: Array) -> None:
        scores[chosen] = -np.inf

    def forbid(self, scores: Array, tokens: Array, chosen: Array) -> None:
        tokens, chosen = np.broadcast_arrays(tokens, chosen)
        scores[np.nonzero(chosen)[0], tokens[chosen]] = -np.inf

    def log_softmax(self, scores: Array) -> Array:
        return log_softmax(scores)

    def logsumexp(self, scores: Array) -> Array:
        return np.asarray(np.logaddexp.reduce(scores, axis=1))

    def sort(self, values: Array) -> Array:
        return np.sort(values)

    def find_largest(self, scores: Array, count: int) -> tuple[Array, Array]:
        columns = np.array([_find_likeliest(own, count) for own in scores])
        columns = np.take_along_axis(columns, np.argsort(-np.take_along_axis(scores, columns, 1)), 1)
        return np.take_along_axis(scores, columns, 1), columns

    def pop_largest(self, scores: Array, count: int) -> tuple[Array, Array]:
        # Repeated passes of `argmax` are much faster than one of `argpartition`.
        values, columns = np.empty((len(scores), count), scores.dtype), np.empty((len(scores), count), np.intp)
        for row, own in enumerate(scores):
            for i in range(count):
                columns[row, i] = column = own.argmax()
                values[row, i] = own[column]
                own[column] = -np.inf
        return values, columns


NUMPY = NumpyArithmetic()


class Selection(ABC):
    """Chooses the tokens of a request's sequences.

    Attributes:
        answers: The finished answers by row.
    """

    def __init__(self, request: Request) -> None:
        self.request = request
        self.search = request.search
        self.answers: dict[int, Answer] = {}
        self._rngs: dict[int, np.random.Generator] = {}

    def start(self, rows: Array) -> Sequences:
        """Return the sequences of rows that begin their answers."""
        request = self.request
        if self.search.temperature:
            self._rngs |= {row: np.random.default_rng(request.seeds[row]) for row in rows.tolist()}
        first = np.array([0, *[-np.inf] * (self.search.num_beams - 1)], np.float32)  # all beams start equal
        totals = np.tile(first, len(rows)) if len(first) > 1 else np.zeros(len(rows))
        rows = np.repeat(rows, len(first))
        sources = request.sources if self.search.encoder_no_repeat_ngram_size else None
        counts = request.lengths[rows], np.zeros(len(rows), np.int64), request.limits[rows]
        s = Sequences(rows, request.pad_prompts(rows), *counts, totals, np.ones(len(rows), bool))
        return s if sources is None else s._replace(sources=sources[rows])

    @abstractmethod
    def draw_ahead(self, s: Sequences, steps: int) -> Sequences:
        """Add the noise that `choose` needs to take some steps without the host."""

    @abstractmethod
    def choose(self, ops: Arithmetic, logits: Any, s: Sequences) -> tuple[Any, ...]:
        """Apply the rules to the logits (R, V), and return the choices. This may change the logits and s in place.

        The first axis of each result has one entry per sequence.
        """

    @abstractmethod
    def settle(self, s: Sequences, *choices: Array) -> tuple[Sequences, Array]:
        """Record the finished answers. Return the sequences that continue, and the index in s of each one's parent."""


class SinglePaths(Selection):
    """Continues each row with its likeliest token, or with a sampled one. It can take several steps before `settle`."""

    def draw_ahead(self, s: Sequences, steps: int) -> Sequences:
        if not self.search.temperature:
            return s
        return s._replace(noise=np.array([self._rngs[row].gumbel(size=(steps, self.request.top_k)) for row in s.rows]))

    def choose(self, ops: Arithmetic, logits: Any, s: Sequences) -> tuple[Any, ...]:
        xp, search, index = ops.xp, self.search, arange_like(ops, logits)
        self.request.apply_rules(ops, logits, s)
        tokens = self._sample(ops, logits, s) if search.temperature else logits.argmax(1)
        if search.scores:
            s.totals[:] += xp.where(s.is_open, ops.log_softmax(logits)[index, tokens], 0.0)
        s.tokens[index, s.lengths] = xp.where(s.is_open, tokens, -1)
        s.lengths[:] += s.is_open
        s.steps[:] += s.is_open
        stops = ops.constant(np.array([*search.stops, -1]))
        s.is_open[:] &= (s.steps < s.limits) & (tokens[:, None] != stops).all(1)
        return s.tokens, s.lengths, s.steps, s.totals, s.is_open

    def settle(self, s: Sequences, *choices: Array) -> tuple[Sequences, Array]:
        tokens, lengths, steps, totals, is_open = choices
        for i in np.flatnonzero(~is_open):
            generated = tokens[i, lengths[i] - steps[i] : lengths[i]]
            self.answers[int(s.rows[i])] = Answer(generated.tolist(), float(totals[i]))
        parents = np.flatnonzero(is_open)
        return s._replace(tokens=tokens, lengths=lengths, steps=steps, totals=totals).take(parents), parents

    def _sample(self, ops: Arithmetic, logits: Any, s: Sequences) -> Any:
        """Draw a token (R,) by the Gumbel-max trick. The candidates get their noise in the order of their IDs."""
        xp, index, size = ops.xp, arange_like(ops, logits), logits.shape[1]
        largest, tokens = ops.find_largest(logits, self.request.top_k)
        counts = self.search.count_candidates(ops, largest)
        is_candidate = arange_like(ops, tokens, 1) < counts[:, None]
        tokens = ops.sort(xp.where(is_candidate, tokens, size - 1))
        if s.noise is None:
            noise = np.zeros(tokens.shape)
            for own, row, count in zip(noise, s.rows, counts, strict=True):
                own[:count] = self._rngs[row].gumbel(size=count)
        else:
            noise = s.noise[index, s.steps % s.noise.shape[1]]
        keys = logits[index[:, None], tokens] + self.search.temperature * noise
        return tokens[index, xp.where(is_candidate, keys, -np.inf).argmax(1)]


class Beams(Selection):
    """Continues the `num_beams` likeliest sequences of each row. Answers rank by log_prob / length^length_penalty."""

    def __init__(self, request: Request) -> None:
        super().__init__(request)
        self._candidates = 1 + max(1, len(self.search.stops))  # for each beam, so that one of them does not end
        self._ranks = defaultdict[int, list[float]](list)  # of each row's best finished answers, descending
        self._best: dict[int, Answer] = {}

    def draw_ahead(self, s: Sequences, steps: int) -> Sequences:
        return s  # the host samples beams

    def choose(self, ops: Arithmetic, logits: Any, s: Sequences) -> tuple[Any, ...]:
        scores = ops.log_softmax(logits)
        self.request.apply_rules(ops, scores, s)
        return (scores,) if self.search.temperature else self._find_candidates(ops, scores, s)

    def settle(self, s: Sequences, *choices: Array) -> tuple[Sequences, Array]:
        beams = self.search.num_beams
        rows, lengths, limits = s.rows[::beams].tolist(), s.steps[::beams] + 1, s.limits[::beams]
        if self.search.temperature:
            (scores,) = choices
            for row, own, totals in zip(rows, np.split(scores, len(rows)), s.totals.reshape(-1, beams), strict=True):
                self._sample(own, totals, self._rngs[row])
            choices = self._find_candidates(NUMPY, scores, s)
        totals, columns = (each.reshape(len(rows), -1) for each in choices)
        parents, tokens = np.divmod(columns, self.request.net.vocabulary)
        parents += beams * np.arange(len(rows))[:, None]
        ends = np.isin(tokens, self.search.stops) | (lengths == limits)[:, None]
        for i, j in np.argwhere((ends & (totals > -np.inf))[:, :beams]):
            generated = s.tokens[parents[i, j], self.request.lengths[rows[i]] : s.lengths[parents[i, j]]]
            self._record(rows[i], Answer([*generated.tolist(), int(tokens[i, j])], float(totals[i, j])))
        totals[ends] = -np.inf
        goes_on = np.array(list(map(self._can_improve, rows, totals.max(1), lengths.tolist(), limits.tolist())))
        self.answers |= {rows[i]: self._best.pop(rows[i], Answer([], 0.0)) for i in np.flatnonzero(~goes_on)}
        kept = np.flatnonzero(goes_on)[:, None], np.argsort(-totals, axis=1, kind="stable")[goes_on, :beams]
        s = s.take(parents[kept].ravel())
        s.tokens[np.arange(len(s.rows)), s.lengths] = tokens[kept].ravel()
        return s._replace(lengths=s.lengths + 1, steps=s.steps + 1, totals=totals[kept].ravel()), parents[kept].ravel()

    def _find_candidates(self, ops: Arithmetic, scores: Any, s: Sequences) -> tuple[Any, ...]:
        """Return the totals of each row's best continuations and their columns in its (beams * V) scores."""
        beams = self.search.num_beams
        scores += s.totals[:, None]
        best = ops.pop_largest(scores.reshape(len(scores) // beams, -1), beams * min(self._candidates, scores.shape[1]))
        return tuple(each.reshape(len(scores), -1) for each in best)

    def _sample(self, scores: Array, totals: Array, rng: np.random.Generator) -> None:
        """Draw a row's candidates without replacement, and forbid the others in its scores (beams, V), in place."""
        counts = np.full(len(scores), self.request.top_k)
        if self.search.top_p < 1:
            counts = self.search.count_candidates(NUMPY, np.sort(scores)[:, ::-1][:, : self.request.top_k])
        likely = list(map(_find_likeliest, scores, counts.clip(self._candidates)))
        beams, tokens = np.repeat(np.arange(len(scores)), list(map(len, likely))), np.concatenate(likely)
        values = scores[beams, tokens]
        keys = totals[beams] + values + self.search.temperature * rng.gumbel(size=len(values))
        drawn = np.argsort(-keys)[: self._candidates * len(scores)]
        scores[...] = -np.inf
        scores[beams[drawn], tokens[drawn]] = values[drawn]

    def _record(self, row: int, answer: Answer) -> None:
        rank = answer.log_prob / len(answer.tokens) ** self.search.length_penalty
        if not self._ranks[row] or rank > self._ranks[row][0]:
            self._best[row] = answer
        self._ranks[row] = sorted([*self._ranks[row], rank], reverse=True)[: self.search.num_beams]

    def _can_improve(self, row: int, total: float, length: int, limit: int) -> bool:
        """Return whether the beam search of `row` should continue.

        `total` and `length` are the log-probability and the length of the row's best unfinished sequence.
        """
        search = self.search
        if len(self._ranks[row]) < search.num_beams:
            return total > -np.inf
        if search.early_stopping == "never" and search.length_penalty > 0:
            length = limit
        return search.early_stopping is not True and total / length**search.length_penalty > self._ranks[row][-1]


def _find_likeliest(logits: Array, count: int) -> Array:
    """Return the IDs of the `count` likeliest tokens, in ascending order."""
    return np.sort(np.argpartition(-logits, min(count, len(logits)) - 1)[:count])
