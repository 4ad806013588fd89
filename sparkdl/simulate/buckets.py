"""Simulation of bucketed gradient allreduce that overlaps the backward pass."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Self

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.simulate.base import SimulatedStrategy, SimulationInputs
from sparkdl.simulate.collective import AllreduceSimulator, CollectiveSimulator
from sparkdl.simulate.exchange import build_reduction_collectives

BUCKET_SIZES = (0, 1 << 20, 4 << 20, 16 << 20)  # the bucket sizes that the strategies' auto-tuning tries
TRIAL_STEPS = 3
BACKWARD_FRACTION = 2 / 3  # the backward pass computes two gradients per forward output


@dataclass(frozen=True)
class SimulatedBucketedAllreduce:
    """A simulated allreduce that splits the gradient into equal buckets and reduces them one after another.

    `steps` lists the collective operations that reduce one bucket.
    """

    ranks: int
    steps: Sequence[CollectiveSimulator]
    buckets: int = 1

    @classmethod
    def from_simulation_inputs(
        cls,
        setting: SimulationInputs,
        algorithm: str,
        bucket_bytes: float,
        compressor: Compressor = Uncompressed(),  # noqa: B008  # frozen
        share: float = 1.0,
    ) -> Self:
        """Build a simulated bucketed allreduce. `share` is the fraction of the model to reduce.

        With compression or `bucket_bytes=0`, there is a single bucket.
        """
        if not isinstance(compressor, Uncompressed):
            return cls(setting.cluster.workers, build_reduction_collectives(setting, algorithm, compressor, share))
        nbytes, tensors = setting.nbytes * share, math.ceil(len(setting.segments) * share)
        buckets = math.ceil(nbytes / bucket_bytes) if bucket_bytes else 1
        buckets = min(buckets, tensors or buckets)  # buckets contain whole tensors
        return cls(setting.cluster.workers, [AllreduceSimulator(algorithm, setting.cluster, nbytes / buckets)], buckets)

    def simulate_finish_times(self, ends: Array, backward_s: Array) -> Array:
        """Return the time at which each rank finishes an allreduce that overlaps the backward pass.

        `ends` holds the time at which each rank's backward pass ends, and `backward_s` holds its duration.
        """
        busy = 0.0
        for left in range(self.buckets - 1, 0, -1):
            busy = max(busy, float((ends - backward_s * left / self.buckets).max())) + self._seconds_per_bucket
        return self._simulate_bucket_allreduce(np.maximum(ends, busy))

    @property
    def sent_bytes(self) -> float:
        """The bytes that one rank sends for all buckets."""
        return self.buckets * sum(step.sent_bytes for step in self.steps)

    @cached_property
    def _seconds_per_bucket(self) -> float:
        """The time in seconds to allreduce one bucket."""
        return float(self._simulate_bucket_allreduce(np.zeros(self.ranks)).max())

    def _simulate_bucket_allreduce(self, starts: Array) -> Array:
        for step in self.steps:
            starts = step.simulate_finish_times(starts)
        return starts


def tune_bucket_size(
    setting: SimulationInputs, build_strategy: Callable[[float], SimulatedStrategy]
) -> SimulatedStrategy:
    """Simulate a few steps with each gradient bucket size, and return the strategy with the fastest size.

    `build_strategy` is a function that builds the simulated strategy for a bucket size in bytes.
    """
    trial = setting._replace(steps=TRIAL_STEPS)
    tried = [build_strategy(nbytes) for nbytes in BUCKET_SIZES if not nbytes or nbytes < setting.nbytes]
    return min(tried, key=lambda each: each.run(trial._replace(rng=np.random.default_rng(0))).seconds)
