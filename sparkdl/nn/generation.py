"""The generation loop of all language models, and what it needs from the engine that computes their logits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn.layers.encoder_decoder import EncoderDecoder
from sparkdl.nn.search import Answer, Request, Search, Sequences
from sparkdl.nn.selection import Beams, Selection, SinglePaths


class Decoding(Protocol):
    """The key-value caches of a request's sequences, and the rows that wait for room in them.

    Attributes:
        steps: How many steps each call of `run` takes.
    """

    steps: int

    def admit(self) -> Array:
        """Read the prompts of some waiting rows, whose sequences follow the present ones. Return those rows.

        If there are no sequences, it admits at least one of the waiting rows.
        """

    def run(self, selection: Selection, s: Sequences) -> Sequence[Array]:
        """Call `selection.choose` on the logits of each step, and return its last results."""

    def keep(self, parents: Array) -> Array:
        """Continue these sequences, which may repeat. Return their new order, as indices into `parents`."""


class Engine(Protocol):
    """A language model with its weights, in NumPy or on a device.

    A memory holds the encoder's outputs for some rows. Its method `select(rows)` returns the memory of a subset.

    Attributes:
        net: The model.
        windows: How many windows of recordings to transcribe together.
        threads: How many threads prepare later windows meanwhile, or 0 if the engine needs the cores itself.
    """

    net: Any
    windows: int
    threads: int

    def iter_memories(self, sources: Array, beams: int) -> Iterator[tuple[Array, Any]]:
        """Run the encoder on its inputs `sources`, in batches. Yield each batch's rows and memory."""

    def score_first_tokens(self, memory: Any, tokens: Array) -> Array:
        """Return the log-probabilities (N, K) that the tokens (K,) follow the decoder's start token."""

    def answer(self, request: Request, memory: Any = None) -> list[Answer]:
        """Run `iter_answers`, and return the answer of each row. An encoder-decoder needs their memory."""


def iter_answers(decoding: Decoding, request: Request) -> Iterator[tuple[int, Answer]]:
    """Generate the answers of the waiting rows, and yield each row with its answer once it has ended.

    An answer ends with a stop token, after `max_new_tokens` tokens, or at the network's last position.
    """
    selection = (Beams if request.search.num_beams > 1 else SinglePaths)(request)
    s = None
    while len(rows := decoding.admit()) or s is not None:
        if len(rows):
            s = selection.start(rows) if s is None else s.join(selection.start(rows))
        assert s is not None
        s = s.resize(s.lengths.max() + decoding.steps)
        s, parents = selection.settle(s, *decoding.run(selection, s))
        yield from selection.answers.items()
        selection.answers.clear()
        order = decoding.keep(parents)
        s = s.take(order) if len(order) else None


def answer_texts(engine: Engine, x: Array, search: Search, seeds: Sequence[Any] = ()) -> list[list[int]]:
    """Generate the answer's token IDs for each prompt in x (N, L), which holds token IDs plus one, and then zeros.

    Sampling needs one of `seeds` per prompt.
    """
    net = engine.net
    if not isinstance(net, EncoderDecoder):
        prompts = [row[row > 0].astype(np.int64) - 1 for row in x]
        return [answer.tokens for answer in engine.answer(Request(net, search, prompts, seeds))] if prompts else []
    answers: list[list[int]] = [[] for _ in x]
    sources = net.split_samples(x)[0].astype(np.intp)
    for rows, memory in engine.iter_memories(sources, search.num_beams):
        own = [seeds[row] for row in rows] if seeds else ()
        request = Request(net, search, np.full((len(rows), 1), net.start_token), own, sources=sources[rows] - 1)
        for row, answer in zip(rows, engine.answer(request, memory), strict=True):
            answers[row] = answer.tokens
        del memory  # before the next one is computed
    return answers


def fill_gaps(kept: Array) -> Array:
    """Return an order of the ascending places `kept` in which only the last ones move, into the gaps of the others."""
    stays = kept < len(kept)
    order = np.full(len(kept), -1)
    order[kept[stays]] = np.flatnonzero(stays)
    order[order < 0] = np.flatnonzero(~stays)
    return order
