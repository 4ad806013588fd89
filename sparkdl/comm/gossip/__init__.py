"""Decentralized (gossip) averaging: topologies, mixing weights and exchanges between neighbors."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.comm.gossip.base import Topology
    from sparkdl.comm.gossip.topologies import (
        Exponential,
        Full,
        Hierarchical,
        OnePeerExponential,
        RandomOut,
        RandomPairs,
        Ring,
        Star,
        Torus,
    )

export_lazily(__name__)

__all__ = [
    "Exponential",
    "Full",
    "Hierarchical",
    "OnePeerExponential",
    "RandomOut",
    "RandomPairs",
    "Ring",
    "Star",
    "Topology",
    "Torus",
]
