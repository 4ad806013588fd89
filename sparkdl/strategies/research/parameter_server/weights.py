"""The state and update rules of one parameter server shard, independent of messaging and threads.

Li et al. 2014 (parameter server, OSDI), Ho et al. 2013 (stale synchronous parallel, NeurIPS), Dean et al. 2012
(Downpour, NeurIPS), Chen et al. 2016 (backup workers, arXiv:1604.00981), Jiang et al. 2017 (DynSGD, SIGMOD).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import numpy as np

from sparkdl._base.typing import Array

Damping = Literal["staleness", "workers", "none"]
Event = dict[str, Any]
Update = Callable[[Array, float, int], None]
"""update(mean, factor, step): update the shard with the learning rate of `step`, scaled by `factor`."""


def _compute_damping_factor(damping: Damping, staleness: int, workers: int) -> float:
    """Return the scale of a push that is applied on arrival."""
    return {"staleness": 1 / (1 + staleness), "workers": 1 / workers, "none": 1.0}[damping]


class WorkerPush(NamedTuple):
    """A gradient or weight change that a worker sends (pushes) to a parameter server.

    Attributes:
        worker: The client's rank.
        sequence: The push's sequence number, starting at 1.
        clock: Index of the worker's push round, counted from 0 and including rounds that it skipped.
        vec: The gradient or weight change for this shard: a weighted sum with BSP, and otherwise a mean.
        buffers: The new non-trainable values, such as batch normalization statistics, multiplied by `rows`.
        weight: Total sample weight.
        rows: Number of samples.
        loss: Summed loss.
        numbers: Embedding row indices of a sparse push.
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


class AppliedUpdate(NamedTuple):
    """A weight update that a parameter server has applied and forwards to its backup server.

    `mean` is the mean gradient or weight change, and is empty if the weights did not change.
    """

    version: int
    step: int
    factor: float
    mean: Array
    buffers: Array


@dataclass
class PushStatistics:
    """Per-epoch push statistics: applied and dropped counts, and total and maximum staleness."""

    counted: int = 0
    dropped: int = 0
    stale: int = 0
    stalest: int = 0


@dataclass
class ShardState:
    """A shard of the weights with its optimizer state and buffers, all updated in place.

    If `previous` is not None, it holds a copy of the arrays from before the last update.
    """

    params: Array
    buffers: Array
    slots: dict[str, Array]
    update: Update
    previous: dict[str, Array] | None = None

    def weights(self) -> Array:
        """Return a new vector with this shard's trainable parameters followed by its non-trainable buffers."""
        return np.concatenate((self.params, self.buffers))

    def sum_pushes(self, contributions: Sequence[WorkerPush]) -> tuple[Array, Array | None]:
        """Sum the workers' gradients into the first one's array. Return the sum and, if sparse, its row indices."""
        first, *others = contributions
        for c in others:
            np.add(first.vec, c.vec, out=first.vec)
        return first.vec, None

    def get_state_arrays(self) -> dict[str, Array]:
        """Return the parameters, buffers and optimizer state by name."""
        return {"params": self.params, "buffers": self.buffers} | {f"slots/{n}": a for n, a in self.slots.items()}

    def step(self, mean: Array, buffers: Array, factor: float, step: int, numbers: Array | None = None) -> None:
        """Apply one update to the shard's weights and overwrite its non-trainable buffers, in place.

        Args:
            mean: The mean gradient, or the mean weight change if workers take local steps. It may be overwritten. If it
                is empty, the weights and the optimizer state do not change.
            buffers: New non-trainable values, such as batch normalization statistics.
            factor: Multiplier of the learning rate or of the weight change, for example to damp a stale gradient.
            step: Training step since the workers were launched, which selects the scheduled learning rate.
            numbers: Indices of the embedding rows in `mean`. Only a shard with sparse embeddings uses them.
        """
        if self.previous is not None:
            self.previous = {name: array.copy() for name, array in self.get_state_arrays().items()}
        self.buffers[...] = buffers
        if mean.size:
            self.update(mean, factor, step)


