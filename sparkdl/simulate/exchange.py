"""Simulation of gradient reduction, with or without compression, in synchronous strategies."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import numpy as np

from sparkdl.comm.compress import Compressor, Uncompressed
from sparkdl.comm.schedules.bruck import choose_allgather
from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.core.ring_allreduce import chunk_bounds
from sparkdl.simulate.base import RawSimulationResult, SimulationInputs
from sparkdl.simulate.collective import AllreduceSimulator, CollectiveScheduleSimulator, CollectiveSimulator

SCALARS_BYTES = 16  # size of the scalars exchanged with a reduction, such as counts and message lengths


def direct_reduce_scatter(rank: int, size: int, count: int, segment: int) -> Iterator[ScheduleStep]:
    """Yield a rank's sends and receives for a reduce-scatter in which chunk r goes directly to rank r.

    `count` is the number of elements in the vector. `segment` is unused, because chunks are sent whole.
    """
    bounds = chunk_bounds(count, size)
    for shift in range(1, size):
        to, source = (rank + shift) % size, (rank - shift) % size
        send = Send(to, bounds[to], bounds[to + 1])
        yield ScheduleStep((send,), (Recv(source, bounds[rank], bounds[rank + 1], "reduce"),))


def message_bytes(setting: SimulationInputs, compressor: Compressor) -> tuple[float, float]:
    """Return two sizes in bytes: a rank's gradient message, and the non-trainable values sent beside it.

    Without compression, the first size covers the whole model and the second is 0.
    """
    size = setting.trainable_parameter_count
    if isinstance(compressor, Uncompressed):
        return setting.nbytes, 0.0
    compressed = compressor.compressed_nbytes(size, setting.itemsize, setting.segments)
    return compressed, setting.nbytes - size * setting.itemsize


def build_reduction_collectives(
    setting: SimulationInputs, algorithm: str, compressor: Compressor, share: float = 1.0
) -> list[CollectiveSimulator]:
    """Return the simulated collectives that sum a gradient across ranks. `share` is the fraction of it to sum."""
    cluster, size = setting.cluster, setting.cluster.workers
    if isinstance(compressor, Uncompressed) or size == 1:
        return [AllreduceSimulator(algorithm, cluster, setting.nbytes * share)]
    sent, rest = (share * nbytes for nbytes in message_bytes(setting, compressor))
    rest_sum = AllreduceSimulator(algorithm, cluster, max(rest, SCALARS_BYTES))
    if compressor.route in ("dense", "reduce"):
        return [AllreduceSimulator(algorithm, cluster, sent), rest_sum]
    if compressor.route == "gather":
        lengths, messages = (_build_allgather(setting, nbytes) for nbytes in (SCALARS_BYTES / 2, sent))
        return [lengths, messages, rest_sum]
    chunk = compressor.compressed_nbytes(math.ceil(setting.trainable_parameter_count * share / size), setting.itemsize)
    # One element stands for a chunk: all have the same length.
    scatter = CollectiveScheduleSimulator(direct_reduce_scatter, cluster, size, 1, chunk, rotational=True)
    return [scatter, _build_allgather(setting, chunk), rest_sum]


def _build_allgather(setting: SimulationInputs, nbytes: float) -> CollectiveScheduleSimulator:
    """Build a simulated allgather of `nbytes` per rank."""
    schedule = choose_allgather(nbytes)
    return CollectiveScheduleSimulator(schedule, setting.cluster, setting.cluster.workers, 1, nbytes, rotational=True)


def simulate_synchronous_training(
    setting: SimulationInputs, collectives: Sequence[CollectiveSimulator], period: int
) -> RawSimulationResult:
    """Simulate synchronous training, in which all workers run `collectives` every `period` steps."""
    size, count = setting.cluster.workers, -(-setting.steps // period)
    clocks, waited = np.zeros(size), 0.0
    for _ in range(count):
        clocks = clocks + setting.sample_compute_times(period).sum(axis=0)
        waited += float(clocks.max() - clocks.mean())
        for part in collectives:
            clocks = part.simulate_finish_times(clocks)
    sent = sum(part.sent_bytes for part in collectives) / period if size > 1 else 0.0
    staleness = np.arange(period if size > 1 else 1)  # a single worker is never stale
    return RawSimulationResult(size * count * period, float(clocks.max()), sent, staleness, waited / (count * period))
