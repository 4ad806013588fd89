"""Simulated collectives of workers that begin at different times."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import cached_property, partial
from statistics import mean
from typing import Protocol

import numpy as np

from sparkdl._typing import Array
from sparkdl.comm.arena_allreduce import is_short
from sparkdl.comm.collectives import SEGMENT_BYTES
from sparkdl.comm.cost import COSTS, best_segment, shared_cost
from sparkdl.comm.schedules import ALLREDUCE, HierarchicalSchedule
from sparkdl.comm.schedules.base import CollectiveSchedule, ScheduleStep, planned
from sparkdl.comm.topology import Hosts
from sparkdl.errors import InvalidValueError
from sparkdl.simulate.choice import CHOSEN, chosen
from sparkdl.simulate.cluster import Cluster
from sparkdl.simulate.lockstep import ROTATIONAL, LockstepRow, advance, lockstep_rows, rotated_rows
from sparkdl.simulate.ports import finish_times

__all__ = ["Collective", "CollectiveStep", "TimedSchedule", "TimedSharedMemory"]

ITEM = 4  # bytes of an element: float32
MANY, TOO_MANY = 20_000, 400_000  # messages: a schedule with more is simulated a few times only, or not at all
SIMULATED = 3


class CollectiveStep(Protocol):
    """An operation of all ranks; `sent_bytes` are those of a rank, on average."""

    def finish(self, starts: Array) -> Array:
        """When each rank is done (P,), if they begin at `starts` (P,)."""

    @property
    def sent_bytes(self) -> float: ...


class TimedSchedule:
    """The time of a schedule over `count` elements of `itemsize` bytes.

    A schedule of many messages whose ranks do not move in step is simulated a few times; after that it is assumed to
    take their average, from the begin of the last rank on. With even more messages `formula` gives the time, if there
    is one; it is exact for ranks that begin together. rotational: rank r does what rank 0 does, with peers r further
    on.
    """

    def __init__(
        self,
        schedule: CollectiveSchedule,
        cluster: Cluster,
        count: int,
        segment: int,
        itemsize: float = ITEM,
        formula: Callable[[], float] | None = None,
        rotational: bool = False,
    ) -> None:
        self.schedule, self.cluster = schedule, cluster
        self.count, self.segment, self.itemsize = count, segment, itemsize
        self.formula, self.rotational = formula, rotational
        self._lags: list[float] = []

    def finish(self, starts: Array) -> Array:
        if self._rows is not None:
            return advance(self._rows, starts)
        if self._messages > TOO_MANY and self.formula is not None:
            lag = self.formula()
        elif self._messages <= MANY or len(self._lags) < SIMULATED:
            ends = np.array(finish_times(self._plans, self.itemsize, self.cluster, starts))
            self._lags.append(float(ends.max() - starts.max()))
            return ends
        else:
            lag = mean(self._lags)
        return np.full_like(starts, starts.max() + lag)

    @cached_property
    def sent_bytes(self) -> float:
        """As in `CollectiveStep`; for rings and chains, what a rank in the middle sends."""
        alike = self.rotational or self._messages > TOO_MANY
        plans = [self._plan(self.cluster.workers // 2)] if alike else self._plans
        elements = sum(send.stop - send.start for steps in plans for step in steps for send in step.sends)
        return elements * self.itemsize / len(plans)

    def _plan(self, rank: int) -> tuple[ScheduleStep, ...]:
        return planned(self.schedule, rank, self.cluster.workers, self.count, self.segment)

    @cached_property
    def _messages(self) -> int:
        """Their approximate number."""
        size = self.cluster.workers
        return size * sum(len(step.sends) for step in self._plan(size // 2))

    @cached_property
    def _plans(self) -> list[tuple[ScheduleStep, ...]]:
        return [self._plan(rank) for rank in range(self.cluster.workers)]

    @cached_property
    def _rows(self) -> list[LockstepRow] | None:
        if self.rotational:
            return rotated_rows(self.schedule, self.count, self.segment, self.itemsize, self.cluster)
        return lockstep_rows(self._plans, self.itemsize, self.cluster) if self._messages <= TOO_MANY else None


class TimedSharedMemory:
    """The time of the allreduce in shared memory: that of its formula, from the begin of the last rank on."""

    def __init__(self, cluster: Cluster, nbytes: float) -> None:
        self.hosts = Hosts.of(cluster.hosts)
        within, short = cluster.within or cluster.link, is_short(cluster.workers, int(nbytes))
        self.lag = shared_cost(self.hosts, nbytes, within, cluster.link, short)
        count = len(self.hosts.members)
        self.sent_bytes = 2 * (count - 1) / count * nbytes / self.hosts.leaders

    def finish(self, starts: Array) -> Array:
        return np.full_like(starts, starts.max() + self.lag)


class Collective:
    """An allreduce of `nbytes` by the named algorithm.

    Names are those of `comm.schedules.ALLREDUCE`, "hierarchical" (one leader a host) and "hierarchical_sliced",
    "shared" (in the hosts' shared memory), and "auto" and "fastest", which choose as `AllReducer` would.
    """

    def __init__(self, algorithm: str, cluster: Cluster, nbytes: float) -> None:
        self.algorithm, self.cluster = chosen(algorithm, cluster, nbytes), cluster
        self._step = self._made(nbytes)

    def finish(self, starts: Array) -> Array:
        """As `CollectiveStep.finish`."""
        return starts if self.cluster.workers == 1 else self._step.finish(starts)

    @property
    def sent_bytes(self) -> float:
        """As `CollectiveStep.sent_bytes`."""
        return self._step.sent_bytes if self.cluster.workers > 1 else 0.0

    def _made(self, nbytes: float) -> CollectiveStep:
        cluster, size, hosts = self.cluster, self.cluster.workers, Hosts.of(self.cluster.hosts)
        if self.algorithm == "shared":
            return TimedSharedMemory(cluster, nbytes)
        found = ALLREDUCE | {"hierarchical": HierarchicalSchedule(hosts), "hierarchical_sliced": _sliced(hosts)}
        if self.algorithm not in found:
            known = ", ".join((*found, "shared", *CHOSEN))
            raise InvalidValueError(f"no allreduce algorithm is called {self.algorithm!r}; there are {known}")
        schedule = found[self.algorithm]
        # A multiple of the ranks: their chunks are equal, which they are to one element anyway.
        count = -(-math.ceil(nbytes / ITEM) // size) * size
        wanted = best_segment(size, nbytes, cluster.link) if self.algorithm == "chain" else SEGMENT_BYTES
        segment = max(1, int(wanted / ITEM))
        cost = COSTS.get(self.algorithm)
        formula = cost and partial(cost, size, count * ITEM, cluster.link, segment * ITEM)
        return TimedSchedule(schedule, cluster, count, segment, ITEM, formula, schedule in ROTATIONAL)


def _sliced(hosts: Hosts) -> CollectiveSchedule:
    return HierarchicalSchedule(hosts, hosts.leaders)
