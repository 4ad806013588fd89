"""Checkers of gossip graphs, and one step of gossip as a trainer runs it."""

from __future__ import annotations

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.comm.collectives import allgatherv
from sparkdl.comm.gossip.base import Topology
from sparkdl.comm.gossip.exchange import Mixer
from sparkdl.comm.transport.base import Transport
from sparkdl.core.gossip import find_peers
from sparkdl.errors import InvalidValueError


def gossip_average(t: Transport, topology: Topology, vec: Array, step: int) -> None:
    """Average a vector with the neighbors' vectors, in place."""
    Mixer([vec]).mix(t, find_peers(topology, step, t.rank, t.size))


def spectral_gap(matrix: Array) -> float:
    """Compute the spectral gap of a mixing matrix. A larger gap means faster consensus."""
    moduli = np.sort(np.abs(np.linalg.eigvals(matrix)))
    return float(1 - moduli[-2]) if moduli.size > 1 else 1.0


def check_ranks_agree_on_topology(t: Transport, topology: Topology, step: int, tag: int = 0) -> None:
    """Check that all ranks use the same graph, so that a mismatch does not cause a timeout later."""
    local = topology(step, t.rank, t.size)
    all_targets = allgatherv(t, np.array(local.targets, np.int64), tag)
    senders = {rank for rank, targets in enumerate(all_targets) if t.rank in targets}
    if senders != {*local.sources}:
        raise InvalidValueError(
            f"rank {t.rank}, step {step}: {topology} expects messages from {sorted(local.sources)}, but "
            f"the senders are {sorted(senders)}. All ranks must have the same topology and seed."
        )
