"""What all parts of a transport share: arrays, operations, and the errors by which communication fails."""

from __future__ import annotations

from typing import Any, Literal

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import SparkdlError

__all__ = [
    "NO_DATA",
    "Array",
    "CommError",
    "MessageMismatch",
    "Op",
    "OperationTimeout",
    "PeerAborted",
    "PeerLost",
    "RendezvousError",
]

Op = Literal["sum", "max"]

NO_DATA: Array = np.empty(0, np.uint8)


class CommError(SparkdlError):
    """Communication has failed. The transport is broken, and every later call raises the same error again.

    It happened on `rank`, in `operation` with `peer`, after `elapsed_s`. `culprit` is the rank that failed first, as
    far as is known: the one to look at, since `peer` may only have reported it.
    """

    def __init__(
        self,
        reason: str,
        *,
        rank: int,
        peer: int | None = None,
        operation: str = "",
        elapsed_s: float = 0.0,
        culprit: int | None = None,
    ) -> None:
        self.reason, self.rank, self.peer, self.operation = reason, rank, peer, operation
        self.elapsed_s, self.culprit = elapsed_s, peer if culprit is None else culprit
        where = f"rank {rank}" + (f", {operation}" if operation else "")
        super().__init__(f"{where}: {reason}" + (f", after {elapsed_s:.1f} s" if operation else ""))

    def __reduce__(self) -> tuple[Any, ...]:
        return _rebuild, (type(self), self.reason, self.rank, self.peer, self.operation, self.elapsed_s, self.culprit)


class PeerLost(CommError):
    """The peer's connection has ended, or it has shown no sign of life for `timeout_s`."""


class PeerAborted(CommError):
    """A peer has left because of a failure, its own or that of the culprit."""


class OperationTimeout(CommError):
    """The peer is alive, but the operation did not end within `operation_timeout_s`."""


class MessageMismatch(CommError):
    """The next message from the peer is not the one that this rank expects."""


class RendezvousError(CommError):
    """The ranks could not find, reach or authenticate one another."""


def _rebuild(
    kind: type[CommError],
    reason: str,
    rank: int,
    peer: int | None,
    operation: str,
    elapsed_s: float,
    culprit: int | None,
) -> CommError:
    return kind(reason, rank=rank, peer=peer, operation=operation, elapsed_s=elapsed_s, culprit=culprit)
