"""Checkers of collective schedules, and a simulation to check the cost formulas against."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import pairwise

from sparkdl.comm.checker import ScheduleError, SymbolicSum, run_symbolically
from sparkdl.comm.collectives import allreduce
from sparkdl.comm.cost import LinkCost
from sparkdl.comm.schedules.base import CollectiveSchedule, list_schedule_steps
from sparkdl.core.interfaces import ScheduleStep
from sparkdl.core.ring_allreduce import chunk_bounds

shared_memory_allreduce = partial(allreduce, algorithm="shared")


def check_reduce(schedule: CollectiveSchedule, size: int, count: int, segment: int, root: int = 0) -> None:
    """Verify a reduce algorithm: raise ScheduleError unless the sum on `root` includes each rank exactly once."""
    values, edges = run_symbolically(schedule, size, count, segment)
    _check_all_ranks_contributed(values[root], edges, size)


def check_reduce_scatter(
    schedule: CollectiveSchedule, size: int, count: int, segment: int, bounds: Sequence[int] | None = None
) -> None:
    """Verify a reduce-scatter algorithm: raise ScheduleError unless each rank gets the full sum of its chunk."""
    bounds = bounds or chunk_bounds(count, size)
    values, edges = run_symbolically(schedule, size, count, segment, bounds)
    for rank in range(size):
        a, b = edges.index(bounds[rank]), edges.index(bounds[rank + 1])
        _check_all_ranks_contributed(values[rank][a:b], edges[a:], size)


def check_broadcast(schedule: CollectiveSchedule, size: int, count: int, segment: int, root: int = 0) -> None:
    """Verify a broadcast algorithm: raise ScheduleError unless all ranks end with the root's vector."""
    values, edges = run_symbolically(schedule, size, count, segment)
    _check_chunks_match_source_ranks(values, edges, [(0, count, root)])


def check_allgather(
    schedule: CollectiveSchedule, size: int, count: int, segment: int, bounds: Sequence[int] | None = None
) -> None:
    """Verify an allgather algorithm: raise ScheduleError unless every rank receives every other rank's chunk."""
    bounds = bounds or chunk_bounds(count, size)
    values, edges = run_symbolically(schedule, size, count, segment, bounds)
    _check_chunks_match_source_ranks(values, edges, [(a, b, r) for r, (a, b) in enumerate(pairwise(bounds))])


def _check_all_ranks_contributed(symbolic_sums: Sequence[SymbolicSum], chunk_edges: Sequence[int], size: int) -> None:
    for at, term in zip(pairwise(chunk_edges), symbolic_sums, strict=False):
        if term.ranks != (1 << size) - 1:
            raise ScheduleError(
                f"Incorrect reduction algorithm: elements {at} "
                f"need all {size} contributions; got the rank mask {term.ranks:b} (one bit per contributing rank)"
            )


def _check_chunks_match_source_ranks(
    sums_by_rank: list[list[SymbolicSum]], chunk_edges: Sequence[int], source_ranges: Iterable[tuple[int, int, int]]
) -> None:
    for start, stop, owner in source_ranges:
        for rank, terms in enumerate(sums_by_rank):
            for term in terms[chunk_edges.index(start) : chunk_edges.index(stop)]:
                if term != SymbolicSum(1 << owner, owner):
                    raise ScheduleError(
                        "The collective algorithm leaves wrong vector elements on "
                        f"rank {rank}: [{start}, {stop}) should be rank {owner}'s data; got {term}"
                    )


def simulate_schedule_seconds(
    schedule: CollectiveSchedule,
    size: int,
    count: int,
    segment: int,
    itemsize: int,
    link: Callable[[int, int], LinkCost],
) -> float:
    """Simulate a collective algorithm message by message and return its duration in seconds.

    `link(a, b)` returns the latency and bandwidth between ranks a and b.
    """
    ranks = [_SimulatedRank(list_schedule_steps(schedule, rank, size, count, segment)) for rank in range(size)]
    ready = deque(range(size))
    while ready:
        rank = ready.popleft()
        peer = _deliver_next_message(ranks, rank, itemsize, link)
        if peer is None:
            continue
        for moved in (rank, peer):
            ranks[moved].advance()
            # These ranks may now be able to receive.
            ready.append(moved)
            ready.extend(send.peer for send in ranks[moved].current_step.sends)
    assert all(r.step == len(r.steps) for r in ranks), "the schedule blocks; see the checker"
    return max(r.in_free for r in ranks)


class _SimulatedRank:
    """One simulated rank's progress through a collective algorithm, and when it can next send and receive."""

    def __init__(self, steps: tuple[ScheduleStep, ...]) -> None:
        self.steps = steps
        self.step = self.sent = self.received = 0
        self.out_free = self.in_free = 0.0

    @property
    def current_step(self) -> ScheduleStep:
        return self.steps[self.step] if self.step < len(self.steps) else ScheduleStep()

    def advance(self) -> None:
        """Move to the collective's next step if all current messages are delivered."""
        sends, recvs = self.current_step
        if (sends or recvs) and (self.sent, self.received) == (len(sends), len(recvs)):
            self.step += 1
            self.sent = self.received = 0
            self.out_free = self.in_free = max(self.out_free, self.in_free)


def _deliver_next_message(
    ranks: Sequence[_SimulatedRank], rank: int, itemsize: int, link: Callable[[int, int], LinkCost]
) -> int | None:
    """Deliver the next message to `rank` and return its sender, or None if no message is ready."""
    own = ranks[rank]
    if own.received == len(own.current_step.recvs):
        return None
    recv = own.current_step.recvs[own.received]
    peer = ranks[recv.peer]
    if peer.sent == len(peer.current_step.sends) or peer.current_step.sends[peer.sent].peer != rank:
        return None
    alpha, beta, gamma = link(recv.peer, rank)
    nbytes = (recv.stop - recv.start) * itemsize
    peer.out_free = max(own.in_free, peer.out_free) + alpha + nbytes * beta
    own.in_free = peer.out_free + (0 if recv.how == "copy" else nbytes * gamma)
    peer.sent += 1
    own.received += 1
    return recv.peer
