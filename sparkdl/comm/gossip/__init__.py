"""Decentralized (gossip) averaging: topologies, mixing weights and exchanges between neighbors."""

from __future__ import annotations

from sparkdl.comm.gossip.base import Neighbours, Topology
from sparkdl.comm.gossip.mixing import (
    compressed_mix,
    consensus_distance,
    init_compressed_gossip_state,
    mix,
    push_sum_mix,
)
from sparkdl.comm.gossip.pairwise import Bipartite, finish_averaging_requests, request_average, serve_averaging_request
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
    check_ranks_agree_on_topology,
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
    "check_ranks_agree_on_topology",
    "check_topology",
    "compressed_mix",
    "consensus_distance",
    "finish_averaging_requests",
    "init_compressed_gossip_state",
    "mix",
    "mixing_matrix",
    "mixing_weights",
    "push_sum_mix",
    "request_average",
    "serve_averaging_request",
    "spectral_gap",
]
