"""The weights that one parameter server holds, and how contributions change them. No messages, no threads.

Li et al. 2014 (parameter server, OSDI), Ho et al. 2013 (stale synchronous parallel, NeurIPS), Dean et al. 2012
(Downpour, NeurIPS), Chen et al. 2016 (backup workers, arXiv:1604.00981), Jiang et al. 2017 (DynSGD, SIGMOD).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np

from sparkdl._typing import Array

__all__ = [
    "Applied",
    "Contribution",
    "Damping",
    "Event",
    "Figures",
    "OnArrival",
    "Replica",
    "Update",
    "WeightShard",
    "WeightSlice",
]

Damping = Literal["staleness", "workers", "none"]
Event = dict[str, Any]
Update = Callable[[Array, float, int], None]
"""update(mean, factor, step): change the slice's parameters, `factor` of the way, with the learning rate of `step`."""


class Contribution(NamedTuple):
    """What a worker pushes to one server.

    `vec` is of this server's slice: to whole clocks the sum of gradients, or of changes times their weight; else their
    mean. `buffers` are rows x their next value, on the server that has them; `loss` is a sum. `sequence` numbers a
    worker's pushes, from 1; `clock` counts those that it had made before. `numbers` are those of the table rows that
    `vec` is about, where it is not about all (see `TableSlice`).
    """

    worker: int
    sequence: int
    clock: int
    vec: Array
    buffers: Array
    weight: float
    rows: float
    loss: float = 0.0
    numbers: Array | None = None


class Applied(NamedTuple):
    """An update as it was made, for the server that keeps a copy: `mean` is empty where it changed nothing."""

    version: int
    step: int
    factor: float
    mean: Array
    buffers: Array


@dataclass
class Figures:
    """Of an epoch: pushes that counted, those that came too late, and by how many updates the others were stale."""

    counted: int = 0
    dropped: int = 0
    stale: int = 0
    stalest: int = 0


@dataclass
class WeightSlice:
    """A slice of the weights with its optimizer's slots and, on the first server, the buffers; all change in place.

    `previous`, if it is set, holds the arrays as they were before the last update.
    """

    params: Array
    buffers: Array
    slots: dict[str, Array]
    update: Update
    previous: dict[str, Array] | None = None

    def weights(self) -> Array:
        """What a pull brings, as a copy: [params | buffers]."""
        return np.concatenate((self.params, self.buffers))

    def total(self, contributions: Sequence[Contribution]) -> tuple[Array, Array | None]:
        """Adds up, and uses up, what contributions have for the parameters; with the table rows that this is about."""
        first, *others = contributions
        for c in others:
            np.add(first.vec, c.vec, out=first.vec)
        return first.vec, None

    def arrays(self) -> dict[str, Array]:
        """Everything by name."""
        return {"params": self.params, "buffers": self.buffers} | {f"slots/{n}": a for n, a in self.slots.items()}

    def step(self, mean: Array, buffers: Array, factor: float, step: int, numbers: Array | None = None) -> None:
        """Make an update, unless the mean is empty; buffers are the next ones. numbers: as `total` returns them."""
        if self.previous is not None:
            self.previous = {name: array.copy() for name, array in self.arrays().items()}
        self.buffers[...] = buffers
        if mean.size:
            self.update(mean, factor, step)


