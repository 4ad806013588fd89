"""Decide, without I/O or a clock, which worker holds which shard and computes which share next."""

from __future__ import annotations

import functools
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median_low

from sparkdl.distributed.pool.protocol import Work

COPIES = 2  # holders per shard, and shards per worker
REMEMBERED = 3  # durations whose median predicts the next one
UNKNOWN_S = 1.0  # predicted duration before any has been measured
LATE = 1.25  # work is duplicated if waiting for it would take this many times as long as repeating it
OWN_BIAS = 1.1  # near ties go to a shard's first holder, so that equal workers do not take each other's shares
LEAST_S = 1e-3  # shorter durations are noise


@dataclass(eq=False)
class Member:
    """What the scheduler knows about a connected worker.

    Attributes:
        rank: Its place in the pool, which a successor takes over.
        executor: Identifies the workers that are likely to be lost together.
        shards: The shards that it holds.
        work: What it is computing, if anything.
        since: When it received that work, or the request to copy a part of a shard.
        durations: Its latest durations in seconds, by kind of work.
    """

    rank: int
    executor: object = None
    shards: set[int] = field(default_factory=set)
    work: Work | None = None
    since: float = 0.0
    durations: dict[str, deque[float]] = field(default_factory=dict)

    def predict_s(self, kind: str, default_s: float) -> float:
        """Predict how long this worker takes for one piece of work."""
        return max(LEAST_S, median_low(self.durations.get(kind) or [default_s]))


class WorkQueue:
    """Hands out shares to the workers that hold their rows, and accepts one result for each.

    A worker takes its next share from the shard whose holders would finish last. Holders form a ring, so the load of a
    slow worker spreads beyond its neighbors. With `duplicates`, a share that is late is also given to an idle holder.

    Attributes:
        shares: The shares in each shard.
        holders: The workers that hold each shard.
    """

    def __init__(self, duplicates: bool) -> None:
        self.shares: Sequence[Sequence[int]] = ()
        self.holders: dict[int, list[Member]] = defaultdict(list)
        self._duplicates = duplicates
        self._kind = ""
        self._waiting: dict[int, deque[Work]] = defaultdict(deque)  # by share
        self._running: dict[Work, list[Member]] = {}  # without a result so far

    @property
    def is_empty(self) -> bool:
        """Whether all work has a result."""
        return not self._running and not any(self._waiting.values())

    def submit(self, works: Iterable[Work]) -> None:
        """Queue work of one kind."""
        for work in works:
            self._kind = work.kind
            self._waiting[work.share].append(work)

    def add_holder(self, member: Member, shard: int) -> None:
        """Record that a worker holds a shard."""
        member.shards.add(shard)
        self.holders[shard].append(member)

    def remove(self, member: Member) -> None:
        """Forget a lost worker, and queue its work again unless another worker has it too."""
        for shard in member.shards:
            self.holders[shard].remove(member)
        work = member.work
        if work is not None and work in self._running:
            self._running[work].remove(member)
            if not self._running[work]:
                del self._running[work]
                self._waiting[work.share].appendleft(work)

    def assign(self, member: Member, now: float) -> Work | None:
        """Choose and record the next work of an idle worker. Return None if it should wait."""
        own_s = member.predict_s(self._kind, UNKNOWN_S)
        list_late = functools.cache(lambda shard: self._list_late_work(shard, own_s, now))

        @functools.cache
        def count_backlog(shard: int) -> int:
            return sum(len(self._waiting[share]) for share in self.shares[shard]) + len(list_late(shard))

        def estimate_finish_s(shard: int) -> float:
            """Return when a shard would be finished if each holder divided its time among its unfinished shards."""
            load = float(count_backlog(shard))
            rate = 0.0
            for holder in self.holders[shard]:
                busy_s = now - holder.since if holder.work else 0.0
                seconds = max(holder.predict_s(self._kind, own_s), busy_s)
                fraction = 1 / sum(count_backlog(each) > 0 for each in holder.shards)
                rate += fraction / seconds
                if holder.work:
                    load += fraction * (1 - busy_s / seconds)
            return load / rate * (OWN_BIAS if self.holders[shard][0] is member else 1.0)

        unfinished = [shard for shard in sorted(member.shards) if count_backlog(shard)]
        if not unfinished:
            return None
        shard = max(unfinished, key=estimate_finish_s)
        queues = [queue for share in self.shares[shard] if (queue := self._waiting[share])]
        work = min(queues, key=lambda queue: queue[0]).popleft() if queues else list_late(shard)[0]
        self._running.setdefault(work, []).append(member)
        member.work = work
        member.since = now
        return work

    def finish(self, member: Member, now: float) -> bool:
        """Record that a worker has answered. Return whether its result is the first, and so counts."""
        work = member.work
        assert work is not None
        member.work = None
        member.durations.setdefault(work.kind, deque(maxlen=REMEMBERED)).append(now - member.since)
        return self._running.pop(work, None) is not None

    def _list_late_work(self, shard: int, own_s: float, now: float) -> list[Work]:
        """List the running work on a shard that a worker who needs `own_s` seconds for it should repeat."""
        if not self._duplicates:
            return []

        def is_late(work: Work) -> bool:
            # Work that is overdue is expected to take as long again as it is overdue.
            ends = (member.since + member.predict_s(work.kind, own_s) for member in self._running[work])
            return all(abs(end - now) > LATE * own_s for end in ends)

        running = {holder.work for holder in self.holders[shard] if holder.work in self._running}
        return sorted(work for work in running if work and work.share in self.shares[shard] and is_late(work))


def plan_copies(held: Mapping[Member, Collection[int]], shards: int) -> list[tuple[int, Member]]:
    """Return the (shard, receiver) pairs that give every shard two holders and every worker two shards.

    `held` lists the shards that each worker has or is receiving. A shard's holders are on different executors if there
    are several. Workers that common shards already link are paired last, so that the holders form one ring.
    """
    own = {member: set(each) for member, each in held.items()}
    holders = [{member for member in own if shard in own[member]} for shard in range(shards)]
    copies = []

    def add(shard: int, member: Member) -> None:
        own[member].add(shard)
        holders[shard].add(member)
        copies.append((shard, member))

    for shard in range(shards):
        executors = {member.executor for member in holders[shard]}
        elsewhere = [member for member in own if member.executor not in executors]
        if len(executors) >= COPIES or (len(holders[shard]) >= COPIES and not elsewhere):
            continue
        linked = set(holders[shard])
        frontier = list(linked)
        while frontier:
            neighbors = {other for each in own[frontier.pop()] for other in holders[each]} - linked
            linked |= neighbors
            frontier += neighbors
        free = elsewhere or [member for member in own if member not in holders[shard]]
        costs = {member: (len(own[member]), member in linked, (member.rank - shard) % len(own)) for member in free}
        if costs:
            add(shard, min(costs, key=costs.__getitem__))
    for member in own:
        while len(own[member]) < min(COPIES, shards):
            add(min(set(range(shards)) - own[member], key=lambda shard: (len(holders[shard]), shard)), member)
    return copies
