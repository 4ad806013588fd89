"""Built-in gossip topologies: ring, torus, star, complete, exponential, random and hierarchical graphs."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import lru_cache
from math import isqrt
from typing import ClassVar, Literal

import numpy as np

from sparkdl._base.fields import COUNT, NATURAL
from sparkdl.comm.gossip.base import Neighbours, Topology, build_directed_neighbours, build_undirected_neighbours


@dataclass(frozen=True)
class Ring(Topology):
    """A gossip topology in which each rank averages with its neighbors on a ring.

    Args:
        direction: Send to the next rank ("right"), the previous rank ("left") or "both".
    """

    rotational: ClassVar[bool] = True
    direction: Literal["both", "left", "right"] = "both"

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        right, left = (rank + 1) % size, (rank - 1) % size
        if self.direction == "both":
            return build_undirected_neighbours(rank, size, (left, right))
        to, source = (right, left) if self.direction == "right" else (left, right)
        return build_directed_neighbours(rank, size, (to,), (source,))


@dataclass(frozen=True)
class Torus(Topology):
    """A gossip topology in which each rank averages with its neighbors on a 2-D grid that wraps around.

    The grid is as square as possible. A prime number of ranks gives a ring.
    """

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        rows = next(r for r in range(isqrt(size), 0, -1) if size % r == 0)
        columns = size // rows
        row, column = divmod(rank, columns)
        beside = ((row, (column + 1) % columns), (row, (column - 1) % columns))
        above = (((row + 1) % rows, column), ((row - 1) % rows, column))
        return build_undirected_neighbours(rank, size, (r * columns + c for r, c in beside + above))


@dataclass(frozen=True)
class Star(Topology):
    """A gossip topology in which every rank averages with rank 0."""

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        return build_undirected_neighbours(rank, size, (0,) if rank else range(size))


@dataclass(frozen=True)
class Full(Topology):
    """A gossip topology in which every rank averages with all other ranks."""

    rotational: ClassVar[bool] = True

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        return build_undirected_neighbours(rank, size, range(size))


@dataclass(frozen=True)
class Exponential(Topology):
    """A gossip topology in which each rank sends to the ranks 1, 2, 4, ... ahead of it.

    P ranks send log2 P messages each. For even P the spectral gap is 2 / (1 + log2 P) (Ying et al. 2021,
    arXiv:2110.13363).
    """

    rotational: ClassVar[bool] = True

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        shifts = [1 << k for k in range((size - 1).bit_length())]
        return build_directed_neighbours(
            rank, size, ((rank + s) % size for s in shifts), ((rank - s) % size for s in shifts)
        )


@dataclass(frozen=True)
class OnePeerExponential(Topology):
    """A gossip topology in which each rank sends to one peer per step: 1, 2, 4, ... ranks ahead, in rotation.

    If the rank count P is a power of two, log2 P steps give the exact mean (Assran et al. 2019, arXiv:1811.10792).
    """

    rotational: ClassVar[bool] = True
    static: ClassVar[bool] = False

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        shift = 1 << step % max(1, (size - 1).bit_length())
        return build_directed_neighbours(rank, size, ((rank + shift) % size,), ((rank - shift) % size,))


@dataclass(frozen=True)
class RandomPairs(Topology):
    """A gossip topology that pairs the ranks randomly in each step. With an odd count, one rank is idle.

    Args:
        seed: Seed for the pairing, the same on all ranks.
    """

    static: ClassVar[bool] = False
    seed: int = field(default=0, metadata=NATURAL)

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        partner = _draw_partners(self.seed, step, size)[rank]
        return build_undirected_neighbours(rank, size, (partner,))


@dataclass(frozen=True)
class RandomOut(Topology):
    """A gossip topology in which each rank sends to random peers.

    A rank may receive more or fewer messages than it sends, so averaging requires the push-sum algorithm.

    Args:
        out: Number of targets per rank and step.
        seed: Seed for the choice of targets, the same on all ranks.
    """

    static: ClassVar[bool] = False
    out: int = field(default=1, metadata=COUNT)
    seed: int = field(default=0, metadata=NATURAL)

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        targets = _draw_destination_ranks(self.seed, step, size, min(self.out, size - 1))
        sources = _find_sender_ranks(self.seed, step, size, len(targets[rank]))[rank]
        return build_directed_neighbours(rank, size, targets[rank], sources)


@dataclass(frozen=True)
class Hierarchical(Topology):
    """A gossip topology that alternates full averaging within groups with a ring exchange between groups.

    Between groups, the i-th rank of each group exchanges with the i-th ranks of the two adjacent groups.

    Args:
        group: Number of consecutive ranks per group.
        inner: Number of steps within groups before each step between groups.
    """

    static: ClassVar[bool] = False
    group: int = field(default=4, metadata=COUNT)
    inner: int = field(default=1, metadata=COUNT)

    def __call__(self, step: int, rank: int, size: int) -> Neighbours:
        own, local_rank = divmod(rank, self.group)
        if step % (self.inner + 1) < self.inner:
            return build_undirected_neighbours(rank, size, range(own * self.group, min(size, (own + 1) * self.group)))
        groups = -(-(size - local_rank) // self.group)  # the last group may be too small to take part
        return build_undirected_neighbours(rank, size, ((own + s) % groups * self.group + local_rank for s in (-1, 1)))


TOPOLOGIES: dict[str, type[Topology]] = {
    "ring": Ring,
    "torus": Torus,
    "star": Star,
    "full": Full,
    "exponential": Exponential,
    "one_peer_exponential": OnePeerExponential,
    "random_pairs": RandomPairs,
    "random_out": RandomOut,
    "hierarchical": Hierarchical,
}
"""Topology classes by configuration name."""


@lru_cache(maxsize=64)
def _draw_partners(seed: int, step: int, size: int) -> tuple[int, ...]:
    """Draw a random partner for each rank. An unpaired rank is its own partner."""
    order = np.random.default_rng((seed, step)).permutation(size).tolist()
    partners = list(range(size))
    for a, b in zip(order[::2], order[1::2], strict=False):
        partners[a], partners[b] = b, a
    return tuple(partners)


@lru_cache(maxsize=64)
def _draw_destination_ranks(seed: int, step: int, size: int, out_degree: int) -> tuple[tuple[int, ...], ...]:
    rng = np.random.default_rng((seed, step))
    # Shifts of 1 to size - 1 exclude the rank itself.
    if not out_degree:
        return ((),) * size
    shifts = [rng.choice(size - 1, out_degree, replace=False).tolist() for _ in range(size)]
    return tuple(tuple((rank + 1 + s) % size for s in own) for rank, own in enumerate(shifts))


@lru_cache(maxsize=64)
def _find_sender_ranks(seed: int, step: int, size: int, out_degree: int) -> tuple[tuple[int, ...], ...]:
    sources: list[list[int]] = [[] for _ in range(size)]
    for rank, row in enumerate(_draw_destination_ranks(seed, step, size, out_degree)):
        for target in row:
            sources[target].append(rank)
    return tuple(map(tuple, sources))
