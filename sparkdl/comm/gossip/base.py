"""The base class of gossip topologies: graphs that determine which ranks average their models with each other."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from sparkdl._base.fields import check_fields


class Neighbours(NamedTuple):
    """One rank's neighbors in one gossip step, without duplicates or the rank itself.

    Sorting by distance staggers the traffic, so that ranks do not all send to the same receiver simultaneously.

    Attributes:
        targets: The ranks to send to, sorted by the distance (peer - rank) mod size.
        sources: The ranks to receive from, sorted by the distance (rank - peer) mod size.
    """

    targets: tuple[int, ...]
    sources: tuple[int, ...]


class Topology(ABC):
    """Base class of gossip communication graphs. Subclasses are frozen dataclasses.

    Attributes:
        static: True if the graph is the same in every step.
        rotational: True if rank r's neighbors are those of rank 0, shifted by r.
    """

    static: ClassVar[bool] = True
    rotational: ClassVar[bool] = False

    def __post_init__(self) -> None:
        check_fields(self)

    @abstractmethod
    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        """Return the neighbors of `rank` among `size` ranks in the given step. Must be a pure function."""


def build_directed_neighbours(rank: int, size: int, targets: Iterable[int], sources: Iterable[int]) -> Neighbours:
    """Build a rank's sorted neighbor lists, dropping duplicates and the rank itself."""
    ahead = sorted({*targets} - {rank}, key=lambda peer: (peer - rank) % size)
    behind = sorted({*sources} - {rank}, key=lambda peer: (rank - peer) % size)
    return Neighbours(tuple(ahead), tuple(behind))


def build_undirected_neighbours(rank: int, size: int, peers: Iterable[int]) -> Neighbours:
    """Build a rank's gossip neighbor lists so that it both sends to and receives from each peer."""
    both = tuple(peers)
    return build_directed_neighbours(rank, size, both, both)
