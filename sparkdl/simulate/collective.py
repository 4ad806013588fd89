"""Simulation of collectives whose ranks start at different times."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cached_property, partial
from statistics import mean
from typing import Protocol

import numpy as np

from sparkdl._base.text import format_suggestion
from sparkdl._base.typing import Array
from sparkdl.comm.arena_allreduce import is_small_vector
from sparkdl.comm.collectives import SEGMENT_BYTES
from sparkdl.comm.cost import COSTS, choose_best_segment_bytes, shared_memory_allreduce_cost
from sparkdl.comm.schedules import ALLREDUCE
from sparkdl.comm.schedules.base import CollectiveSchedule, list_schedule_steps
from sparkdl.comm.schedules.halving import rabenseifner_schedule, recursive_doubling_schedule
from sparkdl.comm.schedules.hierarchical import HierarchicalSchedule
from sparkdl.comm.topology import RankPlacement
from sparkdl.core.interfaces import ScheduleStep
from sparkdl.errors import InvalidValueError
from sparkdl.simulate import lockstep
from sparkdl.simulate._shared_links import simulate_shared_links
from sparkdl.simulate.choice import AUTOMATIC_NAMES, resolve_algorithm
from sparkdl.simulate.cluster import Cluster
from sparkdl.simulate.ports import simulate_collective_finish_times

ITEM_BYTES = 4  # bytes per float32 element
MAX_EXACT_MESSAGES, MAX_SIMULATED_MESSAGES = 20_000, 400_000  # message counts
SAMPLE_RUNS = 3
NEGLIGIBLE_RATIO = 100  # spread of the ranks' start times, in transfer times, above which queues do not matter


class CollectiveSimulator(Protocol):
    """A simulated collective operation. `sent_bytes` is the mean traffic per rank."""

    def simulate_finish_times(self, starts: Array) -> Array:
        """Return the time at which each rank finishes the collective, given an array of the ranks' start times."""

    @property
    def sent_bytes(self) -> float: ...


