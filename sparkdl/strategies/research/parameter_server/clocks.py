"""Bulk-synchronous (BSP) updates on a parameter server, optionally with backup workers."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.optim import Clip
from sparkdl.optim.blocks import norm
from sparkdl.optim.clip import clip_by_norm, clip_by_value
from sparkdl.strategies.research.parameter_server.weights import WeightShard, WorkerPush
from sparkdl.train.step.divisor import Divisor

REMEMBERED = 1024  # number of recent clocks whose losses are kept for late observers


@dataclass
class _PendingUpdate:
    """A step's aggregated gradient, held back until the global norm for clipping is known."""

    mean: Array
    numbers: Array | None
    buffers: Array
    rows: float
    losses: Array


@dataclass
class SynchronousShard(WeightShard):
    """A parameter server shard that averages the first `quorum` gradients of each step into one update.

    Gradients are summed in worker order. Those for a past step are dropped, and those for a future step are queued.
    `means` says that workers have already applied the `divisor` of the whole step. With clipping by norm, an update
    waits until all `servers` shards have exchanged their squared gradient norms.
    """

    quorum: int = 0  # 0: all
    means: bool = False
    clip: Clip = field(default_factory=Clip)
    servers: int = 1
    divisor: Divisor = field(default=Divisor(), kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        self._pushes_by_step: dict[int, list[WorkerPush]] = {}
        self._expected: dict[int, dict[int, float]] = {}  # clock -> worker -> sample weight
        self._losses: deque[Array] = deque([self.losses.copy()], maxlen=REMEMBERED)  # cumulative, per clock
        self._pending_update: _PendingUpdate | None = None
        self._squares: dict[int, dict[int, float]] = {}  # clock -> server -> squared gradient norm
        self.squares: tuple[int, float] | None = None  # (clock, squared norm) to send to the other servers

    @property
    def completed_steps(self) -> int:
        """Number of synchronous steps whose update has been applied."""
        return self.version

    @property
    def oldest_step_accepting_gradients(self) -> int:
        return self.version + (self._pending_update is not None)

    def register_upcoming_push(self, worker: int, clock: int, weight: float) -> None:
        """Record the weighted sample count of a gradient that a worker is about to send.

        In each step, only the first `quorum` workers are recorded.
        """
        if clock >= self.oldest_step_accepting_gradients:
            known = self._expected.setdefault(clock, {})
            if len(known) < self._required_push_count:
                known[worker] = weight

    def get_total_sample_weight(self, worker: int, clock: int) -> float | None:
        """Return a step's total sample weight, or None if it is not known yet.

        Return 0 if the worker's gradient is too late to count in that step.
        """
        known = self._expected.get(clock, {})
        if clock >= self.oldest_step_accepting_gradients and len(known) < self._required_push_count:
            return None
        return sum(known[each] for each in sorted(known)) if worker in known else 0.0

    def apply_or_queue_push(self, c: WorkerPush) -> bool:
        expected = self._expected.get(c.clock)
        if c.clock < self.oldest_step_accepting_gradients or (expected and c.worker not in expected):
            return False
        self._pushes_by_step.setdefault(c.clock, []).append(c)
        self._apply_updates_with_quorum()
        return True

    def get_cumulative_loss(self, clock: int) -> Array:
        ago = min(max(0, self.version - clock), len(self._losses) - 1)
        return self._losses[-1 - ago].copy()

    def record_squared_norm(self, server: int, clock: int, squares: float) -> None:
        """Record another server's squared gradient norm for the current or a future step."""
        self._squares.setdefault(clock, {})[server] = squares
        self._apply_updates_with_quorum()

    @property
    def _required_push_count(self) -> int:
        return self.quorum or self.workers

    def _apply_updates_with_quorum(self) -> None:
        while True:
            if self._pending_update is None:
                if len(self._pushes_by_step.get(self.version, ())) < self._required_push_count:
                    return
                pushes = self._pushes_by_step.pop(self.version)[: self._required_push_count]
                self._pending_update = self._aggregate_pushes(pushes)
            if not self._apply_pending_update(self._pending_update):
                return

    def _aggregate_pushes(self, contributions: list[WorkerPush]) -> _PendingUpdate:
        first, *others = ordered = sorted(contributions, key=lambda c: c.worker)
        vec, numbers = self.part.sum_pushes(ordered)
        buffers, weight, rows = first.buffers, first.weight, first.rows
        for c in others:
            buffers += c.buffers
            weight, rows = weight + c.weight, rows + c.rows
        divisor = self.divisor(weight, rows)
        mean = vec if divisor > 0 else vec[:0]
        if not self.means and divisor > 0:
            mean /= divisor
        if self.clip.value is not None:
            clip_by_value(mean, self.clip.value)
        if self.clip.norm is not None:
            self.squares = self.version, norm(mean) ** 2
            self._squares.setdefault(self.version, {})[-1] = self.squares[1]
        losses = self._losses[-1] + np.sum([(c.loss, c.weight) for c in contributions], axis=0)
        return _PendingUpdate(mean, numbers, buffers, rows, losses)

    def _apply_pending_update(self, update: _PendingUpdate) -> bool:
        """Clip and apply the averaged gradient. Return False if clipping still awaits other servers' norms."""
        if self.clip.norm is not None:
            known = self._squares[self.version]
            if len(known) < self.servers:
                return False
            clip_by_norm(update.mean, self.clip.norm, math.sqrt(math.fsum(known.values())))
            del self._squares[self.version]
        self._pending_update = None
        self._expected.pop(self.version, None)
        self._losses.append(update.losses)
        self._apply_update(update.mean, update.buffers, update.rows, 1.0, self.version, update.numbers)
        return True
