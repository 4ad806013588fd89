"""Verify that collective algorithms are correct and free of deadlock, by running them without real data.

Each send blocks until its receive starts, so an algorithm that passes cannot deadlock with buffered sends either. Each
vector element tracks which ranks were added to it and in what order. The same order implies bitwise identical results.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from sparkdl.comm.schedules.base import CollectiveSchedule, list_schedule_steps
from sparkdl.core.interfaces import Recv, ScheduleStep, Send
from sparkdl.errors import SparkdlError

__all__ = ["check_allreduce"]


class ScheduleError(SparkdlError, AssertionError):
    """A collective algorithm failed verification: it deadlocks, overwrites data in use, or gives a wrong result."""


class SymbolicSum(NamedTuple):
    """A placeholder for a vector element, used to verify collective algorithms without real data.

    `ranks` is a bit mask of the ranks whose values have been added. `form` identifies the order of the additions. Rank
    r starts with SymbolicSum(1 << r, r).
    """

    ranks: int
    form: int


class _SymbolicRankState:
    """One rank's state while a collective algorithm is verified.

    It holds the rank's current step, and which ranks have contributed to each part of its vector.
    """

    def __init__(self, rank: int, steps: Sequence[ScheduleStep], values: list[SymbolicSum]) -> None:
        self.rank, self.steps, self.values = rank, steps, values
        self.at = -1
        self.unsent = 0  # messages of this step that have not been received
        self.pending: deque[Recv] = deque()  # this step's pending receives; the rank blocks on the first
        self.staged: list[tuple[Recv, list[SymbolicSum]]] = []  # merges are done at the step's end

    @property
    def done(self) -> bool:
        return self.at == len(self.steps)

    @property
    def wait_reason(self) -> str:
        what = f"has {self.unsent} sends that nobody receives"
        if self.pending:
            what = f"waits for rank {self.pending[0].peer}"
        return f"rank {self.rank}, step {self.at}, {what}"


class _SymbolicCollectiveExecutor:
    """Runs a collective algorithm without real data, tracking which ranks contribute to each vector element.

    The run ends when all ranks finish or deadlock. `edges` lists the indices at which messages start or end. The
    elements between two adjacent indices are always sent together, so they are tracked as one.
    """

    def __init__(self, plans: Sequence[Sequence[ScheduleStep]], edges: Sequence[int]) -> None:
        self.number = {edge: i for i, edge in enumerate(edges)}
        self.states = [
            _SymbolicRankState(r, steps, [SymbolicSum(1 << r, r)] * (len(edges) - 1)) for r, steps in enumerate(plans)
        ]
        self.forms: dict[tuple[int, int], int] = {}
        self.offers: dict[tuple[int, int], deque[Send]] = {}  # (from, to) -> sends whose step has begun
        self.ready = deque(self.states)

    def run(self) -> list[list[SymbolicSum]]:
        for state in self.states:
            self._start_step(state)
        while self.ready:
            state = self.ready.popleft()
            while state.pending and (offers := self.offers.get((state.pending[0].peer, state.rank))):
                self._deliver_message(state, offers.popleft())
        stuck = [p.wait_reason for p in self.states if not p.done]
        if stuck:
            raise ScheduleError(
                f"The collective algorithm deadlocks. {len(stuck)} ranks are stuck: {'; '.join(stuck[:8])}"
            )
        return [p.values for p in self.states]

    def _start_step(self, state: _SymbolicRankState) -> None:
        """Move a simulated rank to the next step of the collective, and queue that step's sends and receives."""
        state.at += 1
        if state.done:
            return
        sends, recvs = state.steps[state.at]
        state.unsent, state.pending, state.staged = len(sends), deque(recvs), []
        for send in sends:
            self.offers.setdefault((state.rank, send.peer), deque()).append(send)
            self.ready.append(self.states[send.peer])

    def _deliver_message(self, state: _SymbolicRankState, send: Send) -> None:
        """Match a simulated rank's next receive with `send`, and advance both ranks if that completes their steps."""
        recv = state.pending.popleft()
        sender = self.states[recv.peer]
        if send.stop - send.start != recv.stop - recv.start:
            raise ScheduleError(
                f"rank {sender.rank}'s {send} is received by rank {state.rank} as {recv}, step {state.at}. "
                "A send and its receive must have the same length."
            )
        incoming = sender.values[self.number[send.start] : self.number[send.stop]]
        if recv.how == "merge":
            state.staged.append((recv, incoming))
        else:
            self._store_received_sums(state, recv, incoming)
        sender.unsent -= 1
        self._advance_rank(sender)
        self._advance_rank(state)

    def _advance_rank(self, state: _SymbolicRankState) -> None:
        """Advance the rank to its next step if all messages of the current step have been delivered."""
        if state.unsent or state.pending or state.done:
            return
        for recv, incoming in state.staged:
            self._store_received_sums(state, recv, incoming)
        self._start_step(state)
        self.ready.append(state)

    def _store_received_sums(self, state: _SymbolicRankState, recv: Recv, incoming: list[SymbolicSum]) -> None:
        into = slice(self.number[recv.start], self.number[recv.stop])
        if recv.how != "copy":
            own = state.values[into]
            first, second = (incoming, own) if recv.how == "merge" and recv.peer < state.rank else (own, incoming)
            incoming = [self._add_symbolic_sums(a, b, state) for a, b in zip(first, second, strict=True)]
        state.values[into] = incoming

    def _add_symbolic_sums(self, a: SymbolicSum, b: SymbolicSum, state: _SymbolicRankState) -> SymbolicSum:
        if a.ranks & b.ranks:
            raise ScheduleError(
                f"rank {state.rank}, step {state.at}: the data of the ranks in bit mask {a.ranks & b.ranks:b} "
                "is added twice. Each rank must contribute to a sum exactly once."
            )
        form = self.forms.setdefault((a.form, b.form), len(self.states) + len(self.forms))
        return SymbolicSum(a.ranks | b.ranks, form)