class CollectiveScheduleSimulator:
    """Simulates the duration of a collective operation on `count` elements of `itemsize` bytes.

    Simulation is slow unless all ranks send and receive in lockstep, so there are two shortcuts. With more than
    `MAX_EXACT_MESSAGES` messages, the mean duration of the first few runs is reused. With more than
    `MAX_SIMULATED_MESSAGES`, the closed-form estimate `formula` is used if given. That estimate is exact for ranks that
    start together.

    Set `rotational` if every rank r acts like rank 0 with all peer numbers shifted by r.
    """

    def __init__(
        self,
        schedule: CollectiveSchedule,
        cluster: Cluster,
        count: int,
        segment: int,
        itemsize: float = ITEM_BYTES,
        formula: Callable[[], float] | None = None,
        rotational: bool = False,
    ) -> None:
        self.schedule, self.cluster = schedule, cluster
        self.count, self.segment, self.itemsize = count, segment, itemsize
        self.formula, self.rotational = formula, rotational
        self._durations: list[float] = []

    def simulate_finish_times(self, starts: Array) -> Array:
        if (rounds := self._vectorized_communication_rounds) is not None:
            if self._do_messages_compete(starts):
                return simulate_shared_links(rounds, self.cluster.link.alpha, starts)
            return lockstep.compute_finish_times(rounds, starts)
        if self._message_count > MAX_SIMULATED_MESSAGES and self.formula is not None:
            duration = self.formula()
        elif self._message_count <= MAX_EXACT_MESSAGES or len(self._durations) < SAMPLE_RUNS:
            by_rank = self._communication_rounds_by_rank
            ends = np.array(simulate_collective_finish_times(by_rank, self.itemsize, self.cluster, starts))
            self._durations.append(float(ends.max() - starts.max()))
            return ends
        else:
            duration = mean(self._durations)
        return np.full_like(starts, starts.max() + duration)

    @cached_property
    def sent_bytes(self) -> float:
        """The mean bytes sent per rank, taken from a single rank for ring algorithms and very large collectives."""
        if self.rotational or self._message_count > MAX_SIMULATED_MESSAGES:
            plans = [self._list_rank_communication_rounds(self.cluster.workers // 2)]
        else:
            plans = self._communication_rounds_by_rank
        elements = sum(send.stop - send.start for steps in plans for step in steps for send in step.sends)
        return elements * self.itemsize / len(plans)

    def _list_rank_communication_rounds(self, rank: int) -> tuple[ScheduleStep, ...]:
        return list_schedule_steps(self.schedule, rank, self.cluster.workers, self.count, self.segment)

    def _do_messages_compete(self, starts: Array) -> bool:
        """Return whether to simulate the competition of messages for links, which is slower than lockstep."""
        if self.schedule not in (rabenseifner_schedule, recursive_doubling_schedule) or self.cluster.per_host > 1:
            return False
        # Ranks that start together stay in lockstep, and a long wait for the last one hides the transfers.
        transfer_s = self.count * self.itemsize * self.cluster.link.beta
        return 0 < float(np.ptp(starts)) < NEGLIGIBLE_RATIO * transfer_s and self._message_count <= MAX_EXACT_MESSAGES

    @cached_property
    def _message_count(self) -> int:
        """The approximate number of messages sent by all ranks."""
        size = self.cluster.workers
        return size * sum(len(step.sends) for step in self._list_rank_communication_rounds(size // 2))

    @cached_property
    def _communication_rounds_by_rank(self) -> list[tuple[ScheduleStep, ...]]:
        return [self._list_rank_communication_rounds(rank) for rank in range(self.cluster.workers)]

    @cached_property
    def _vectorized_communication_rounds(self) -> list[lockstep.VectorizedScheduleStep] | None:
        if self.rotational:
            return lockstep.vectorize_symmetric_schedule(
                self.schedule, self.count, self.segment, self.itemsize, self.cluster
            )
        if self._message_count <= MAX_SIMULATED_MESSAGES:
            return lockstep.vectorize_schedule(self._communication_rounds_by_rank, self.itemsize, self.cluster)
        return None


class SharedMemoryAllreduceSimulator:
    """A simulated shared-memory allreduce, which takes its predicted time after the last rank arrives."""

    def __init__(self, cluster: Cluster, nbytes: float) -> None:
        self.hosts = RankPlacement.from_host_names(cluster.host_index_by_rank)
        within, short = cluster.within or cluster.link, is_small_vector(cluster.workers, int(nbytes))
        self.duration = shared_memory_allreduce_cost(self.hosts, nbytes, within, cluster.link, short)
        count = len(self.hosts.ranks_by_host)
        self.sent_bytes = 2 * (count - 1) / count * nbytes / self.hosts.max_leaders_per_host

    def simulate_finish_times(self, starts: Array) -> Array:
        return np.full_like(starts, starts.max() + self.duration)


class AllreduceSimulator:
    """A simulated allreduce.

    Args:
        algorithm: An algorithm name that `AllReducer` accepts, or "auto" or "fastest" to choose as it would.
        cluster: The simulated cluster.
        nbytes: Size of the vector in bytes.

    Raises:
        ValueError: If the algorithm is unknown.
    """

    def __init__(self, algorithm: str, cluster: Cluster, nbytes: float) -> None:
        self.algorithm, self.cluster = resolve_algorithm(algorithm, cluster, nbytes), cluster
        self._step = self._build_allreduce_simulator(nbytes)

    def simulate_finish_times(self, starts: Array) -> Array:
        """Simulate one allreduce.

        Args:
            starts: Each rank's start time in seconds, shape (workers,).

        Returns:
            Each rank's finish time.
        """
        return starts if self.cluster.workers == 1 else self._step.simulate_finish_times(starts)

    @property
    def sent_bytes(self) -> float:
        """The mean bytes sent per rank in one allreduce."""
        return self._step.sent_bytes if self.cluster.workers > 1 else 0.0

    def _build_allreduce_simulator(self, nbytes: float) -> CollectiveSimulator:
        cluster = self.cluster
        size = cluster.workers
        hosts = RankPlacement.from_host_names(cluster.host_index_by_rank)
        if self.algorithm == "shared":
            return SharedMemoryAllreduceSimulator(cluster, nbytes)
        sliced = HierarchicalSchedule(hosts, hosts.max_leaders_per_host)
        schedules = ALLREDUCE | {"hierarchical": HierarchicalSchedule(hosts), "hierarchical_sliced": sliced}
        if self.algorithm not in schedules:
            hint = format_suggestion(self.algorithm, (*schedules, "shared", *AUTOMATIC_NAMES))
            raise InvalidValueError(f"Unknown allreduce algorithm {self.algorithm!r}. {hint}")
        schedule = schedules[self.algorithm]
        # Round up to a multiple of the rank count, so that all chunks are equal.
        count = -(-math.ceil(nbytes / ITEM_BYTES) // size) * size
        segment_bytes = (
            choose_best_segment_bytes(size, nbytes, cluster.link) if self.algorithm == "chain" else SEGMENT_BYTES
        )
        segment = max(1, int(segment_bytes / ITEM_BYTES))
        cost = COSTS.get(self.algorithm)
        formula = cost and partial(cost, size, count * ITEM_BYTES, cluster.link, segment * ITEM_BYTES)
        return CollectiveScheduleSimulator(
            schedule, cluster, count, segment, ITEM_BYTES, formula, schedule in lockstep.ROTATIONAL
        )
