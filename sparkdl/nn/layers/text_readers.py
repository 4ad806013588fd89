"""Layers that arrange the tokens of a row for a `TextEncoder`: pairs of texts as one sequence, or words in windows."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.inputs import SparseVectorBatch, concatenate_padded
from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.containers.sequential import Container, NamedSublayer, run_backward, run_forward
from sparkdl.nn.cost import Cost
from sparkdl.nn.gradients import Grads
from sparkdl.nn.layer import Ctx, Layer, Params
from sparkdl.nn.layers.dense import Dense

TOKEN_TABLE = "tokens/E"
MIN_LENGTH = 4  # the special tokens of a pair
BLOCK_PAIRS = 1024  # encoded at once, which bounds the memory for any number of classes
WINDOW_STRIDE = 0.75  # as a share of a window's tokens


@dataclass(frozen=True)
class TextReader(Container):
    """Base class of the layers whose `body`, a `TextEncoder`, reads sequences of at most `length` tokens."""

    body: Layer
    length: int

    def __post_init__(self) -> None:
        if not isinstance(self.length, int) or self.length < MIN_LENGTH:
            raise InvalidValueError(f"{type(self).__name__}: length must be at least {MIN_LENGTH}; got {self.length}.")

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        yield NamedSublayer("body", self.body, (self.length,))

    def out_shape(self, in_shape: Shape) -> Shape:
        return self.body.out_shape((self.length,))

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {f"body/{TOKEN_TABLE}": range(in_shape[0])}


@dataclass(frozen=True)
class PairEncoder(TextReader):
    """Joins two tokenized texts into one sequence, as a cross-encoder reads them. The longer text loses its end first.

    Shapes: input (N, 2 L), with each text's padded token IDs and special tokens; output as that of `body`.

    Args:
        body: The `TextEncoder`. If it has `segments`, the second text gets the second token type.
        length: Largest token count of the pair.
        separators: Number of separator tokens between the texts: 1 in BERT, and 2 in RoBERTa.
    """

    separators: int = 1

    def join_texts(self, x: Array) -> Array:
        """Return the padded token IDs (N, length) of the pairs.

        :meta private:
        """
        joined = np.zeros((len(x), self.length), np.int64)
        for row, first, second in zip(joined, *np.hsplit(x, 2), strict=True):
            tokens = self._join(first[first != 0], second[second != 0])
            row[: len(tokens)] = tokens
        return joined

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        y, cache = run_forward(self.body, p["body"], self.join_texts(x), ctx.for_sublayer("body"))
        return y, (x.shape, cache)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, inner = cache
        run_backward(self.body, p["body"], inner, dy, g["body"], ctx.for_sublayer("body", False))
        return np.zeros(shape, dy.dtype)

    def _join(self, first: Array, second: Array) -> Array:
        if len(second) <= 2:  # as transformers does for a blank text
            return first
        start, separator = second[0], second[-1]
        first = first[1:-1]
        second = second[1:-1]
        room = self.length - 2 - self.separators
        share = (room + (len(first) > len(second))) // 2
        first = first[: max(share, room - len(second))]
        second = second[: room - len(first)]
        sign = -1 if getattr(self.body, "segments", False) else 1
        return np.concatenate([[start], first, [separator] * self.separators, sign * second, [sign * separator]])


@dataclass(frozen=True)
class HypothesisScorer(TextReader):
    """Joins a tokenized text with each of K fixed hypotheses, and scores the pairs. Only the text is truncated.

    Shapes: input (N, L), with the padded token IDs and special tokens; output (N, K).

    Args:
        body: The `TextEncoder`. A dense layer maps its output to the score.
        length: Largest token count of a pair.
        hypotheses: For each output, the token IDs that replace the text's last special token, starting with the
            separators. They are negated where they have the second token type.
        keeps_end: Whether a long text loses its start instead of its end.
    """

    hypotheses: tuple[tuple[int, ...], ...]
    keeps_end: bool = False

    def children(self, in_shape: Shape) -> Iterator[NamedSublayer]:
        yield NamedSublayer("body", self.body, (self.length,))
        yield NamedSublayer("score", Dense(1), self.body.out_shape((self.length,)))

    def out_shape(self, in_shape: Shape) -> Shape:
        return (len(self.hypotheses),)

    def declare_embedding_lookups(self, in_shape: Shape) -> Mapping[str, Sequence[int]]:
        return {}  # the input lacks the tokens of the hypotheses

    def estimate_cost_excluding_children(self, in_shape: Shape) -> Cost:
        pair = self.body.estimate_cost((self.length,))
        others = len(self.hypotheses) - 1
        return Cost(work=others * pair.work, madds=others * pair.madds)

    def iter_pairs(self, x: Array) -> Iterator[Array]:
        """Yield the token IDs (1, tokens) of each text with each hypothesis.

        :meta private:
        """
        return (self._join(text[text != 0], hypothesis) for text in x for hypothesis in self.hypotheses)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        pairs = self.iter_pairs(x)
        scores = []
        size = max(BLOCK_PAIRS, len(x) * len(self.hypotheses) * ctx.keep)  # a backward pass needs a single block
        for block in itertools.batched(pairs, size, strict=False) if len(x) else [(x.astype(np.int64),)]:
            h, inner = run_forward(self.body, p["body"], concatenate_padded(block), ctx.for_sublayer("body"))
            y, outer = run_forward(Dense(1), p["score"], h, ctx.for_sublayer("score"))
            scores.append(y)
        return np.concatenate(scores).reshape(len(x), len(self.hypotheses)), (x.shape, inner, outer)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, inner, outer = cache
        dh = run_backward(Dense(1), p["score"], outer, dy.reshape(-1, 1), g["score"], ctx.for_sublayer("score"))
        run_backward(self.body, p["body"], inner, dh, g["body"], ctx.for_sublayer("body", False))
        return np.zeros(shape, dy.dtype)

    def _join(self, text: Array, hypothesis: Sequence[int]) -> Array:
        room = self.length - 1 - len(hypothesis)
        kept = text[1:-1][-room:] if self.keeps_end else text[1:-1][:room]
        return np.concatenate([text[:1], kept, hypothesis]).astype(np.int64)[None]


@dataclass(frozen=True)
class WordEncoder(TextReader):
    """Gives each word of a text the hidden state of its first token. The text may have any length.

    A long text is read in overlapping windows, and a token takes its state from the window in whose middle it lies.

    Shapes: input (N, 1), a sparse vector for each text. Its indices are the token IDs, with a special token at both
    ends, and its weights count the words that begin at each token. Output (N, most words, width), padded with zeros.

    Args:
        body: A `TextEncoder` with the pooling "none".
        length: Largest token count of a window.
    """

    has_varying_outputs = True

    def measure_outputs(self, x: Array) -> Array:
        return np.array([len(first_tokens) for _, first_tokens in _iter_texts(x)], np.intp)

    def locate_words(self, x: Array) -> tuple[Array, Array]:
        """Return the padded windows of all texts, and the row, position, window and token (4, words) of each word.

        :meta private:
        """
        windows = [np.zeros((0, 1), np.intp)]
        places = [np.zeros((4, 0), np.intp)]
        count = 0
        for row, (tokens, first_tokens) in enumerate(_iter_texts(x)):
            own, window, token = self._cut_windows(tokens, first_tokens)
            places.append(np.stack([np.full_like(token, row), np.arange(len(token)), count + window, token]))
            windows.append(own)
            count += len(own)
        return concatenate_padded(windows), np.hstack(places)

    def forward(self, p: Params, x: Array, ctx: Ctx) -> tuple[Array, Any]:
        windows, (rows, positions, window, token) = self.locate_words(x)
        h, cache = run_forward(self.body, p["body"], windows, ctx.for_sublayer("body"))
        y = np.zeros((len(x), positions.max(initial=0) + 1, h.shape[2]), h.dtype)
        y[rows, positions] = h[window, token]
        return y, (h.shape, (window, token), (rows, positions), cache)

    def backward(self, p: Params, cache: Any, dy: Array, g: Grads, ctx: Ctx) -> Array:
        shape, sources, words, inner = cache
        dh = np.zeros(shape, dy.dtype)
        np.add.at(dh, sources, dy[words])  # a word without tokens shares the next token
        run_backward(self.body, p["body"], inner, dh, g["body"], ctx.for_sublayer("body", False))
        return np.zeros((len(dy), 1), dy.dtype)

    def _cut_windows(self, tokens: Array, wanted: Array) -> tuple[Array, Array, Array]:
        """Return the windows (W, length or less) of one text, and the window and position of each `wanted` token."""
        if len(tokens) <= self.length:
            return tokens[None], np.zeros_like(wanted), wanted
        last = len(tokens) - self.length
        starts = np.append(np.arange(0, last, int(WINDOW_STRIDE * (self.length - 2))), last)
        windows = tokens[starts[:, None] + np.arange(self.length)]
        windows[:, [0, -1]] = tokens[[0, -1]]
        window = np.searchsorted((starts[:-1] + starts[1:] + self.length) // 2, wanted, side="right")
        return windows, window, wanted - starts[window]


def _iter_texts(x: Array) -> Iterator[tuple[Array, Array]]:
    """Yield each text's token IDs, and the position of each word's first token."""
    texts = SparseVectorBatch.deserialize_vectors(x[:, 0])
    for start, stop in zip(texts.offsets[:-1], texts.offsets[1:], strict=True):
        yield texts.indices[start:stop], np.repeat(np.arange(stop - start), texts.weights[start:stop].astype(np.intp))
