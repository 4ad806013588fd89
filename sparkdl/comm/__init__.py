"""Communication between ranks: point-to-point messages, collectives and gradient compression. Independent of Spark."""

from typing import TYPE_CHECKING

from sparkdl._base.lazy import export_lazily

if TYPE_CHECKING:
    from sparkdl.comm.collectives import allgather, allreduce, barrier, broadcast, reduce_scatter
    from sparkdl.comm.transport.base import SendHandle, Transport
    from sparkdl.comm.transport.errors import CommError, Op
    from sparkdl.comm.transport.in_process import in_process_group
    from sparkdl.comm.transport.metered import MeteredTransport
    from sparkdl.comm.transport.options import TransportOptions

export_lazily(__name__)

__all__ = [
    "CommError",
    "MeteredTransport",
    "Op",
    "SendHandle",
    "Transport",
    "TransportOptions",
    "allgather",
    "allreduce",
    "barrier",
    "broadcast",
    "in_process_group",
    "reduce_scatter",
]
