"""Point-to-point transports between threads, over TCP and through shared memory."""

from typing import TYPE_CHECKING

from sparkdl.lazy import export_lazily

if TYPE_CHECKING:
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

export_lazily(__name__)

__all__ = [
    "CommError",
    "MessageMismatch",
    "MeteredTransport",
    "Op",
    "OperationTimeout",
    "PeerAborted",
    "PeerLost",
    "RendezvousError",
    "SendHandle",
    "Transport",
    "TransportOptions",
    "in_process_group",
]