def _validate_schedule_step(rank: int, step_index: int, step: ScheduleStep, size: int, count: int) -> None:
    """Validate the sends and receives in one step of a collective algorithm.

    Raise ScheduleError if a peer or index range is invalid, or if a receive overwrites data that is still in use.
    """
    where = f"rank {rank}, step {step_index}"
    for m in step.messages:
        if m.peer == rank or not 0 <= m.peer < size or not 0 <= m.start < m.stop <= count:
            raise ScheduleError(
                f"{where}: the message {m} must name another rank below {size} as its peer, "
                f"and a non-empty index range within the vector's {count} elements"
            )
    for i, recv in enumerate(step.recvs):
        busy = [] if recv.how == "merge" else list[Send | Recv](step.sends)
        busy += [r for r in step.recvs[:i] if recv.how == "copy" or r.how != recv.how]
        if any(m.start < recv.stop and recv.start < m.stop for m in busy):
            raise ScheduleError(
                f"{where}: {recv} overlaps another slice of {step}. "
                "A receive must not overwrite data that the same step still uses."
            )


def run_symbolically(
    schedule: CollectiveSchedule, size: int, count: int, segment: int, bounds: Sequence[int] = ()
) -> tuple[list[list[SymbolicSum]], list[int]]:
    """Run a collective algorithm without real data, tracking which ranks contribute to each vector element.

    Sends are not buffered: each waits for its matching receive.

    Returns:
        A pair (sums, edges). `edges` splits the vector at every message boundary and at `bounds`. `sums[r][i]`
            describes what rank r finally holds in the i-th interval.

    Raises:
        ScheduleError: If the schedule is malformed or deadlocks.
    """
    plans = [list_schedule_steps(schedule, rank, size, count, segment) for rank in range(size)]
    edges = {0, count, *bounds}
    for rank, steps in enumerate(plans):
        for number, step in enumerate(steps):
            _validate_schedule_step(rank, number, step, size, count)
            for message in step.messages:
                edges.add(message.start)
                edges.add(message.stop)
    order = sorted(edges)
    return _SymbolicCollectiveExecutor(plans, order).run(), order


def check_allreduce(schedule: CollectiveSchedule, size: int, count: int, segment: int) -> None:
    """Verify an allreduce algorithm: raise ScheduleError unless all ranks get the full sum, in the same order."""
    values, edges = run_symbolically(schedule, size, count, segment)
    for at, terms in zip(pairwise(edges), zip(*values, strict=True), strict=True):
        if terms[0].ranks != (1 << size) - 1 or len(set(terms)) != 1:
            raise ScheduleError(
                f"Incorrect allreduce algorithm: elements {at} must hold the same complete sum on all ranks, "
                f"but end as {set(terms)}"
            )
