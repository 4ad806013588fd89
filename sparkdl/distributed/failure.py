"""Why a launch of workers failed: how each rank reports its failure, and how the driver finds the cause."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from typing_extensions import Self

from sparkdl import errors
from sparkdl.comm import CommError, PeerAborted, RendezvousError
from sparkdl.data import ShardMissing
from sparkdl.distributed.protocol.messages import Message
from sparkdl.errors import SparkdlError, TrainingError

__all__ = ["Evidence", "Failure", "RankFailure"]

TRACEBACK_CHARS = 16_384
# What Spark says of tasks that died with their process; anything else in a job that no rank reported is final.
LOST = (
    "ExecutorLostFailure",
    "Python worker exited unexpectedly",
    "Executor heartbeat",
    "FetchFailed",
    "ended with exit code",
)
UNREACHED = "cannot reach the driver"  # as `Link.to` says it, before which a rank cannot report


@dataclass(frozen=True)
class Failure:
    """Why a launch failed.

    error: for the user. transient: whether another launch may succeed. missing: whether a shard was not found.
    survivors: what ranks that were not at fault hold, by rank (`recovery`).
    """

    error: Exception
    transient: bool
    missing: bool = False
    survivors: Mapping[int, Message] = field(default_factory=dict)


@dataclass(frozen=True)
class RankFailure:
    """How one rank failed, as it reports it to the driver.

    own: whether the fault is its own. culprit: otherwise the rank because of which it failed, if it knows which.
    """

    kind: str
    text: str
    traceback: str = ""
    own: bool = True
    culprit: int | None = None
    missing: bool = False
    transient: bool = False

    @classmethod
    def of(cls, error: BaseException, size: int) -> Self:
        """Describes what a rank of a launch of `size` has raised."""
        culprit = error.culprit if isinstance(error, CommError) else None
        if culprit is not None:
            culprit %= size  # in further process groups, servers have numbers after the ranks
        if isinstance(error, PeerAborted) and not error.operation:
            culprit = None  # received from the driver, which names the first rank to report, not the one at fault
        # All ranks raise the same RendezvousError, also the one that the others could not reach.
        own = not isinstance(error, CommError) or (culprit == error.rank and not isinstance(error, RendezvousError))
        missing = isinstance(error, ShardMissing)
        return cls(
            kind=type(error).__name__,
            text=str(error),
            traceback="".join(traceback.format_exception(error))[-TRACEBACK_CHARS:],
            own=own,
            culprit=None if own else culprit,
            missing=missing,
            transient=missing or isinstance(error, OSError | MemoryError),
        )

    def to_dict(self) -> dict[str, Any]:
        """Returns the fields, as JSON has them."""
        return asdict(self)


@dataclass
class Evidence:
    """What the driver knows about a failing launch, by rank.

    hosts: where ranks run. failed: what they reported. lost: why a connection ended without a report.
    """

    hosts: dict[int, str] = field(default_factory=dict)
    failed: dict[int, RankFailure] = field(default_factory=dict)
    lost: dict[int, str] = field(default_factory=dict)

    def cause(self, job_error: Exception) -> Failure:
        """Returns a rank's own fault if there is one, else a lost rank, else the error of the job."""
        for rank, failure in self.failed.items():
            if failure.own:
                return self._own(rank, failure)
        if UNREACHED in str(job_error):  # the others were ended because of it; if none reached it, none ever will
            return Failure(job_error, transient=bool(self.hosts))
        blamed = [
            rank for rank, _ in Counter(f.culprit for f in self.failed.values()).most_common() if rank is not None
        ]
        lost = [rank for rank in blamed if rank not in self.failed] or list(self.lost) or blamed
        if lost:
            return Failure(self._lost(lost[0]), transient=True)
        transient = any(sign in f"{job_error} {job_error.__cause__}" for sign in LOST)
        first = next(iter(self.failed.values()), None)
        return Failure(job_error if first is None else TrainingError(first.text), transient or first is not None)

    def _own(self, rank: int, failure: RankFailure) -> Failure:
        cls = getattr(errors, failure.kind, None)
        if isinstance(cls, type) and issubclass(cls, SparkdlError):
            error: Exception = cls(failure.text)
        else:
            error = TrainingError(f"{self._name(rank)} failed: {failure.kind}: {failure.text}")
        error.add_note(f"On {self._name(rank)}:\n{failure.traceback}")
        return Failure(error, failure.transient, failure.missing)

    def _lost(self, rank: int) -> TrainingError:
        """The error for a rank that died or froze ("lost"), or that only the driver can still reach ("cut off")."""
        accounts = [f for f in self.failed.values() if f.culprit == rank]
        accounts.sort(key=lambda f: f.kind == PeerAborted.__name__)  # first those who noticed it themselves
        seen = accounts[0].text if accounts else None
        what = "cut off" if rank in self.failed else "lost"
        error = TrainingError(f"{self._name(rank)} was {what}: {self.lost.get(rank) or seen or 'it does not answer'}")
        if seen is not None:
            error.add_note(f"As another rank saw it: {seen}")
        return error

    def _name(self, rank: int) -> str:
        host = self.hosts.get(rank)
        return f"rank {rank}" if host is None else f"rank {rank} (host {host})"
