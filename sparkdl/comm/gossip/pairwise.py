"""Asynchronous pairwise averaging (AD-PSGD; Lian et al. 2018, arXiv:1710.06952).

Active ranks start exchanges, and passive ranks serve them with one thread and transport per active rank. Passive ranks
never wait for a third rank, so there can be no deadlock.

Let x_a and x_p be the vectors that the active and the passive rank send. The active rank adds (x_p - x_a) / 2, and the
passive rank the exact negative, so concurrent training updates are not lost.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

import numpy as np

from sparkdl._base.fields import NATURAL, check_fields
from sparkdl.comm.transport.base import Transport
from sparkdl.core.gossip import Peers, compute_mixing_weight

DONE, REQUEST = 0, 1


@dataclass(frozen=True)
class BipartitePairing:
    """The pairing for asynchronous gossip: even (active) ranks contact random odd (passive) ranks.

    Args:
        seed: Seed for the choice of peers.
    """

    seed: int = field(default=0, metadata=NATURAL)

    def __post_init__(self) -> None:
        check_fields(self)

    def initiates_exchanges(self, rank: int) -> bool:
        """Return whether a rank starts gossip exchanges.

        Args:
            rank: Index of a worker.

        Returns:
            True for even ranks, which start exchanges. False for odd ranks, which only answer.
        """
        return rank % 2 == 0

    def peers(self, rank: int, size: int) -> range:
        """List the ranks with which a rank may average its model.

        Args:
            rank: Index of a worker.
            size: Number of ranks.

        Returns:
            All odd ranks for an even rank, and all even ranks for an odd rank.
        """
        return range(1 if self.initiates_exchanges(rank) else 0, size, 2)

    def draw_partner(self, step: int, rank: int, size: int) -> int | None:
        """Draw the random partner with which a rank averages its model in the given step.

        Args:
            step: Step number, which seeds the draw.
            rank: The rank that starts the exchange.
            size: Number of ranks.

        Returns:
            The partner's rank, or None if there is no other rank.
        """
        peers = self.peers(rank, size)
        return peers[int(np.random.default_rng((self.seed, step, rank)).integers(len(peers)))] if peers else None


def start_exchange(t: Transport, peer: int, mix: Callable[[Transport, Peers], None], tag: int = 0) -> None:
    """Ask a passive rank for an exchange, and take part in the exchange with `mix`."""
    t.isend(peer, tag, np.array([REQUEST])).wait()
    mix(t, Peers([peer], {peer: compute_mixing_weight(1, 1)}))
    # The passive rank must have finished too before this rank may enter a collective.
    t.recv(peer, tag, np.empty(1, np.int64))


def answer_exchange(t: Transport, peer: int, mix: Callable[[Transport, Peers], None], tag: int = 0) -> bool:
    """Wait for an active rank's request, and answer it with `mix`. Return False if that rank has finished."""
    t.recv(peer, tag, request := np.empty(1, np.int64))
    if request[0] == DONE:
        return False
    mix(t, Peers([peer], {peer: compute_mixing_weight(1, 1)}))
    t.isend(peer, tag, request).wait()
    return True


def notify_averaging_done(t: Transport, peer: int, tag: int = 0) -> None:
    """Notify a peer that this rank will send no more requests to average vectors.

    Args:
        t: This rank's transport.
        peer: The rank that answers this rank's requests with `answer_exchange`.
        tag: Message tag, which must match on all ranks.
    """
    t.isend(peer, tag, np.array([DONE])).wait()
