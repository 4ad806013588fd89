"""Decentralized (gossip) averaging: topologies, mixing weights and exchanges between neighbors."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.comm.gossip.base import Neighbours, Topology
    from sparkdl.comm.gossip.mixing import (
        compressed_gossip_average,
        consensus_distance,
        gossip_average,
        init_compressed_gossip_state,
        push_sum_average,
    )
    from sparkdl.comm.gossip.pairwise import (
        BipartitePairing,
        notify_averaging_done,
        request_average,
        serve_averaging_request,
    )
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
        MixingWeights,
        WeightRule,
        check_ranks_agree_on_topology,
        check_topology,
        mixing_matrix,
        mixing_weights,
        spectral_gap,
    )

export_lazily(__name__)

__all__ = [
    "TOPOLOGIES",
    "BipartitePairing",
    "Exponential",
    "Full",
    "Hierarchical",
    "MixingWeights",
    "Neighbours",
    "OnePeerExponential",
    "RandomOut",
    "RandomPairs",
    "Ring",
    "Star",
    "Topology",
    "Torus",
    "WeightRule",
    "check_ranks_agree_on_topology",
    "check_topology",
    "compressed_gossip_average",
    "consensus_distance",
    "gossip_average",
    "init_compressed_gossip_state",
    "mixing_matrix",
    "mixing_weights",
    "notify_averaging_done",
    "push_sum_average",
    "request_average",
    "serve_averaging_request",
    "spectral_gap",
]