@dataclass
class WeightShard(ABC):
    """One slice of the weights as a server has it, changed by pushes.

    A push counts once, however often it is delivered. `version` counts updates since the launch. With `trace`, every
    push and read is recorded, in the order in which they took effect. `made`, if it is set, collects what was applied.
    """

    part: WeightSlice
    workers: int
    trace: list[Event] | None = None
    made: list[Applied] | None = None
    version: int = 0
    clocks: list[int] = field(init=False)
    figures: Figures = field(default_factory=Figures)

    def __post_init__(self) -> None:
        self.clocks = [0] * self.workers
        self._last = [0] * self.workers
        self._seen = [0] * self.workers
        self._copy: Array | None = None
        self.losses = np.zeros(2)  # of all pushes that counted: the sum of losses, that of weights

    @property
    @abstractmethod
    def progress(self) -> int:
        """What a read may wait for."""

    @property
    def closed(self) -> int:
        """The clocks before this one take no more pushes."""
        return 0

    @abstractmethod
    def take(self, c: Contribution) -> bool:
        """Use a new contribution as the mode does; False where it comes too late."""

    def push(self, c: Contribution) -> bool:
        """Take a contribution that has arrived; whether it counts."""
        if c.sequence <= self._last[c.worker]:
            return False
        self._last[c.worker] = c.sequence
        stale = self.version - self._seen[c.worker]
        self.clocks[c.worker] = max(self.clocks[c.worker], c.clock + 1)
        counts = self.take(c)
        self.losses += counts * np.array([c.loss, c.weight])
        self._count(stale, counts)
        self._record("push", c.worker, c.clock, counted=counts, staleness=stale)
        return counts

    def read(self, worker: int, clock: int) -> Array:
        """`weights`, for a worker that has made `clock` pushes."""
        self._seen[worker] = self.version
        self._record("read", worker, clock, slowest=min(self.clocks))
        return self.weights()

    def losses_until(self, clock: int) -> Array:
        """Sums of losses and weights (2,) over the pushes of so many clocks, or over all so far where none close."""
        return self.losses.copy()

    def weights(self) -> Array:
        """What a pull brings, for a rank that pushes nothing. Not to be changed."""
        if self._copy is None:
            self._copy = self.part.weights()
        return self._copy

    def _apply(
        self, mean: Array, buffers: Array, rows: float, factor: float, step: int, numbers: Array | None = None
    ) -> None:
        """Make the next version; an empty mean changes nothing, nor do buffers of no rows."""
        self._copy = None
        following = np.divide(buffers, rows, out=buffers) if rows > 0 else self.part.buffers.copy()
        self.version += 1
        if self.made is not None:
            self.made.append(Applied(self.version, step, factor, mean.copy(), following))
        self.part.step(mean, following, factor, step, numbers)

    def _count(self, stale: int, counts: bool) -> None:
        found = self.figures
        found.counted, found.dropped = found.counted + counts, found.dropped + (not counts)
        if counts:
            found.stale, found.stalest = found.stale + stale, max(found.stalest, stale)

    def _record(self, event: str, worker: int, clock: int, **more: Any) -> None:
        if self.trace is not None:
            self.trace.append({"event": event, "worker": worker, "clock": clock, "version": self.version, **more})


@dataclass
class OnArrival(WeightShard):
    """An update for each push as it comes. `damping` is what its step is multiplied with.

    staleness: 1 / (1 + updates since the worker's last read), which comes to about 1 / P where all are equally fast.
    workers: 1 / P, so that one push of each moves as far as a synchronous update. none: 1. Buffers are those of the
    last to come. `bounded`: reads wait for the slowest worker (stale synchronous), otherwise for a number of pushes.
    """

    damping: Damping = "staleness"
    bounded: bool = False

    @property
    def progress(self) -> int:
        """Pushes of the slowest worker, or of all."""
        return min(self.clocks) if self.bounded else self.version

    def take(self, c: Contribution) -> bool:
        stale = self.version - self._seen[c.worker]
        factor = {"staleness": 1 / (1 + stale), "workers": 1 / self.workers, "none": 1.0}[self.damping]
        mean, numbers = self.part.total([c]) if c.weight > 0 else (c.vec[:0], None)
        self._apply(mean, c.buffers, c.rows, factor, self.version // self.workers, numbers)
        return True


@dataclass
class Replica:
    """A copy of another server's slice, kept up by the updates that it made: the same bits."""

    part: WeightSlice
    version: int = 0

    def follow(self, applied: Applied) -> None:
        """Make the next update as the other server made it."""
        self.part.step(applied.mean, applied.buffers, applied.factor, applied.step)
        self.version = applied.version
