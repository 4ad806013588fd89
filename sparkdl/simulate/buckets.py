"""Simulated sums of gradients that leave in buckets while the backward pass still runs."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from typing_extensions import Self

from sparkdl._typing import Array
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.simulate.collective import Collective, CollectiveStep
from sparkdl.simulate.exchange import reduction_steps
from sparkdl.simulate.setting import Setting, SimulatedMode

__all__ = ["BACKWARD", "BucketedSum", "fastest"]

TRIED = (0, 1 << 20, 4 << 20, 16 << 20)  # bytes of buckets that strategies try
TRIAL_STEPS = 3
BACKWARD = 2 / 3  # of a local step: it computes two gradients where the forward pass computes one output


@dataclass(frozen=True)
class BucketedSum:
    """A sum over `ranks` in equal buckets, each after the one before it; `steps` sum one of them."""

    ranks: int
    steps: Sequence[CollectiveStep]
    buckets: int = 1

    @classmethod
    def of(
        cls,
        setting: Setting,
        algorithm: str,
        bucket_bytes: float,
        compressor: Compressor = Uncompressed(),  # noqa: B008  # frozen
        share: float = 1.0,
    ) -> Self:
        """Returns that of a share of the model's vector. 0 bytes, or a compressor: in one bucket."""
        if not isinstance(compressor, Uncompressed):
            return cls(setting.cluster.workers, reduction_steps(setting, algorithm, compressor, share))
        nbytes, tensors = setting.nbytes * share, math.ceil(len(setting.segments) * share)
        buckets = math.ceil(nbytes / bucket_bytes) if bucket_bytes else 1
        buckets = min(buckets, tensors or buckets)  # a bucket ends with a tensor
        return cls(setting.cluster.workers, [Collective(algorithm, setting.cluster, nbytes / buckets)], buckets)

    def finish(self, ends: Array, backward_s: Array) -> Array:
        """Returns when each rank is done (P,), given when its pass ends, and how long its backward part takes."""
        busy = 0.0
        for left in range(self.buckets - 1, 0, -1):
            busy = max(busy, float((ends - backward_s * left / self.buckets).max())) + self._lag
        return self._add_up(np.maximum(ends, busy))

    @property
    def sent_bytes(self) -> float:
        """What a rank sends."""
        return self.buckets * sum(step.sent_bytes for step in self.steps)

    @cached_property
    def _lag(self) -> float:
        """The seconds that a bucket takes."""
        return float(self._add_up(np.zeros(self.ranks)).max())

    def _add_up(self, starts: Array) -> Array:
        for step in self.steps:
            starts = step.finish(starts)
        return starts


def fastest(setting: Setting, mode: Callable[[float], SimulatedMode]) -> SimulatedMode:
    """Returns the mode with that size of buckets, of those that strategies try, with which it is fastest."""
    trial = setting._replace(steps=TRIAL_STEPS)
    tried = [mode(nbytes) for nbytes in TRIED if not nbytes or nbytes < setting.nbytes]
    return min(tried, key=lambda each: each.run(trial._replace(rng=np.random.default_rng(0))).seconds)
