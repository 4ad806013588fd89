"""Decentralized (gossip) averaging: topologies, mixing weights and exchanges between neighbors."""

from __future__ import annotations

from sparkdl.comm.gossip.base import Neighbours, Topology
from sparkdl.comm.gossip.mixing import (
    compressed_mix,
    compressed_mix_init,
    consensus_distance,
    mix,
    push_sum_mix,
)
from sparkdl.comm.gossip.pairwise import Bipartite, end_requests, request_average, serve_average
from sparkdl.comm.gossip.topologies import (
    TOPOLOGIES,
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
from sparkdl.comm.gossip.weights import (
    WeightRule,
    Weights,
    check_agreement,
    check_topology,
    mixing_matrix,
    mixing_weights,
    spectral_gap,
)

__all__ = [
    "TOPOLOGIES",
    "Bipartite",
    "Exponential",
    "Full",
    "Hierarchical",
    "Neighbours",
    "OnePeerExponential",
    "RandomOut",
    "RandomPairs",
    "Ring",
    "Star",
    "Topology",
    "Torus",
    "WeightRule",
    "Weights",
    "check_agreement",
    "check_topology",
    "compressed_mix",
    "compressed_mix_init",
    "consensus_distance",
    "end_requests",
    "mix",
    "mixing_matrix",
    "mixing_weights",
    "push_sum_mix",
    "request_average",
    "serve_average",
    "spectral_gap",
]
