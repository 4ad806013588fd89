"""Updates of one contribution of every worker, or of the first of them: what a server does in whole clocks."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

import numpy as np

from sparkdl._typing import Array
from sparkdl.optim import Clip
from sparkdl.optim.clip import clip_by_norm, clip_by_value, norm
from sparkdl.strategies.parameter_server.weights import Contribution, WeightShard

__all__ = ["REMEMBERED", "WholeClocks"]

REMEMBERED = 1024  # clocks whose losses are known to those that ask late


@dataclass
class _Closing:
    """A clock that takes no more pushes and waits for the norm of its gradient: what `_apply` will be given."""

    mean: Array
    numbers: Array | None
    buffers: Array
    rows: float
    losses: Array


@dataclass
class WholeClocks(WeightShard):
    """One update a clock, of the mean over all workers, or over the first `quorum` of them.

    Contributions are added in the order of the workers. One for a clock that has been closed is dropped; one that comes
    early waits. means: contributions are parts of the mean already, not sums.

    clip: of the mean gradient. Its norm is that of all `servers` slices together: `squares` is this one's part of it,
    for the others, and `add_squares` takes in theirs; the update is made when all are known.
    """

    quorum: int = 0  # 0: all
    means: bool = False
    clip: Clip = field(default_factory=Clip)
    servers: int = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        self._open: dict[int, list[Contribution]] = {}
        self._expected: dict[int, dict[int, float]] = {}  # weights by clock and worker
        self._losses: deque[Array] = deque([self.losses.copy()], maxlen=REMEMBERED)  # until each of the last clocks
        self._closing: _Closing | None = None
        self._squares: dict[int, dict[int, float]] = {}  # by clock and server
        self.squares: tuple[int, float] | None = None  # of the clock that is closing, with its number; to be sent

    @property
    def progress(self) -> int:
        """Clocks whose update has been made."""
        return self.version

    @property
    def closed(self) -> int:
        return self.version + (self._closing is not None)

    def expect(self, worker: int, clock: int, weight: float) -> None:
        """Take in what a push will weigh. The first `quorum` workers to announce theirs are those that count."""
        if clock >= self.closed:
            known = self._expected.setdefault(clock, {})
            if len(known) < self._needed:
                known[worker] = weight

    def total(self, worker: int, clock: int) -> float | None:
        """What the expected pushes of a clock weigh; None: not known yet; 0 for a worker that comes too late."""
        known = self._expected.get(clock, {})
        if clock >= self.closed and len(known) < self._needed:
            return None
        return sum(known[each] for each in sorted(known)) if worker in known else 0.0

    def take(self, c: Contribution) -> bool:
        expected = self._expected.get(c.clock)
        if c.clock < self.closed or (expected and c.worker not in expected):
            return False
        self._open.setdefault(c.clock, []).append(c)
        self._close_full_clocks()
        return True

    def losses_until(self, clock: int) -> Array:
        """Of those clocks alone, as long as they are among the last."""
        ago = min(max(0, self.version - clock), len(self._losses) - 1)
        return self._losses[-1 - ago].copy()

    def add_squares(self, server: int, clock: int, squares: float) -> None:
        """Take in another server's part of the squared norm of a clock's gradient; it may come early."""
        self._squares.setdefault(clock, {})[server] = squares
        self._close_full_clocks()

    @property
    def _needed(self) -> int:
        return self.quorum or self.workers

    def _close_full_clocks(self) -> None:
        while True:
            if self._closing is None:
                if len(self._open.get(self.version, ())) < self._needed:
                    return
                self._closing = self._close(self._open.pop(self.version)[: self._needed])
            if not self._finish(self._closing):
                return

    def _close(self, contributions: list[Contribution]) -> _Closing:
        first, *others = ordered = sorted(contributions, key=lambda c: c.worker)
        vec, numbers = self.part.total(ordered)
        buffers, weight, rows = first.buffers, first.weight, first.rows
        for c in others:
            buffers += c.buffers
            weight, rows = weight + c.weight, rows + c.rows
        mean = vec if weight > 0 else vec[:0]
        if not self.means and weight > 0:
            mean /= weight
        if self.clip.value is not None:
            clip_by_value(mean, self.clip.value)
        if self.clip.norm is not None:
            self.squares = self.version, norm(mean) ** 2
            self._squares.setdefault(self.version, {})[-1] = self.squares[1]
        losses = self._losses[-1] + np.sum([(c.loss, c.weight) for c in contributions], axis=0)
        return _Closing(mean, numbers, buffers, rows, losses)

    def _finish(self, closing: _Closing) -> bool:
        """Make the update of the clock that is closing, unless its norm is still to come."""
        if self.clip.norm is not None:
            known = self._squares[self.version]
            if len(known) < self.servers:
                return False
            clip_by_norm(closing.mean, self.clip.norm, math.sqrt(math.fsum(known.values())))
            del self._squares[self.version]
        self._closing = None
        self._expected.pop(self.version, None)
        self._losses.append(closing.losses)
        self._apply(closing.mean, closing.buffers, closing.rows, 1.0, self.version, closing.numbers)
        return True
