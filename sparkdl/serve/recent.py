"""A bounded, varied sample of recent valid requests, on which the next version is tested."""

from __future__ import annotations

import pickle
import threading
import time
from collections.abc import Callable, Hashable, Iterator
from typing import NamedTuple

from sparkdl.serve.board import Board
from sparkdl.serve.protocol import Query

MAX_FORMS = 32
MAX_EXAMPLES = 8  # of each form
ROTATION = 4  # requests with the same types take turns in this many places
MAX_BYTES = 16 << 20
MIN_LATER_REQUESTS = 10


class _Example(NamedTuple):
    query: bytes
    number: int
    time: float


class RecentRequests:
    """Keeps the latest requests of each form, which is a set of fields and params, so that no client displaces another.

    A request expires once the server has answered `MIN_LATER_REQUESTS` others, the last at least `window_s` later.
    A pause in the traffic therefore expires nothing.
    """

    def __init__(self, board: Board, window_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._board = board
        self._window_s = window_s
        self._clock = clock
        self._lock = threading.Lock()
        self._forms: dict[Hashable, dict[Hashable, _Example]] = {}  # both levels are ordered by last use
        self._bytes = 0

    def add(self, query: Query) -> None:
        """Keep a query of a few rows."""
        own = self._board.own
        own["answered"] += 1
        own["answered_at"] = self._clock()
        example = _Example(pickle.dumps(query), self._board.sum("answered"), own["answered_at"])
        # Only the hashes are kept, because the names in a request may be of any size.
        form = hash((frozenset(query.rows[0]), frozenset(query.params), query.is_positional))
        types = hash(frozenset((name, type(value)) for row in query.rows for name, value in row.items()))
        variant = types, int(own["answered"]) % ROTATION
        with self._lock:
            examples = self._forms.pop(form, {})
            self._forms[form] = examples
            self._remove(examples, variant)
            examples[variant] = example
            self._bytes += len(example.query)
            self._evict(examples)

    def _evict(self, grown: dict[Hashable, _Example]) -> None:
        if len(grown) > MAX_EXAMPLES:
            self._remove(grown, next(iter(grown)))
        if len(self._forms) > MAX_FORMS:
            oldest = self._forms.pop(next(iter(self._forms)))
            self._bytes -= sum(len(example.query) for example in oldest.values())
        while self._bytes > MAX_BYTES:
            largest = max(self._forms.values(), key=lambda form: sum(len(each.query) for each in form.values()))
            self._remove(largest, next(iter(largest)))

    def _remove(self, examples: dict[Hashable, _Example], variant: Hashable) -> None:
        if (example := examples.pop(variant, None)) is not None:
            self._bytes -= len(example.query)

    def __iter__(self) -> Iterator[Query]:
        """Yield the sampled requests that are recent enough to hold back a new version."""
        with self._lock:
            examples = [example for form in self._forms.values() for example in form.values()]
        number = self._board.sum("answered")
        latest = self._board.records["answered_at"].max()
        for example in examples:
            if number - example.number < MIN_LATER_REQUESTS or latest - example.time < self._window_s:
                yield pickle.loads(example.query)
