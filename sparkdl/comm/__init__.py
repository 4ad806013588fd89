"""Communication between ranks: point-to-point messages, collectives and gradient compression. Independent of Spark."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.comm.chooser import AllReducer
    from sparkdl.comm.collectives import (
        Reduction,
        allgather,
        allgatherv,
        allreduce,
        alltoallv,
        barrier,
        broadcast,
        chain_allreduce,
        hierarchical_allreduce,
        rabenseifner_allreduce,
        recursive_doubling_allreduce,
        reduce,
        reduce_scatter,
        ring_allreduce,
        segmented_ring_allreduce,
        shared_memory_allreduce,
        star_allreduce,
        tree_allreduce,
    )
    from sparkdl.comm.rendezvous import AllGather, connect
    from sparkdl.comm.topology import RankPlacement
    from sparkdl.comm.transport.base import SendHandle, Transport
    from sparkdl.comm.transport.errors import (
        CommError,
        MessageMismatch,
        Op,
        OperationTimeout,
        PeerAborted,
        PeerLost,
        RendezvousError,
    )
    from sparkdl.comm.transport.in_process import in_process_group
    from sparkdl.comm.transport.metered import MeteredTransport
    from sparkdl.comm.transport.options import TransportOptions
    from sparkdl.core.ring_allreduce import chunk_bounds

export_lazily(__name__)

__all__ = [
    "AllGather",
    "AllReducer",
    "CommError",
    "MessageMismatch",
    "MeteredTransport",
    "Op",
    "OperationTimeout",
    "PeerAborted",
    "PeerLost",
    "RankPlacement",
    "Reduction",
    "RendezvousError",
    "SendHandle",
    "Transport",
    "TransportOptions",
    "allgather",
    "allgatherv",
    "allreduce",
    "alltoallv",
    "barrier",
    "broadcast",
    "chain_allreduce",
    "chunk_bounds",
    "connect",
    "hierarchical_allreduce",
    "in_process_group",
    "rabenseifner_allreduce",
    "recursive_doubling_allreduce",
    "reduce",
    "reduce_scatter",
    "ring_allreduce",
    "segmented_ring_allreduce",
    "shared_memory_allreduce",
    "star_allreduce",
    "tree_allreduce",
]
