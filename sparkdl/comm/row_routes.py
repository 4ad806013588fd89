"""A sparse all-to-all: matrix rows are sent between the ranks that need them and their owners, along a butterfly.

Each rank talks to at most log2(size) + 1 peers. Requests for the same row are merged at every hop, so a popular row
crosses each link once. The first hops stay within a host, as far as the placement allows.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.topology import RankPlacement
from sparkdl.comm.transport.base import Transport


class _Hop(NamedTuple):
    """An exchange with `peer`, to which this rank passes the rows of each owner r for which `passes[r]` is true."""

    peer: int
    passes: Array


@lru_cache(maxsize=256)
def _list_hops(rank: int, hosts: tuple[str, ...]) -> list[_Hop]:
    """List a rank's exchanges. Beyond a power of two, ranks pair up as in `NonPowerOfTwoSchedule`."""
    size = len(hosts)
    ranks = [each for host in RankPlacement.from_host_names(hosts).ranks_by_host for each in host]
    places = np.argsort(ranks)
    place = int(places[rank])
    folded = 2 * (size - (1 << (size.bit_length() - 1)))
    nothing = np.zeros(size, np.bool_)
    if place < folded and place % 2 == 0:
        return [_Hop(ranks[place + 1], ~nothing), _Hop(ranks[place + 1], nothing)]
    members = ranks[1:folded:2] + ranks[folded:]
    corners = np.where(places < folded, places // 2, places - folded // 2)  # of the hypercube, by owner
    corner = int(corners[rank])
    bits = [1 << k for k in range(len(members).bit_length() - 1)]
    hops = [_Hop(members[corner ^ bit], (corners ^ corner) & bit > 0) for bit in bits]
    if place < folded:
        return [_Hop(ranks[place - 1], nothing), *hops, _Hop(ranks[place - 1], places == place - 1)]
    return hops


class _Leg(NamedTuple):
    """The rows of one hop, as positions in the sorted lists of rows before the hop and after it."""

    peer: int
    passed: Array
    kept: Array
    kept_after: Array
    received_after: Array
    count_after: int


class RowRoutes:
    """The routes of one step's rows. All ranks construct it together, and then make the same calls.

    Args:
        t: This rank's transport.
        rows: Sorted, distinct int64 numbers of the rows that this rank needs.
        find_owners: Maps row numbers to the ranks that own them.

    Attributes:
        requested: Sorted numbers of this rank's own rows that any rank needs.
    """

    def __init__(self, t: Transport, rows: Array, find_owners: Callable[[Array], Array]) -> None:
        self._t = t
        self._legs = []
        for peer, passes in _list_hops(t.rank, t.hosts):
            leaves = passes[find_owners(rows)]
            passed = np.flatnonzero(leaves)
            kept = np.flatnonzero(~leaves)
            (count,) = self._swap(peer, np.array([len(passed)]), 1)
            both = np.concatenate((rows[kept], self._swap(peer, rows[passed], count)))
            rows, after = np.unique(both, return_inverse=True)
            self._legs.append(_Leg(peer, passed, kept, after[: len(kept)], after[len(kept) :], len(rows)))
        self.requested = rows

    def fetch(self, values: Array) -> Array:
        """Given the values (len(requested), D) of this rank's own rows, return those (len(rows), D) that it needs."""
        for leg in reversed(self._legs):
            before = np.empty((len(leg.passed) + len(leg.kept), values.shape[1]), values.dtype)
            before[leg.passed] = self._swap(leg.peer, values.take(leg.received_after, axis=0), len(leg.passed))
            before[leg.kept] = values.take(leg.kept_after, axis=0)
            values = before
        return values

    def sum_at_owners(self, values: Array) -> Array:
        """Given this rank's terms (len(rows), D), return the sums (len(requested), D) for its own rows."""
        for leg in self._legs:
            after = np.zeros((leg.count_after, values.shape[1]), values.dtype)
            after[leg.kept_after] = values.take(leg.kept, axis=0)
            received = self._swap(leg.peer, values.take(leg.passed, axis=0), len(leg.received_after))
            with np.errstate(over="ignore", invalid="ignore"):
                received += after.take(leg.received_after, axis=0)
            after[leg.received_after] = received
            values = after
        return values

    def _swap(self, peer: int, outgoing: Array, count: int) -> Array:
        """Send rows to a peer, and return the `count` rows that it sends."""
        incoming = np.empty((count, *outgoing.shape[1:]), outgoing.dtype)
        pending = self._t.isend(peer, 0, outgoing.reshape(-1))
        self._t.recv(peer, 0, incoming.reshape(-1))
        pending.wait()
        return incoming
