"""Communication errors and the types that all transport modules share."""

from __future__ import annotations

from functools import partial
from typing import Any, Literal

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import SparkdlError

Op = Literal["sum", "max"]

NO_DATA: Array = np.empty(0, np.uint8)


class CommError(SparkdlError):
    """Communication failed. The transport is unusable, and every later call raises the same error.

    Args:
        reason: Description of the failure.
        rank: Rank that raised the error.
        peer: Rank it was communicating with.
        operation: Description of the operation in progress.
        elapsed_s: Time spent in that operation.
        culprit: Rank that failed first, if known. Defaults to `peer`, which may only have relayed the failure.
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
        keywords = {name: getattr(self, name) for name in ("rank", "peer", "operation", "elapsed_s", "culprit")}
        return partial(type(self), **keywords), (self.reason,)


class PeerLost(CommError):
    """A peer closed its connection or sent no heartbeat for `timeout_s`."""


class PeerAborted(CommError):
    """A peer aborted because it or another rank failed."""


class OperationTimeout(CommError):
    """The peer is alive, but the operation did not end within `operation_timeout_s`."""


class MessageMismatch(CommError):
    """A received message has a different tag, dtype, length or sequence number than this rank expects."""


class RendezvousError(CommError):
    """The ranks could not find, reach or authenticate one another."""
