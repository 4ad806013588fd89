"""Failure reports of ranks, and the driver's search for their root cause."""

from __future__ import annotations

import traceback
from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any, Self

from sparkdl import errors
from sparkdl.backends.errors import DriverUnreachableError, WorkerExitError
from sparkdl.comm import CommError
from sparkdl.comm.descriptors import find_descriptor_error
from sparkdl.comm.transport.errors import PeerAborted, RendezvousError
from sparkdl.data.shards.shard import ShardMissing
from sparkdl.distributed.protocol.messages import Message
from sparkdl.errors import ConfigError, SparkdlError, TrainingError

TRACEBACK_CHARS = 16_384
# Spark's messages for a task that died with its process. Other job errors that no rank reported are permanent.
LOST = (
    "ExecutorLostFailure",
    "Python worker exited unexpectedly",
    "Executor heartbeat",
    "FetchFailed",
)


@dataclass(frozen=True)
class LaunchFailure:
    """The root cause of a failed attempt to run the workers.

    Attributes:
        error: Exception to show to the user.
        transient: Whether another launch may succeed.
        missing: Whether a rank did not find its shard.
        survivors: State reported by the ranks that were not at fault.
        unreachable: Whether the ranks could not connect to each other or to the driver, as behind a firewall.
        all_trained: Whether every rank had completed a step.
    """

    error: Exception
    transient: bool
    missing: bool = False
    survivors: Mapping[int, Message] = field(default_factory=dict)
    unreachable: bool = field(default=False, kw_only=True)
    all_trained: bool = field(default=False, kw_only=True)


@dataclass(frozen=True)
class RankFailure:
    """A rank's report of its exception.

    `own` is True if the failure originated on this rank. Otherwise `culprit` is the rank that caused it, if known.
    """

    kind: str
    text: str
    traceback: str = ""
    own: bool = True
    culprit: int | None = None
    missing: bool = False
    transient: bool = False

    @classmethod
    def from_exception(cls, error: BaseException, size: int) -> Self:
        """Describe an exception raised by one of `size` ranks."""
        trace = "".join(traceback.format_exception(error))[-TRACEBACK_CHARS:]
        if (limit_error := find_descriptor_error(error)) is not None:
            return cls(ConfigError.__name__, str(limit_error), trace)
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
            traceback=trace,
            own=own,
            culprit=None if own else culprit,
            missing=missing,
            transient=missing or isinstance(error, OSError | MemoryError),
        )

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-serializable dict."""
        return asdict(self)


@dataclass
class FailureEvidence:
    """The error reports and lost connections from which the driver determines why the workers failed.

    Attributes:
        hosts: Host and process of each connected rank.
        failed: Failure report of each rank that sent one.
        lost: Reason for each connection that ended without a report.
    """

    hosts: dict[int, str] = field(default_factory=dict)
    failed: dict[int, RankFailure] = field(default_factory=dict)
    lost: dict[int, str] = field(default_factory=dict)

    def find_root_cause(self, job_error: Exception) -> LaunchFailure:
        """Find the root cause: a rank's own exception, otherwise a lost rank, otherwise the job's error."""
        # A rank's own server thread also aborts when it loses a peer, so such a report is the weakest evidence.
        for rank, failure in sorted(self.failed.items(), key=lambda item: item[1].kind == PeerAborted.__name__):
            if failure.own and not (failure.kind == PeerAborted.__name__ and self.lost):
                return self._reconstruct_worker_exception(rank, failure)
        if isinstance(job_error, DriverUnreachableError):  # if no rank reached the driver, a restart will not help
            return LaunchFailure(job_error, transient=bool(self.hosts), unreachable=True)
        unreachable = any(failure.kind == RendezvousError.__name__ for failure in self.failed.values())
        by_blame = Counter(f.culprit for f in self.failed.values()).most_common()
        blamed = [rank for rank, _ in by_blame if rank is not None]
        lost = [rank for rank in blamed if rank not in self.failed] or list(self.lost) or blamed
        if lost:
            return LaunchFailure(self._build_lost_rank_error(lost[0]), transient=True, unreachable=unreachable)
        if first := next(iter(self.failed.values()), None):
            return LaunchFailure(TrainingError(first.text), transient=True, unreachable=unreachable)
        crashed = any(sign in f"{job_error} {job_error.__cause__}" for sign in LOST)
        return LaunchFailure(job_error, transient=crashed or isinstance(job_error, WorkerExitError))

    def _reconstruct_worker_exception(self, rank: int, failure: RankFailure) -> LaunchFailure:
        cls = getattr(errors, failure.kind, None)
        if isinstance(cls, type) and issubclass(cls, SparkdlError):
            error: Exception = cls(failure.text)
        else:
            error = TrainingError(f"{self._describe_rank(rank)} failed: {failure.kind}: {failure.text}")
        error.add_note(f"On {self._describe_rank(rank)}:\n{failure.traceback}")
        return LaunchFailure(error, failure.transient, failure.missing)

    def _build_lost_rank_error(self, rank: int) -> TrainingError:
        """Build the error for a rank that died or hung ("lost") or that only the driver can reach ("cut off")."""
        reports = [f for f in self.failed.values() if f.culprit == rank]
        reports.sort(key=lambda f: f.kind == PeerAborted.__name__)  # first-hand reports first
        report = reports[0].text if reports else None
        status = "cut off" if rank in self.failed else "lost"
        error = TrainingError(
            f"{self._describe_rank(rank)} was {status}: {self.lost.get(rank) or report or 'it does not answer'}"
        )
        if report is not None:
            error.add_note(f"Reported by another rank: {report}")
        return error

    def _describe_rank(self, rank: int) -> str:
        host = self.hosts.get(rank)
        return f"rank {rank}" if host is None else f"rank {rank} (host {host})"
