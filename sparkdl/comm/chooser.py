"""Selection of the fastest allreduce algorithm for each message size.

The choice uses a cost model with the measured network latency and bandwidth. The model ignores contention for CPU
cores, so the most promising algorithms are also benchmarked at a few sizes, and the predictions are corrected
accordingly.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from collections.abc import Hashable, Mapping, Sequence
from statistics import median
from typing import NamedTuple

import numpy as np
from numpy.typing import DTypeLike

from sparkdl._base.text import format_suggestion
from sparkdl._base.typing import Array
from sparkdl.comm import cost as link_costs
from sparkdl.comm.arena_allreduce import (
    allocate_allreduce_vector,
    group_ranks_by_shared_memory,
    is_small_vector,
    matches_recursive_doubling_sum_order,
)
from sparkdl.comm.collectives import ALLREDUCE_ALGORITHMS, SEGMENT_BYTES, AllreduceName, Reduction, allreduce, broadcast
from sparkdl.comm.measure import AlgorithmCandidate, benchmark_allreduce_algorithms, measure_latency_and_bandwidth
from sparkdl.comm.schedules.hierarchical import HierarchicalSchedule
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.base import Transport
from sparkdl.errors import InvalidValueError

logger = logging.getLogger(__name__)

LENGTHS = tuple(1 << k for k in range(6, 31))  # message sizes in bytes at which algorithms are compared
TIMED = 3  # number of algorithms benchmarked per size
NOISE = 1.1  # time ratios below this count as noise
EXTRAPOLATION_LIMIT = 16  # corrections fade out at this multiple of the largest benchmarked size
CONTENTION_RATIO = 1.5  # cores count as oversubscribed if messages slow down by this factor when all ranks send
LOW_CPU, LOW_CPU_MAX_BYTES = ("star", "tree"), 1 << 20  # also benchmarked if cores are oversubscribed

BUTTERFLIES = ("recursive_doubling", "rabenseifner", "shared")  # same summation order; see schedules.halving

Times = Mapping[str, Mapping[int, float]]  # name -> bytes -> measured seconds


class AlgorithmChoice(NamedTuple):
    """The allreduce algorithm to use for vectors of up to `limit` bytes, and its message size for pipelining."""

    limit: int
    algorithm: str
    segment_bytes: int


class NetworkMeasurements(NamedTuple):
    """The measured network latencies and bandwidths, and other inputs for choosing an allreduce algorithm.

    Attributes:
        flat: Latency and bandwidth while all ranks communicate.
        pair: Latency and bandwidth between two ranks while the others are idle.
        within: Latency and bandwidth within a host.
        between: Latency and bandwidth between hosts.
        arenas: The groups of ranks that share memory, if any.
        names: The allowed algorithms, or None for all.
    """

    flat: link_costs.LinkCost
    pair: link_costs.LinkCost | None = None
    within: link_costs.LinkCost | None = None
    between: link_costs.LinkCost | None = None
    arenas: RankPlacement | None = None
    names: frozenset[str] | None = None


def available_algorithms(hosts: RankPlacement) -> dict[str, AllreduceName]:
    """Return the allreduce algorithms that can run with the given assignment of ranks to hosts, by name."""
    available = dict(ALLREDUCE_ALGORITHMS)
    if hosts.is_hierarchical:
        available["hierarchical"] = HierarchicalSchedule(hosts)
        if hosts.max_leaders_per_host > 1:
            available["hierarchical_sliced"] = HierarchicalSchedule(hosts, hosts.max_leaders_per_host)
    return available


def list_reproducible_algorithms(hosts: RankPlacement, arenas: RankPlacement) -> tuple[str, ...]:
    """List algorithms that give identical sums and, if hosts have several ranks, reduce within each host first.

    `arenas` groups the ranks that share memory. Recursive doubling would send the vector over a host's link once
    per rank, and so would Rabenseifner's algorithm unless the ranks of each host are consecutive.
    """
    if arenas.is_hierarchical:
        return ("shared",)
    if hosts.is_hierarchical:
        return ("rabenseifner",) if matches_recursive_doubling_sum_order(hosts) else ("hierarchical",)
    return BUTTERFLIES


def sort_algorithms_by_cost(hosts: RankPlacement, links: NetworkMeasurements, nbytes: int) -> list[AlgorithmCandidate]:
    """Return the allowed allreduce algorithms and their predicted times for a vector of `nbytes`, fastest first."""
    p = len(hosts.groups)
    estimates = []
    for name, cost in link_costs.COSTS.items():
        segment = _choose_pipeline_message_bytes(name, p, nbytes, links.flat)
        estimates.append(AlgorithmCandidate(name, segment, cost(p, nbytes, links.flat, segment)))
    if links.within and links.between:
        for name in available_algorithms(hosts).keys() - ALLREDUCE_ALGORITHMS:
            leaders = 1 if name == "hierarchical" else hosts.max_leaders_per_host
            seconds = link_costs.hierarchical_allreduce_cost(hosts, nbytes, links.within, links.between, leaders)
            estimates.append(AlgorithmCandidate(name, SEGMENT_BYTES, seconds))
    if links.arenas:
        within, between = links.within or links.flat, links.between or links.flat
        seconds = link_costs.shared_memory_allreduce_cost(
            links.arenas, nbytes, within, between, is_small_vector(p, nbytes)
        )
        estimates.append(AlgorithmCandidate("shared", SEGMENT_BYTES, seconds))
    allowed = [e for e in estimates if links.names is None or e.name in links.names]
    return sorted(allowed, key=lambda e: (e.predicted_s, e.name))


def select_benchmark_candidates(
    hosts: RankPlacement, links: NetworkMeasurements, nbytes: int
) -> list[AlgorithmCandidate]:
    """Select the allreduce algorithms to benchmark: those with the lowest predicted time.

    If there are more ranks than cores, the algorithms with the least total CPU work are included too.
    """
    ranked = sort_algorithms_by_cost(hosts, links, nbytes)
    flat, pair = links.flat, links.pair or links.flat
    crowded = flat.alpha > CONTENTION_RATIO * pair.alpha or flat.beta > CONTENTION_RATIO * pair.beta
    cheap = LOW_CPU if crowded and nbytes <= LOW_CPU_MAX_BYTES else ()
    return [e for i, e in enumerate(ranked) if i < TIMED or e.name in cheap]


def choose_algorithms_by_size(
    hosts: RankPlacement, links: NetworkMeasurements, times: Times
) -> tuple[AlgorithmChoice, ...]:
    """Choose the fastest allreduce algorithm for each range of vector sizes.

    Predictions from the cost model are first corrected with the measured durations in `times`.
    """
    uncorrected_bytes = EXTRAPOLATION_LIMIT * max((nbytes for timed in times.values() for nbytes in timed), default=0)
    corrections = _compute_cost_corrections(hosts, links, times, uncorrected_bytes)
    best = []
    for nbytes in LENGTHS:
        ranked = sort_algorithms_by_cost(hosts, links, nbytes)
        factors = {name: float(np.interp(math.log(nbytes), *curve)) for name, curve in corrections.items()}
        unknown = max([0.0, *factors.values()])  # unmeasured algorithms get the worst measured correction
        seconds = {e: e.predicted_s * math.exp(factors.get(e.name, unknown)) for e in ranked}
        first = min(ranked, key=seconds.__getitem__)
        # The ring loads all links evenly and keeps its peers, so beyond the benchmarked sizes it wins ties against
        # other message-based algorithms.
        is_uncorrected = nbytes >= uncorrected_bytes
        rings = [e for e in ranked if e.name == "ring" and is_uncorrected and seconds[e] <= NOISE * seconds[first]]
        best.append(rings[0] if rings and first.name != "shared" else first)
    rows = []
    for i, (nbytes, candidate) in enumerate(zip(LENGTHS, best, strict=True)):
        last = i + 1 == len(best)
        if last or (candidate.name, candidate.segment_bytes) != (best[i + 1].name, best[i + 1].segment_bytes):
            limit = 1 << 62 if last else int(nbytes * math.sqrt(2))
            rows.append(AlgorithmChoice(limit, candidate.name, candidate.segment_bytes))
    return tuple(rows)


def _compute_cost_corrections(
    hosts: RankPlacement, links: NetworkMeasurements, measured_times: Times, uncorrected_from_bytes: int
) -> dict[str, tuple[list[float], list[float]]]:
    """Compute factors that correct the predicted time of each allreduce algorithm with benchmark results.

    A factor is the ratio of measured to predicted time, divided by the median ratio of all algorithms. It is 1 if the
    difference is within timing noise, and from `uncorrected_from_bytes` on, where bandwidth dominates and predictions
    are accurate. Return {algorithm name: (log vector sizes, log factors)} for interpolation.
    """
    ratios: dict[int, dict[str, float]] = {}
    for name, timed in measured_times.items():
        for nbytes, seconds in timed.items():
            predicted = next(e.predicted_s for e in sort_algorithms_by_cost(hosts, links, nbytes) if e.name == name)
            ratios.setdefault(nbytes, {})[name] = math.log(seconds / predicted)
    curves: dict[str, tuple[list[float], list[float]]] = {name: ([], []) for name in measured_times}
    for nbytes in sorted(ratios):
        usual = median(ratios[nbytes].values())
        for name, ratio in ratios[nbytes].items():
            behind = ratio - usual
            curves[name][0].append(math.log(nbytes))
            curves[name][1].append(behind if abs(behind) > math.log(NOISE) else 0.0)
    for sizes, factors in curves.values():
        sizes.append(math.log(uncorrected_from_bytes))
        factors.append(0.0)
    return curves


def _choose_pipeline_message_bytes(algorithm: str, num_ranks: int, nbytes: int, link: link_costs.LinkCost) -> int:
    """Return the size in bytes of the pieces into which an allreduce algorithm splits a vector.

    The result is a power of two, so that vectors of similar length get the same piece size.
    """
    if algorithm != "chain":
        return SEGMENT_BYTES
    return 1 << round(math.log2(link_costs.choose_best_segment_bytes(num_ranks, nbytes, link)))


class AllReducer:
    """Allreduce that selects the fastest algorithm for each message size.

    All ranks must construct it together. Unless `algorithm` or `table` is given, they measure the network speed,
    benchmark the algorithms and adopt rank 0's choices.

    Args:
        t: This rank's transport.
        hosts: The host name of each rank. Defaults to the transport's hosts.
        algorithm: The name of an algorithm to use for all sizes.
        budget_s: Time limit for benchmarking, in seconds.
        reproducible: Only use algorithms with the same summation order, so that results do not depend on the choice.
            These reduce within each host first, so on several hosts the order follows the placement of the ranks.
        table: Algorithm choices by message size, from an earlier instance's `table`. Skips the measurements.

    Raises:
        ValueError: If the algorithm is unknown or `hosts` has the wrong length.
    """

    def __init__(
        self,
        t: Transport,
        hosts: Sequence[Hashable] | None = None,
        algorithm: str | None = None,
        budget_s: float = 0.5,
        reproducible: bool = False,
        table: Sequence[AlgorithmChoice] | None = None,
    ) -> None:
        self.transport = t
        self.hosts = RankPlacement.from_host_names(t.hosts if hosts is None else hosts)
        if len(self.hosts.groups) != t.size:
            raise InvalidValueError(
                f"hosts must name one host for each of {t.size} ranks; got {len(self.hosts.groups)}"
            )
        self.schedules = available_algorithms(self.hosts)
        if algorithm is not None and algorithm not in self.schedules:
            hint = format_suggestion(algorithm, self.schedules)
            raise InvalidValueError(f"Allreduce algorithm {algorithm!r} is not available on these hosts. {hint}")
        self.links: NetworkMeasurements | None = None
        self._automatic = algorithm is None
        if algorithm is not None or t.size == 1:
            self.table: tuple[AlgorithmChoice, ...] = (AlgorithmChoice(1 << 62, algorithm or "ring", SEGMENT_BYTES),)
        elif table is not None:
            self.table = tuple(table)
        else:
            self.table = self._benchmark_algorithms(budget_s, reproducible)
        self._limits = [choice.limit for choice in self.table]

    def get_algorithm_for_size(self, nbytes: int) -> AlgorithmChoice:
        """Look up the allreduce algorithm that was selected for a vector size.

        Args:
            nbytes: Size of the vector in bytes.

        Returns:
            The algorithm's name, its message size for pipelining, and the largest vector size that they apply to.
        """
        return self.table[bisect_left(self._limits, nbytes)]

    def allreduce(self, vec: Array, op: Reduction = "sum", tag: int = 0) -> None:
        """Reduce a vector across all ranks, in place.

        Args:
            vec: Contiguous vector (n,). A slice of a shared-memory vector must be the same slice on all ranks.
            op: "sum", "mean" or "max".
            tag: Message tag, which must match on all ranks.

        Raises:
            CommError: If communication fails.
        """
        _, name, segment_bytes = self.get_algorithm_for_size(vec.nbytes)
        if self._automatic and not is_small_vector(self.transport.size, vec.nbytes) and self._is_in_shared_memory(vec):
            name = "shared"
        allreduce(self.transport, vec, op, self.schedules[name], segment_bytes, tag)

    def allocate_shared_zeros(self, count: int, dtype: DTypeLike = np.float32) -> Array:
        """Allocate a vector that ranks on one host can reduce without copying.

        All ranks must call this with the same arguments. The memory is held until the transport is closed.

        Args:
            count: Number of elements.
            dtype: Element type.

        Returns:
            A zero vector in shared memory, or in private memory if no ranks share a host.
        """
        return allocate_allreduce_vector(self.transport, count, np.dtype(dtype))

    def _is_in_shared_memory(self, vec: Array) -> bool:
        """Return whether `vec` is in shared memory that every rank can read."""
        arena = self.transport.arena
        return (
            arena is not None and len(arena.members) == self.transport.size and arena.locate_shared_vector(vec)[0] >= 0
        )

    def _benchmark_algorithms(self, budget_s: float, reproducible: bool) -> tuple[AlgorithmChoice, ...]:
        t, hosts = self.transport, self.hosts
        layout = group_ranks_by_shared_memory(t)
        names = list_reproducible_algorithms(hosts, layout) if reproducible else None
        if names is not None and len(names) == 1:
            return (AlgorithmChoice(1 << 62, names[0], SEGMENT_BYTES),)
        flat = measure_latency_and_bandwidth(t, [range(t.size)])
        links = NetworkMeasurements(flat, flat if t.size == 2 else measure_latency_and_bandwidth(t, [range(2)]))
        if hosts.is_hierarchical:
            heads = [ranks[0] for ranks in hosts.ranks_by_host]
            links = links._replace(within=measure_latency_and_bandwidth(t, hosts.ranks_by_host))
            links = links._replace(between=measure_latency_and_bandwidth(t, [heads]))
        if len(layout.ranks_by_host) < t.size:
            links = links._replace(arenas=layout)
        if names is not None:
            links = links._replace(names=frozenset(names))
        self.links = links
        times = benchmark_allreduce_algorithms(
            t, self.schedules, lambda nbytes: select_benchmark_candidates(hosts, links, nbytes), budget_s
        )
        table = self._broadcast_algorithm_choices(choose_algorithms_by_size(hosts, links, times))
        if t.rank == 0:
            _log_algorithm_choices(t.size, links, table)
        return table

    def _broadcast_algorithm_choices(self, choices: tuple[AlgorithmChoice, ...]) -> tuple[AlgorithmChoice, ...]:
        """Broadcast rank 0's choice of allreduce algorithm for each vector size, and return those choices."""
        names = list(self.schedules)
        code = np.zeros((len(LENGTHS), 3), np.int64)
        code[: len(choices)] = [(c.limit, names.index(c.algorithm), c.segment_bytes) for c in choices]
        broadcast(self.transport, code.reshape(-1))
        return tuple(AlgorithmChoice(limit, names[index], segment) for limit, index, segment in code.tolist() if limit)


def _log_algorithm_choices(size: int, links: NetworkMeasurements, choices: tuple[AlgorithmChoice, ...]) -> None:
    for name, link in links._asdict().items():
        if isinstance(link, link_costs.LinkCost):
            numbers = link.alpha * 1e6, 1e-9 / link.beta, 1e-9 / link.gamma
            logger.info("%d ranks, %s: alpha %.0f us, 1/beta %.2f GB/s, 1/gamma %.2f GB/s", size, name, *numbers)
    for choice in choices:
        limit = f"up to {choice.limit} bytes" if choice.limit < 1 << 62 else "for larger sizes"
        logger.info("allreduce %s: %s, segments of %d bytes", limit, choice.algorithm, choice.segment_bytes)
