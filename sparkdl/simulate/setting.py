"""The contract of simulated modes: they run in a setting and have an outcome."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.compress import Segment
from sparkdl.fields import check_fields
from sparkdl.simulate.cluster import Cluster, Compute

__all__ = ["Passes", "Setting", "SimulatedMode", "SimulatedOutcome"]


class Setting(NamedTuple):
    """A cluster and a model. nbytes: of the vector. steps: local steps of a worker, on average.

    segments: the trainable tensors, at the vector's beginning; without them all of it is one. slots: vectors of the
    optimizer, as long as all trainable tensors.
    """

    cluster: Cluster
    compute: Compute
    nbytes: float
    steps: int
    rng: np.random.Generator
    itemsize: int = 4
    segments: Sequence[Segment] = ()
    slots: int = 0

    @property
    def trainable(self) -> int:
        """Elements that are trained, and compressed."""
        return self.segments[-1].stop if self.segments else round(self.nbytes / self.itemsize)

    def draw(self, steps: int) -> Array:
        """Draws the seconds (steps, workers) of local steps."""
        return self.compute.draw(self.rng, self.cluster.workers, steps)


class SimulatedOutcome(NamedTuple):
    """Local steps of all workers together, seconds they took, and bytes that a worker sent per local step, on average.

    staleness (k,): by how many updates of others the weights were behind, for each update.
    waiting_s: per local step, how long a worker waited for others, on average.
    """

    worker_steps: float
    seconds: float
    sent_bytes: float
    staleness: Array
    waiting_s: float


class Passes(NamedTuple):
    """What a worker computes for an update: `number` passes through the whole net, or as much work, over `rows` each.

    updated: the share of the parameters to which it applies the optimizer's rule.
    """

    rows: float
    number: float = 1.0
    updated: float = 1.0


class SimulatedMode(ABC):
    """A mode with its settings. Subclasses are frozen dataclasses and final."""

    def __post_init__(self) -> None:
        check_fields(self)

    @abstractmethod
    def run(self, setting: Setting) -> SimulatedOutcome:
        """Simulate the mode."""

    def passes(self, workers: int, rows: float) -> Passes:
        """Returns what each of so many workers computes whose share of a minibatch is `rows`."""
        return Passes(rows)
