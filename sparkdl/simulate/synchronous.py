"""Simulation of the synchronous strategies: allreduce, model averaging and tree aggregation."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL, NON_NEGATIVE, POSITIVE
from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.errors import InvalidValueError
from sparkdl.simulate.base import RawSimulationResult, SimulatedStrategy, SimulationInputs
from sparkdl.simulate.buckets import BACKWARD_FRACTION, SimulatedBucketedAllreduce, tune_bucket_size
from sparkdl.simulate.collective import AllreduceSimulator
from sparkdl.simulate.exchange import SCALARS_BYTES, build_reduction_collectives, simulate_synchronous_training

BROADCAST_BLOCK_BYTES = 4 << 20  # Spark's default broadcast block size


@dataclass(frozen=True)
class SimulatedAllReduce(SimulatedStrategy):
    """Simulated data parallelism with a gradient allreduce after every step.

    Args:
        algorithm: The allreduce algorithm's name.
        bucket_bytes: Size of the buckets that overlap the backward pass, which is assumed to take two thirds of a
            step's compute time. 0 disables the overlap, and None picks the best size.
        compressor: The gradient compressor. Compression disables the overlap.
    """

    algorithm: str = "ring"
    bucket_bytes: float | None = 0.0
    compressor: Compressor = field(default_factory=Uncompressed)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.bucket_bytes is not None and not self.bucket_bytes >= 0:
            raise InvalidValueError(
                f"SimulatedAllReduce(bucket_bytes={self.bucket_bytes!r}): bucket_bytes must be a number >= 0, or None."
            )

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        if not isinstance(self.compressor, Uncompressed) or setting.cluster.workers == 1:
            collectives = build_reduction_collectives(setting, self.algorithm, self.compressor)
            return simulate_synchronous_training(setting, collectives, 1)
        if self.bucket_bytes is None:
            return tune_bucket_size(setting, lambda nbytes: replace(self, bucket_bytes=nbytes)).run(setting)
        buckets = SimulatedBucketedAllreduce.from_simulation_inputs(setting, self.algorithm, self.bucket_bytes)
        return _simulate_allreduce_during_backward(setting, buckets)


@dataclass(frozen=True)
class SimulatedAveraging(SimulatedStrategy):
    """Simulated model averaging. Staleness counts the local steps since the last averaging round.

    Args:
        period: Local steps between rounds.
        algorithm: The allreduce algorithm's name.
        compressor: The compressor for the exchanged vectors.
        slots: Also average the optimizer state.
    """

    period: int = field(default=8, metadata=COUNT)
    algorithm: str = "ring"
    compressor: Compressor = field(default_factory=Uncompressed)
    slots: bool = False

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        cluster, nbytes = setting.cluster, setting.nbytes
        shares = AllreduceSimulator(self.algorithm, cluster, SCALARS_BYTES)
        slots = [AllreduceSimulator(self.algorithm, cluster, nbytes)] * (setting.slots if self.slots else 0)
        collectives = [shares, *build_reduction_collectives(setting, self.algorithm, self.compressor), *slots]
        return simulate_synchronous_training(setting, collectives, self.period)


@dataclass(frozen=True)
class SimulatedDriverAggregation(SimulatedStrategy):
    """Simulated training in which each round is a Spark job: a broadcast and a tree aggregation.

    Let alpha be the network latency and beta the transfer time per byte. Broadcasting n bytes takes l (alpha + b beta)
    + (n - b) beta, with l = ceil(log2(1 + hosts)) and b = min(n, 4 MiB). Each tree level is a stage in which a node
    receives ceil(workers^(1/depth)) vectors, each in alpha + n (beta + 1 / bytes_per_s).

    Args:
        stage_s: Scheduling overhead of one Spark stage, in seconds.
        bytes_per_s: Rate at which a node deserializes and adds vectors.
        period: Local steps per job.
        depth: Depth of the aggregation tree. 0 picks the fastest.
        slots: Also send the optimizer state in both directions.
    """

    stage_s: float = field(metadata=NON_NEGATIVE)
    bytes_per_s: float = field(metadata=POSITIVE)
    period: int = field(default=1, metadata=COUNT)
    depth: int = field(default=0, metadata=NATURAL)
    slots: bool = False

    def run(self, setting: SimulationInputs) -> RawSimulationResult:
        if self.slots:
            nbytes = setting.nbytes + setting.slots * setting.trainable_parameter_count * setting.itemsize
            setting = setting._replace(nbytes=nbytes)
        size, n, link, period = setting.cluster.workers, setting.nbytes, setting.cluster.link, self.period
        depths = [self.depth] if self.depth else range(1, max(1, (size - 1).bit_length()) + 1)
        depth = min(depths, key=lambda d: self._estimate_reduction_seconds(d, setting))
        rounds = -(-setting.steps // period)
        levels = setting.cluster.host_index_by_rank[-1].bit_length() + 1
        block = min(n, BROADCAST_BLOCK_BYTES)
        out_s = levels * (link.alpha + block * link.beta) + (n - block) * link.beta
        seconds = setting.sample_compute_times(rounds * period).reshape(rounds, period, size).sum(axis=1)
        slowest = seconds.max(axis=1)
        total = float(slowest.sum()) + rounds * (out_s + self._estimate_reduction_seconds(depth, setting))
        # Up the tree from every node but the driver, and out to every host.
        up = sum(math.ceil(size ** ((depth - level) / depth)) for level in range(depth))
        sent = n * (up + setting.cluster.host_index_by_rank[-1] + 1) / size / period
        waiting_s = float((slowest - seconds.mean(axis=1)).mean()) / period
        return RawSimulationResult(size * rounds * period, total, sent, np.arange(period), waiting_s)

    def _estimate_reduction_seconds(self, depth: int, setting: SimulationInputs) -> float:
        link, size = setting.cluster.link, setting.cluster.workers
        fan_in = max(min(2, size), _find_min_tree_fan_in(size, depth))
        vector_s = link.alpha + setting.nbytes * (link.beta + 1 / self.bytes_per_s)
        return depth * (self.stage_s + fan_in * vector_s)


def _simulate_allreduce_during_backward(
    setting: SimulationInputs, allreduce: SimulatedBucketedAllreduce
) -> RawSimulationResult:
    """Simulate training in which gradient buckets are reduced during the backward pass."""
    size = setting.cluster.workers
    clocks, waited = np.zeros(size), 0.0
    for seconds in setting.sample_compute_times(setting.steps):
        ends = clocks + seconds
        waited += float(ends.max() - ends.mean())
        clocks = allreduce.simulate_finish_times(ends, seconds * BACKWARD_FRACTION)
    waiting_s = waited / setting.steps
    return RawSimulationResult(size * setting.steps, float(clocks.max()), allreduce.sent_bytes, np.zeros(1), waiting_s)


def _find_min_tree_fan_in(size: int, depth: int) -> int:
    """Return the smallest fan-in with which a tree of `depth` levels has `size` leaves."""
    return next(k for k in range(1, size + 1) if k**depth >= size)
