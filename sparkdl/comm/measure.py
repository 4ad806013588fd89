"""Measurement of a transport's latency and bandwidth, and short benchmarks of allreduce algorithms.

All ranks measure at the same time, to capture contention for cores and links, and adopt the slowest rank's result.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.collectives import AllreduceName, allreduce, barrier
from sparkdl.comm.cost import LinkCost
from sparkdl.comm.transport.base import Transport

PROBE_BYTES = (8, 1 << 16, 1 << 20)
QUICK_S = 2e-3  # the largest probe is used only if the middle one takes less than this
TIMED_BYTES = tuple(1 << k for k in (9, 12, 15, 18, 20, 22))
ROUNDS = 3, 25  # minimum and maximum repetitions per benchmark


class AlgorithmCandidate(NamedTuple):
    """An allreduce algorithm to benchmark, with its message size for pipelining and its predicted duration."""

    name: str
    segment_bytes: int
    predicted_s: float


def measure_latency_and_bandwidth(t: Transport, rings: Sequence[Sequence[int]]) -> LinkCost:
    """Measure network latency and bandwidth by passing messages around rings of ranks. All ranks must call this.

    Latency is measured both around the ring and by ping-pong between pairs, and the larger value is used. Ranks outside
    the rings only receive the result.
    """
    ring = next((r for r in rings if t.rank in r and len(r) > 1), ())
    small, middle, large = PROBE_BYTES
    alpha = max(_time_ring_shift(t, ring, small, 12), _time_pingpong(t, ring, small, 12))
    alpha, short = _max_over_ranks(t, [alpha, _time_ring_shift(t, ring, middle, 3)])
    nbytes = large if short < QUICK_S else middle
    moved, summed = _max_over_ranks(t, [_time_ring_shift(t, ring, nbytes, 5), _time_vector_addition(nbytes, 3)])
    return LinkCost(max(alpha, 1e-7), max(moved - alpha, 0.1 * moved, 1e-9) / nbytes, max(summed, 1e-9) / nbytes)


def benchmark_allreduce_algorithms(
    t: Transport,
    algorithms: Mapping[str, AllreduceName],
    candidates_for_size: Callable[[int], Sequence[AlgorithmCandidate]],
    budget_s: float,
) -> dict[str, dict[int, float]]:
    """Benchmark allreduce algorithms on increasingly long vectors, within a budget of `budget_s` seconds.

    `algorithms` maps names to algorithms, and `candidates_for_size(nbytes)` lists those to time at a vector size.
    Return {algorithm name: {vector bytes: seconds}}.
    """
    start, slowdown = time.perf_counter(), 1.0
    times: dict[str, dict[int, float]] = {}
    elapsed = 0.0
    for i, nbytes in enumerate(TIMED_BYTES):
        tried = candidates_for_size(nbytes)
        # These inputs are identical on all ranks, so all run the same rounds and stop at the same size.
        round_s = slowdown * sum(e.predicted_s for e in tried)
        share_s = (budget_s - elapsed) / (len(TIMED_BYTES) - i)
        rounds = min(ROUNDS[1], max(ROUNDS[0], int(share_s / round_s) - 1))
        if elapsed + (rounds + 1) * round_s > budget_s:
            break
        vec = np.zeros(nbytes // 4, np.float32)
        laps = [[_time_allreduce(t, algorithms[e.name], e, vec) for e in tried] for _ in range(rounds + 1)]
        *flat, elapsed = _max_over_ranks(t, [*(lap for row in laps[1:] for lap in row), time.perf_counter() - start])
        for i, candidate in enumerate(tried):
            times.setdefault(candidate.name, {})[nbytes] = median(flat[i :: len(tried)])
        slowdown = max(times[e.name][nbytes] / e.predicted_s for e in tried)
    return times


def _time_allreduce(t: Transport, algorithm: AllreduceName, candidate: AlgorithmCandidate, vec: Array) -> float:
    barrier(t)
    start = time.perf_counter()
    allreduce(t, vec, "sum", algorithm, candidate.segment_bytes)
    return time.perf_counter() - start


def _max_over_ranks(t: Transport, seconds: Sequence[float]) -> list[float]:
    """Return the elementwise maximum of the timings across all ranks."""
    timings = np.array(seconds)
    allreduce(t, timings, "max", "tree")
    return [float(x) for x in timings]


def _time_ring_shift(t: Transport, ring: Sequence[int], nbytes: int, repeats: int) -> float:
    """Return the median time for all ranks of a ring to pass one message to their right neighbor."""
    out, into = np.zeros(nbytes, np.uint8), np.zeros(nbytes, np.uint8)
    barrier(t)
    if not ring:
        return 0.0
    place = ring.index(t.rank)
    right, left = ring[(place + 1) % len(ring)], ring[place - 1]

    def send_right_receive_left() -> None:
        send = t.isend(right, 0, out)
        t.recv(left, 0, into)
        send.wait()

    return _median_time(send_right_receive_left, repeats)


def _time_pingpong(t: Transport, ring: Sequence[int], nbytes: int, repeats: int) -> float:
    """Return the median one-way message time between paired neighbors, or 0 for an unpaired rank."""
    payload = np.zeros(nbytes, np.uint8)
    barrier(t)
    place = ring.index(t.rank) if ring else 0
    if (place ^ 1) >= len(ring):
        return 0.0
    peer = ring[place ^ 1]

    def round_trip() -> None:
        if place % 2:
            t.recv(peer, 0, payload)
        t.isend(peer, 0, payload).wait()
        if not place % 2:
            t.recv(peer, 0, payload)

    return _median_time(round_trip, repeats) / 2


def _time_vector_addition(nbytes: int, repeats: int) -> float:
    a, b = np.zeros(nbytes // 4, np.float32), np.zeros(nbytes // 4, np.float32)
    return _median_time(lambda: np.add(a, b, out=a), repeats)


def _median_time(action: Callable[[], object], repeats: int) -> float:
    """Return the median time of `action` in seconds, after one warm-up call."""
    laps = []
    for _ in range(repeats + 1):
        start = time.perf_counter()
        action()
        laps.append(time.perf_counter() - start)
    return median(laps[1:])
