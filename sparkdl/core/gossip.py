"""Gossip, or decentralized SGD: each worker trains its own copy of the weights, and mixes it with a few neighbors'.

    w_i <- w_i - lr opt( g_i / n_i )            in every step, on worker i alone
    w_i <- w_i + sum_j W_ij (w_j - w_i)         after every `period` steps, over the neighbors j of worker i

If each row and each column of W sums to 1, with W_ii as the remainder, mixing keeps the mean of all copies and moves
every copy toward that mean. No exchange waits for all workers. The mean at the end is the trained model (Lian et al.
2017, arXiv:1705.09056). `sparkdl.comm.gossip` has the topologies, and two variants with another mix: push-sum and
compressed gossip.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.core.interfaces import ComputeGradient, Exchange, Stats, Topology, Transport, Update


def step(
    compute_gradient: ComputeGradient, update: Update[Stats], exchange: Exchange, t: int, period: int, mixes_first: bool
) -> Stats:
    """Take this worker's local step number `t`, counted from 0.

    `exchange` calls `find_peers` and `mix`. The exchange follows the update, unless `mixes_first` is set.
    """
    gradient = compute_gradient()
    is_due = (t + 1) % period == 0
    if is_due and mixes_first:
        exchange()
    stats = update(gradient)
    if is_due and not mixes_first:
        exchange()
    return stats


def compute_mixing_weight(degree: int, peer_degree: int) -> float:
    """Return the Metropolis weight W_ij of two neighbors. A worker's degree is the number of workers that it sends to.

    This rule keeps the mean if all edges go both ways, or if all workers have equally many targets and sources.
    """
    return 1 / (1 + max(degree, peer_degree))


class Peers(NamedTuple):
    """One rank's neighbors in a gossip exchange: the ranks it sends to, and the mixing weight of each sender."""

    targets: Sequence[int]
    weights: Mapping[int, float]


def find_peers(topology: Topology, turn: int, rank: int, size: int) -> Peers:
    """Return a rank's peers in exchange number `turn`.

    In the default topology, a rank sends to the rank that is 1, 2, 4, ... places ahead in turn, so each W_ij is 1/2.
    """
    targets, sources = topology(turn, rank, size)
    degrees = {source: len(topology(turn, source, size)[0]) for source in sources}
    return Peers(targets, {source: compute_mixing_weight(len(targets), degrees[source]) for source in sources})


Unpack = Callable[[int, Array], AbstractContextManager[Iterable[tuple[Array, Array, Array]]]]
"""Decode a source's message into one triple for the weights, and one for each vector of optimizer state that is mixed.

A triple holds w_i to change, w_j, which may be overwritten, and the value of w_i to subtract. For the weights, that is
the value that was sent, because an earlier source may have changed w_i since. The context locks w_i against updates.
"""


def mix(transport: Transport, peers: Peers, messages: Mapping[int, Array], unpack: Unpack, tag: int = 0) -> None:
    """Send this worker's weights to its targets, and move them toward the weights of each source, in place.

    Args:
        transport: This worker's connections.
        peers: The result of `find_peers`.
        messages: For each peer, a copy of w_i from before the exchange. The copy may be rounded to 16 bits.
        unpack: Pairs a received message with the vectors that it changes.
        tag: Message tag, which must match on all ranks.
    """
    sends = [transport.isend(target, tag, messages[target]) for target in peers.targets]
    for source, weight in peers.weights.items():
        incoming = np.empty_like(messages[source])
        transport.recv(source, tag, incoming)
        with unpack(source, incoming) as vectors:
            for w, theirs, sent in vectors:
                # w_i += W_ij (w_j - w_i), without temporary vectors.
                theirs -= sent
                theirs *= weight
                w += theirs
    for send in sends:
        send.wait()
