"""The interface of simulated strategies, with their input and output types."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._base.fields import check_fields
from sparkdl._base.typing import Array, Segment
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel


class SimulationInputs(NamedTuple):
    """The cluster, compute times, model size and step count of one simulation. See `simulate` for each field."""

    cluster: Cluster
    compute: ComputeTimeModel
    nbytes: float
    steps: int
    rng: np.random.Generator
    itemsize: int = 4
    segments: Sequence[Segment] = ()
    slots: int = 0

    @property
    def trainable_parameter_count(self) -> int:
        """The number of trainable parameters. Only these are compressed."""
        return self.segments[-1].stop if self.segments else round(self.nbytes / self.itemsize)

    def sample_compute_times(self, steps: int) -> Array:
        """Sample compute times in seconds, shape (steps, workers)."""
        return self.compute.sample_step_times(self.rng, self.cluster.workers, steps)


class RawSimulationResult(NamedTuple):
    """The raw result of one simulation.

    Attributes:
        worker_steps: Total local steps of all workers.
        seconds: The time that those steps took.
        sent_bytes: Mean bytes sent per worker and local step.
        staleness: For each gradient, the number of updates made between reading the weights and applying it.
        waiting_s: Mean time per local step that a worker waited for others.
    """

    worker_steps: float
    seconds: float
    sent_bytes: float
    staleness: Array
    waiting_s: float


class ComputePerUpdate(NamedTuple):
    """The compute that one worker performs per update.

    Attributes:
        rows: Samples per forward and backward pass.
        number: Number of passes. A pass through half of the network counts as 0.5.
        updated: Fraction of the parameters that this worker's optimizer updates.
    """

    rows: float
    number: float = 1.0
    updated: float = 1.0


class SimulatedStrategy(ABC):
    """Base class of simulated training strategies. Subclasses are frozen dataclasses."""

    def __post_init__(self) -> None:
        check_fields(self)

    @abstractmethod
    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        """Simulate the strategy.

        Args:
            setting: The cluster, compute times, model size and number of steps.

        Returns:
            The elapsed time, traffic and staleness.
        """

    def describe_compute_per_update(self, workers: int, rows: float) -> ComputePerUpdate:
        """Describe one worker's compute per update.

        Args:
            workers: Number of workers.
            rows: The global batch size divided by `workers`.

        Returns:
            The size and number of the worker's forward and backward passes.
        """
        return ComputePerUpdate(rows)
