"""Predict the duration of allreduce algorithms with formulas.

A message of n bytes occupies its sender and receiver for alpha + n * beta seconds, where alpha is the latency and beta
the transfer time per byte. Reducing it takes the receiver another gamma seconds per byte (Hockney; Thakur, Rabenseifner
and Gropp 2005). A rank can send and receive at the same time. In the formulas, p is the number of ranks.
"""

from __future__ import annotations

from collections.abc import Callable
from math import sqrt
from typing import NamedTuple

from sparkdl.comm.arena_allreduce import _choose_shared_buffer_bytes
from sparkdl.comm.topology import RankPlacement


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