@dataclass
class WeightShard(ABC):
    """Base class of parameter server shards. Subclasses decide when workers' gradients (pushes) are applied.

    Duplicate pushes are ignored. `version` counts the updates since launch. If not None, `trace` logs every push and
    pull, and `made` collects the applied updates for replication.
    """

    part: ShardState
    workers: int
    trace: list[Event] | None = None
    made: list[AppliedUpdate] | None = None
    version: int = 0
    clocks: list[int] = field(init=False)
    figures: PushStatistics = field(default_factory=PushStatistics)

    def __post_init__(self) -> None:
        self.clocks = [0] * self.workers
        self._last = [0] * self.workers
        self._seen = [0] * self.workers
        self._copy: Array | None = None
        self.losses = np.zeros(2)  # cumulative loss and sample weight of the accepted pushes

    @property
    @abstractmethod
    def completed_steps(self) -> int:
        """The number of completed steps or updates. Weight requests wait on this counter to limit their staleness."""

    @property
    def oldest_step_accepting_gradients(self) -> int:
        """The earliest step for which the server still accepts gradients."""
        return 0

    @abstractmethod
    def apply_or_queue_push(self, c: WorkerPush) -> bool:
        """Apply or queue `c`, a worker's gradient or weight change. Return False if it arrived too late to be used."""

    def push(self, c: WorkerPush) -> bool:
        """Handle `c`, a worker's gradient or weight change. Return False if it is a duplicate or arrived too late."""
        if c.sequence <= self._last[c.worker]:
            return False
        self._last[c.worker] = c.sequence
        staleness = self.version - self._seen[c.worker]
        self.clocks[c.worker] = max(self.clocks[c.worker], c.clock + 1)
        accepted = self.apply_or_queue_push(c)
        self.losses += accepted * np.array([c.loss, c.weight])
        self._record_staleness(staleness, accepted)
        self._record_trace_event("push", c.worker, c.clock, counted=accepted, staleness=staleness)
        return accepted

    def read(self, worker: int, clock: int) -> Array:
        """Return the weights to a worker and record which version it saw."""
        self._seen[worker] = self.version
        self._record_trace_event("read", worker, clock, slowest=min(self.clocks))
        return self.weights()

    def get_cumulative_loss(self, clock: int) -> Array:
        """Return the array [loss sum, weighted sample count] over all gradients that the server has accepted.

        With synchronous updates, the sums end at step number `clock`.
        """
        return self.losses.copy()

    def weights(self) -> Array:
        """Return a cached snapshot of the shard, which callers must not modify."""
        if self._copy is None:
            self._copy = self.part.weights()
        return self._copy

    def invalidate_weights_cache(self) -> None:
        """Invalidate the cached copy of the weights that is sent to workers. Call this after modifying the shard."""
        self._copy = None

    def _apply_update(
        self,
        mean_update: Array,
        buffer_sums: Array,
        num_samples: float,
        update_scale: float,
        step: int,
        row_indices: Array | None = None,
    ) -> None:
        """Update the weights with a mean gradient, and increment the shard's update counter.

        `buffer_sums` holds non-trainable values summed over `num_samples` samples, and is ignored if there are none.
        """
        self._copy = None
        new_buffers = (
            np.divide(buffer_sums, num_samples, out=buffer_sums) if num_samples > 0 else self.part.buffers.copy()
        )
        self.version += 1
        if self.made is not None:
            self.made.append(AppliedUpdate(self.version, step, update_scale, mean_update.copy(), new_buffers))
        self.part.step(mean_update, new_buffers, update_scale, step, row_indices)

    def _record_staleness(self, staleness: int, accepted: bool) -> None:
        stats = self.figures
        stats.counted, stats.dropped = stats.counted + accepted, stats.dropped + (not accepted)
        if accepted:
            stats.stale, stats.stalest = stats.stale + staleness, max(stats.stalest, staleness)

    def _record_trace_event(self, event: str, worker: int, clock: int, **more: Any) -> None:
        if self.trace is not None:
            self.trace.append({"event": event, "worker": worker, "clock": clock, "version": self.version, **more})


@dataclass
class AsynchronousShard(WeightShard):
    """A parameter server shard that applies each worker's gradient or weight change as soon as it arrives.

    `damping` scales updates down by their staleness or by the worker count. Non-trainable buffers take the latest
    values received. With `bounded`, weight requests wait for the slowest worker (stale synchronous parallel).
    """

    damping: Damping = "staleness"
    bounded: bool = False

    @property
    def completed_steps(self) -> int:
        """The slowest worker's step count if staleness is bounded, otherwise the total number of pushes."""
        return min(self.clocks) if self.bounded else self.version

    def apply_or_queue_push(self, c: WorkerPush) -> bool:
        stale = self.version - self._seen[c.worker]
        factor = _compute_damping_factor(self.damping, stale, self.workers)
        mean, numbers = self.part.sum_pushes([c]) if c.weight > 0 else (c.vec[:0], None)
        self._apply_update(mean, c.buffers, c.rows, factor, self.version // self.workers, numbers)
        return True


@dataclass
class Replica:
    """A bitwise identical backup of another server's shard, maintained by replaying its updates."""

    part: ShardState
    version: int = 0

    def replay_update(self, applied: AppliedUpdate) -> None:
        """Replay the primary server's next update."""
        self.part.step(applied.mean, applied.buffers, applied.factor, applied.step)
        self.version = applied.version
