"""Compute and validate the weights with which ranks average their neighbors' vectors in gossip training."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.gossip.base import Topology
from sparkdl.core.gossip import find_peers
from sparkdl.errors import InvalidValueError

WeightRule = Literal["metropolis", "column"]
"""metropolis: W_ij = 1 / max(d_i, d_j), d counting the rank itself, and W_ii the remainder: doubly stochastic for
undirected graphs, and for directed ones in which all ranks have d - 1 sources and d - 1 targets. column: W_ij = 1 / d_j
with d_j - 1 targets: column stochastic for any graph."""


class MixingWeights(NamedTuple):
    """The weights with which one rank averages its own and its neighbors' vectors in a gossip step.

    Attributes:
        own: The weight of the rank's own vector.
        sources: The weight of each received vector, in the order of `Neighbours.sources`.
    """

    own: float
    sources: tuple[float, ...]


def mixing_weights(
    topology: Topology, step: int, rank: int, size: int, rule: WeightRule = "metropolis"
) -> MixingWeights:
    """Compute one rank's averaging weights for a gossip step.

    Args:
        topology: The communication graph.
        step: The gossip step, which selects the graph.
        rank: The receiving rank.
        size: Number of ranks.
        rule: "metropolis" for doubly stochastic weights, or "column" for push-sum weights.

    Returns:
        The weights of the rank's own vector and of its sources.
    """
    peers = find_peers(topology, step, rank, size)
    if rule == "column":
        own, *shares = (1 / (1 + len(topology(step, each, size).targets)) for each in (rank, *peers.weights))
        return MixingWeights(own, tuple(shares))
    return MixingWeights(1 - sum(peers.weights.values()), tuple(peers.weights.values()))


def mixing_matrix(topology: Topology, size: int, step: int = 0, rule: WeightRule = "metropolis") -> Array:
    """Build the mixing matrix of one gossip step.

    Args:
        topology: The communication graph.
        size: Number of ranks.
        step: The gossip step, which selects the graph.
        rule: "metropolis" for doubly stochastic weights, or "column" for push-sum weights.

    Returns:
        The matrix W (size, size) in which W[i, j] is the weight that rank i gives to rank j's vector.
    """
    matrix = np.zeros((size, size))
    for rank in range(size):
        own, sources = mixing_weights(topology, step, rank, size, rule)
        matrix[rank, rank] = own
        matrix[rank, list(topology(step, rank, size).sources)] = sources
    return matrix


def check_topology(topology: Topology, size: int, steps: Iterable[int] = (0,), rule: WeightRule = "metropolis") -> None:
    """Check that a topology's sends and receives match and that its weights preserve the mean.

    Args:
        topology: The communication graph.
        size: Number of ranks.
        steps: The gossip steps to check.
        rule: "metropolis" for doubly stochastic weights, or "column" for push-sum weights.

    Raises:
        ValueError: If the topology is invalid. The message names the ranks involved.
    """
    for step in steps:
        where = f"{topology} of {size} ranks, step {step}"
        neighbours = [topology(step, rank, size) for rank in range(size)]
        for rank, (targets, sources) in enumerate(neighbours):
            for peers in (targets, sources):
                if len(peers) != len({*peers} - {rank}) or not {*peers} <= set(range(size)):
                    raise InvalidValueError(
                        f"{where}: the neighbours {peers} of rank {rank} must be other ranks, each once"
                    )
            for target in targets:
                if rank not in neighbours[target].sources:
                    raise InvalidValueError(
                        f"{where}: rank {rank} sends to rank {target}, which does not expect it. "
                        "A gossip topology must list each sender among the receiver's sources."
                    )
            for source in sources:
                if rank not in neighbours[source].targets:
                    raise InvalidValueError(
                        f"{where}: rank {rank} expects rank {source}, which does not send to it. "
                        "A gossip topology must list each receiver among the sender's targets."
                    )
        matrix = mixing_matrix(topology, size, step, rule)
        for axis, sums in enumerate((matrix.sum(axis=1), matrix.sum(axis=0))):
            wrong = np.flatnonzero(np.abs(sums - 1) > 1e-12)
            if wrong.size and (axis or rule == "metropolis"):
                rank, kind = wrong[0], ("row", "column")[axis]
                raise InvalidValueError(
                    f"{where}, {rule} weights: the {kind} of rank {rank} sums to {sums[rank]:.6g}, not 1. "
                    "Use push-sum for a graph whose gossip mixing matrix is not doubly stochastic."
                )
        if (matrix < -1e-15).any():
            raise InvalidValueError(f"{where}, {rule} weights: the mixing matrix must not have negative entries")
