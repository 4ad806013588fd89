"""Predict the duration of allreduce algorithms, with formulas and with a simulation to check them against.

A message of n bytes occupies its sender and receiver for alpha + n * beta seconds, where alpha is the latency and beta
the transfer time per byte. Reducing it takes the receiver another gamma seconds per byte (Hockney; Thakur, Rabenseifner
and Gropp 2005). A rank can send and receive at the same time. In the formulas, p is the number of ranks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from math import sqrt
from typing import NamedTuple

from sparkdl.comm.arena_allreduce import _choose_shared_buffer_bytes
from sparkdl.comm.schedules.base import CollectiveSchedule, list_schedule_steps
from sparkdl.comm.topology import RankPlacement
from sparkdl.core.interfaces import ScheduleStep


class LinkCost(NamedTuple):
    """Network speed in seconds: latency (alpha), time to transfer a byte (beta) and time to reduce a byte (gamma)."""

    alpha: float
    beta: float
    gamma: float


COPY = 0.8  # measured cost of a shared-memory copy, relative to beta

AllreduceCost = Callable[[int, float, LinkCost, float], float]
"""(size, bytes of the vector, link, bytes of a segment) -> seconds; `COSTS` has one for each name in `ALLREDUCE`."""


def star_allreduce_cost(p: int, n: float, link: LinkCost, segment: float = 0) -> float:
    """Predict the time of a star allreduce: 2 (p - 1)(alpha + n beta) + (p - 1) n gamma.

    p is the number of ranks, n the vector size in bytes and alpha the latency. beta and gamma are the seconds to
    transfer and to reduce one byte.
    """
    return (p - 1) * (2 * (link.alpha + n * link.beta) + n * link.gamma)


def tree_allreduce_cost(p: int, n: float, link: LinkCost, segment: float = 0) -> float:
    """Predict the time of a tree allreduce: 2 ceil(log2 p)(alpha + n beta) + ceil(log2 p) n gamma.

    p is the number of ranks, n the vector size in bytes and alpha the latency. beta and gamma are the seconds to
    transfer and to reduce one byte.
    """
    return (p - 1).bit_length() * (2 * (link.alpha + n * link.beta) + n * link.gamma)


def recursive_doubling_cost(p: int, n: float, link: LinkCost, segment: float = 0) -> float:
    """Predict the time of recursive doubling: log2 q (alpha + n beta + n gamma).

    q is the largest power of two <= p. If q < p, the extra ranks add one exchange.

    p is the number of ranks, n the vector size in bytes and alpha the latency. beta and gamma are the seconds to
    transfer and to reduce one byte.
    """
    doubling_s = (p.bit_length() - 1) * (link.alpha + n * (link.beta + link.gamma))
    return doubling_s + _estimate_non_power_of_two_cost(p, n, link)


def rabenseifner_cost(p: int, n: float, link: LinkCost, segment: float = 0) -> float:
    """Predict the time of Rabenseifner's allreduce: 2 log2 q alpha + (q - 1) / q n (2 beta + gamma).

    q is the largest power of two <= p. If q < p, the extra ranks add one exchange.

    p is the number of ranks, n the vector size in bytes and alpha the latency. beta and gamma are the seconds to
    transfer and to reduce one byte.
    """
    rounds = p.bit_length() - 1
    core = 2 * rounds * link.alpha + (1 - 0.5**rounds) * n * (2 * link.beta + link.gamma)
    return core + _estimate_non_power_of_two_cost(p, n, link)


def ring_allreduce_cost(p: int, n: float, link: LinkCost, segment: float = 0) -> float:
    """Predict the time of a ring allreduce: 2 (p - 1) alpha + (p - 1) / p n (2 beta + gamma).

    p is the number of ranks, n the vector size in bytes and alpha the latency. beta and gamma are the seconds to
    transfer and to reduce one byte.
    """
    return (p - 1) * (2 * link.alpha + n / p * (2 * link.beta + link.gamma))


def segmented_ring_cost(p: int, n: float, link: LinkCost, segment: float) -> float:
    """Predict the seconds that a pipelined ring allreduce of `n` bytes takes on `p` ranks.

    Each message of up to `segment` bytes pays the network latency. Overlap between messages is ignored.
    """
    parts = max(2, -(-n // (p * segment)))
    return ring_allreduce_cost(p, n, link._replace(alpha=parts * link.alpha))


def chain_allreduce_cost(p: int, n: float, link: LinkCost, segment: float) -> float:
    """Predict the time of a chain allreduce sent in s pieces: (p - 2 + s)(2 alpha + n / s (2 beta + gamma)).

    p is the number of ranks, n the vector size in bytes and alpha the latency. beta and gamma are the seconds to
    transfer and to reduce one byte.
    """
    s = max(1, -(-n // segment))
    return (p - 2 + s) * (2 * link.alpha + n / s * (2 * link.beta + link.gamma)) if p > 1 else 0.0


def hierarchical_allreduce_cost(
    hosts: RankPlacement, n: float, within: LinkCost, between: LinkCost, leaders: int = 1
) -> float:
    """Predict the seconds that an allreduce takes when it runs first within hosts and then between them.

    `leaders` is the number of ranks per host that communicate with other hosts. Within a host, a tree is assumed for
    one leader and a ring for several. The host with the most ranks determines that time. Between hosts, Rabenseifner's
    algorithm runs over one link per host.
    """
    k = max(map(len, hosts.ranks_by_host))
    inner = tree_allreduce_cost(k, n, within) if leaders == 1 else ring_allreduce_cost(k, n, within)
    shared = between._replace(gamma=between.gamma / leaders)
    return inner + rabenseifner_cost(len(hosts.ranks_by_host), n, shared)


def shared_memory_allreduce_cost(
    shared_memory_groups: RankPlacement, n: float, within: LinkCost, between: LinkCost, small_vector: bool = False
) -> float:
    """Predict the seconds that a shared-memory allreduce of `n` bytes takes.

    Let k be the ranks per host, alpha the latency, gamma the time to reduce a byte, and c the time to copy a byte
    (measured as 0.8 times the time to send it). A host takes 3 alpha + n ((2 k - 1) / k c + (k - 1) / k gamma), or
    alpha + n (c + (k - 1) gamma) for a `small_vector`. Between hosts, the time of Rabenseifner's allreduce is added:
    a host's ranks share one link, and pay its latency once for each staging buffer that the vector fills.
    """
    k = max(map(len, shared_memory_groups.ranks_by_host))
    if len(shared_memory_groups.ranks_by_host) == 1 and small_vector:
        return within.alpha + n * (COPY * within.beta + (k - 1) * within.gamma)
    inner = 3 * within.alpha + n * ((2 - 1 / k) * COPY * within.beta + (1 - 1 / k) * within.gamma)
    chunks = max(1, -(-n // _choose_shared_buffer_bytes(k)))
    shared = LinkCost(chunks * between.alpha, between.beta, between.gamma / shared_memory_groups.max_leaders_per_host)
    return inner + rabenseifner_cost(len(shared_memory_groups.ranks_by_host), n, shared)


COSTS: dict[str, AllreduceCost] = {
    "star": star_allreduce_cost,
    "tree": tree_allreduce_cost,
    "recursive_doubling": recursive_doubling_cost,
    "ring": ring_allreduce_cost,
    "segmented_ring": segmented_ring_cost,
    "chain": chain_allreduce_cost,
    "rabenseifner": rabenseifner_cost,
}


def choose_best_segment_bytes(p: int, n: float, link: LinkCost, least: float = 4096) -> float:
    """Return the message size in bytes that makes a pipelined chain allreduce fastest. `least` is a lower bound."""
    s = sqrt((p - 2) * n * (2 * link.beta + link.gamma) / (2 * link.alpha)) if p > 2 else 1.0
    return max(least, n / max(1.0, s))


def _estimate_non_power_of_two_cost(num_ranks: int, nbytes: float, link: LinkCost) -> float:
    return 0.0 if num_ranks & (num_ranks - 1) == 0 else 2 * (link.alpha + nbytes * link.beta) + nbytes * link.gamma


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
