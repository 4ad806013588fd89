"""The simulator's entry point and its result types."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Segment
from sparkdl.simulate.base import SimulatedStrategy, SimulationInputs
from sparkdl.simulate.cluster import Cluster, ComputeTimeModel


class Throughput(NamedTuple):
    """The speed of a simulated training run.

    Attributes:
        samples_per_s: Samples per second over all workers.
        step_s: Mean seconds per local step, including communication and waiting.
        efficiency: Throughput relative to linear scaling.
        sent_bytes: Bytes sent per worker and local step.
        waiting: Fraction of the time that a worker waits for others.
    """

    samples_per_s: float
    step_s: float
    efficiency: float
    sent_bytes: float
    waiting: float


class Staleness(NamedTuple):
    """How outdated the weights used for a gradient were, in updates (or in local steps for model averaging).

    Attributes:
        mean: The mean over all updates.
        most: The maximum.
    """

    mean: float
    most: int


class SimulationReport(NamedTuple):
    """The throughput and the gradient staleness of a simulated training run.

    Attributes:
        throughput: Training speed, scaling efficiency and network traffic.
        staleness: How many updates behind the model parameters were when gradients were computed.
    """

    throughput: Throughput
    staleness: Staleness


def simulate(
    mode: SimulatedStrategy,
    cluster: Cluster,
    compute: ComputeTimeModel,
    nbytes: float,
    batch: float = 1,
    steps: int = 10,
    seed: int = 0,
    itemsize: int = 4,
    segments: Sequence[Segment] = (),
    slots: int = 0,
) -> SimulationReport:
    """Simulate a training strategy on a cluster. Compression is assumed to take no time.

    Args:
        mode: The simulated strategy.
        cluster: The workers and their links.
        compute: The distribution of compute times.
        nbytes: Size of the model in bytes.
        batch: Samples per worker and local step.
        steps: Local steps per worker.
        seed: Seed for the compute times.
        itemsize: Bytes per parameter.
        segments: The trainable tensors, which determine the size of compressed messages.
        slots: Number of optimizer state vectors, for strategies that average them.

    Returns:
        The throughput and staleness.

    Example:
        >>> from sparkdl.simulate.synchronous import SimulatedAllReduce
        >>> report = simulate(SimulatedAllReduce(), Cluster(workers=8), ComputeTimeModel(seconds=1.0), nbytes=100e6)
        >>> round(report.throughput.efficiency, 2)
        0.87
    """
    rng = np.random.default_rng(seed)
    outcome = mode.run(SimulationInputs(cluster, compute, nbytes, steps, rng, itemsize, segments, slots))
    rate = outcome.worker_steps / outcome.seconds
    throughput = Throughput(
        samples_per_s=rate * batch,
        step_s=cluster.workers / rate,
        efficiency=rate * compute.seconds / cluster.workers,
        sent_bytes=outcome.sent_bytes,
        waiting=outcome.waiting_s * rate / cluster.workers,
    )
    return SimulationReport(throughput, Staleness(float(outcome.staleness.mean()), int(outcome.staleness.max())))
