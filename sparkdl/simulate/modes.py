"""Simulated synchronous modes: all workers wait for each other between local steps."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

import numpy as np

from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.errors import InvalidValueError
from sparkdl.fields import COUNT, NATURAL, NON_NEGATIVE, POSITIVE
from sparkdl.simulate.buckets import BACKWARD, BucketedSum, fastest
from sparkdl.simulate.collective import Collective
from sparkdl.simulate.exchange import SCALARS_BYTES, reduction_steps, synchronous_outcome
from sparkdl.simulate.setting import Setting, SimulatedMode, SimulatedOutcome

__all__ = ["SimulatedAllReduce", "SimulatedAveraging", "SimulatedThroughDriver"]

BROADCAST_BLOCK_BYTES = 4 << 20  # of Spark


@dataclass(frozen=True)
class SimulatedAllReduce(SimulatedMode):
    """Gradients are summed after every step; all workers wait for the slowest.

    They are sent in buckets of `bucket_bytes` while the backward pass, two thirds of the local step, still runs. 0: all
    are sent at its end, as are compressed ones. None: the best of the sizes that the strategy tries.
    """

    algorithm: str = "ring"
    bucket_bytes: float | None = 0.0
    compressor: Compressor = field(default_factory=Uncompressed)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.bucket_bytes is not None and not self.bucket_bytes >= 0:
            raise InvalidValueError(
                f"AllReduce(bucket_bytes={self.bucket_bytes!r}): it must be a number >= 0, or None."
            )

    def run(self, setting: Setting) -> SimulatedOutcome:
        if not isinstance(self.compressor, Uncompressed) or setting.cluster.workers == 1:
            return synchronous_outcome(setting, reduction_steps(setting, self.algorithm, self.compressor), 1)
        if self.bucket_bytes is None:
            return fastest(setting, lambda nbytes: replace(self, bucket_bytes=nbytes)).run(setting)
        return _overlapped(setting, BucketedSum.of(setting, self.algorithm, self.bucket_bytes))


@dataclass(frozen=True)
class SimulatedAveraging(SimulatedMode):
    """Weights are averaged every `period` local steps, after an exchange of the workers' shares.

    slots: average the optimizer's too. Staleness counts the steps since the last round.
    """

    period: int = field(default=8, metadata=COUNT)
    algorithm: str = "ring"
    compressor: Compressor = field(default_factory=Uncompressed)
    slots: bool = False

    def run(self, setting: Setting) -> SimulatedOutcome:
        cluster, nbytes = setting.cluster, setting.nbytes
        shares = Collective(self.algorithm, cluster, SCALARS_BYTES)
        slots = [Collective(self.algorithm, cluster, nbytes)] * (setting.slots if self.slots else 0)
        return synchronous_outcome(
            setting, [shares, *reduction_steps(setting, self.algorithm, self.compressor), *slots], self.period
        )


@dataclass(frozen=True)
class SimulatedThroughDriver(SimulatedMode):
    """Every `period` local steps are one Spark job: weights go out, sums come together in a tree of `depth` levels.

    The weights reach the hosts by a pipeline of blocks of 4 MiB: l (alpha + b beta) + (n - b) beta, l = ceil(log2(1 +
    hosts)), b the shorter of a block and the weights. Each level of the tree is a stage, which takes `stage_s` to start
    and in which a node takes in ceil(P^(1/depth)) vectors in turn, each in alpha + n (beta + 1 / bytes_per_s). Depth 0
    is the best one. With `slots` the optimizer's vectors go both ways as well.
    """

    stage_s: float = field(metadata=NON_NEGATIVE)
    bytes_per_s: float = field(metadata=POSITIVE)
    period: int = field(default=1, metadata=COUNT)
    depth: int = field(default=0, metadata=NATURAL)
    slots: bool = False

    def run(self, setting: Setting) -> SimulatedOutcome:
        if self.slots:
            setting = setting._replace(nbytes=setting.nbytes + setting.slots * setting.trainable * setting.itemsize)
        size, n, link, period = setting.cluster.workers, setting.nbytes, setting.cluster.link, self.period
        depths = [self.depth] if self.depth else range(1, max(1, (size - 1).bit_length()) + 1)
        depth = min(depths, key=lambda d: self._reduction_s(d, setting))
        rounds = -(-setting.steps // period)
        levels = setting.cluster.hosts[-1].bit_length() + 1
        block = min(n, BROADCAST_BLOCK_BYTES)
        out_s = levels * (link.alpha + block * link.beta) + (n - block) * link.beta
        seconds = setting.draw(rounds * period).reshape(rounds, period, size).sum(axis=1)
        slowest = seconds.max(axis=1)
        total = float(slowest.sum()) + rounds * (out_s + self._reduction_s(depth, setting))
        # Up the tree from every node but the driver, and out to every host.
        up = sum(math.ceil(size ** ((depth - level) / depth)) for level in range(depth))
        sent = n * (up + setting.cluster.hosts[-1] + 1) / size / period
        waiting_s = float((slowest - seconds.mean(axis=1)).mean()) / period
        return SimulatedOutcome(size * rounds * period, total, sent, np.arange(period), waiting_s)

    def _reduction_s(self, depth: int, setting: Setting) -> float:
        link, size = setting.cluster.link, setting.cluster.workers
        fan_in = max(min(2, size), _root(size, depth))
        vector_s = link.alpha + setting.nbytes * (link.beta + 1 / self.bytes_per_s)
        return depth * (self.stage_s + fan_in * vector_s)


def _overlapped(setting: Setting, reduction: BucketedSum) -> SimulatedOutcome:
    """Buckets are reduced as the backward pass fills them."""
    size = setting.cluster.workers
    clocks, waited = np.zeros(size), 0.0
    for seconds in setting.draw(setting.steps):
        ends = clocks + seconds
        waited += float(ends.max() - ends.mean())
        clocks = reduction.finish(ends, seconds * BACKWARD)
    return SimulatedOutcome(
        size * setting.steps, float(clocks.max()), reduction.sent_bytes, np.zeros(1), waited / setting.steps
    )


def _root(size: int, depth: int) -> int:
    """The fewest children of a node in a tree of `depth` levels with `size` leaves."""
    return next(k for k in range(1, size + 1) if k**depth >= size)
