"""Decides when a launch of workers is over, and what to do about failures: a state machine without I/O or a clock."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from sparkdl.distributed.driver.coordinator import GONE
from sparkdl.distributed.failure import Evidence, Failure, RankFailure
from sparkdl.distributed.protocol.messages import Message, MessageKind

__all__ = ["GRACE_S", "SETTLE_S", "Abort", "Action", "Cancel", "Finish", "SendMessage", "Supervisor"]

SETTLE_S = 2.0  # for a job to end by itself after all of its ranks have
GRACE_S = 10.0  # for all ranks to leave by themselves after one has failed, on top of the time-out


class SendMessage(NamedTuple):
    """Send a message to rank 0."""

    kind: MessageKind
    data: Mapping[str, Any]


class Abort(NamedTuple):
    """Notify all ranks that one of them has failed."""

    rank: int
    reason: str


class Cancel(NamedTuple):
    """End the job."""

    why: str


class Finish(NamedTuple):
    """The launch is over; failure is None where all went well."""

    failure: Failure | None


Action = SendMessage | Abort | Cancel | Finish


@dataclass
class _Since:
    """Times at which `tick` first found a condition true; None: it has not been."""

    started: float | None = None
    connected: float | None = None
    trouble: float | None = None
    all_ended: float | None = None
    job_ended: float | None = None


class Supervisor:
    """Supervises a launch of `size` ranks. Methods take events; `tick` returns the actions that are due.

    timeout_s: after a failure, the ranks have this time and GRACE_S to end by themselves. connect_timeout_s: a rank
    that has not connected this long after the first one counts as lost, since all start together; where none has, twice
    this long after they were started.
    """

    def __init__(self, size: int, timeout_s: float, connect_timeout_s: float) -> None:
        self.present: set[int] = set()  # ranks whose connections are open
        self._size, self._connect_timeout_s = size, connect_timeout_s
        self._patience_s = timeout_s + GRACE_S
        self._evidence = Evidence()
        self._survivors: dict[int, Message] = {}
        self._ended: set[int] = set()
        self._trouble: Abort | None = None  # the first failure
        self._cancelled = False
        self._job_error: Exception | None = None
        self._job_over = False
        self._running = False
        self._answer_due = False
        self._stop_sent = False
        self._since = _Since()

    def report(self, rank: int, message: Message) -> None:
        """Takes a report of a rank, or the news that its connection has ended."""
        kind, data = message.kind, message.data
        if kind == MessageKind.HELLO:
            self._evidence.hosts[rank] = f"{data['host']}, process {data['pid']}"
            self.present.add(rank)
        elif kind in (MessageKind.STATE, MessageKind.EPOCH):
            self._answer_due = True
        elif kind == MessageKind.END:
            self._ended.add(rank)
        elif kind == MessageKind.SURVIVOR:
            self._survivors[rank] = message
        elif kind == MessageKind.FAILED:
            failure = RankFailure(**data)
            if self._cancelled:  # a consequence of the cancellation, not a cause
                failure = replace(failure, own=False, culprit=None)
            self._evidence.failed[rank] = failure
            self._trouble = self._trouble or Abort(rank, f"rank {rank} failed: {failure.kind}: {failure.text}")
        elif kind == GONE:
            self.present.discard(rank)
            if rank not in self._ended and rank not in self._evidence.failed:
                self._lose(rank, data["reason"])

    @property
    def waiting(self) -> bool:
        """Whether nothing is known of any rank yet, not even that they were started."""
        return not self._running and not self._evidence.hosts

    def started(self) -> None:
        """Takes the news that all ranks run, whether they have connected or not."""
        self._running = True

    def job_ended(self, error: Exception | None) -> None:
        """Takes the news that the job has ended, and what it raised."""
        self._job_over, self._job_error = True, error

    def tick(self, now: float, stop_reason: str | None) -> list[Action]:
        """Returns the actions due at `now`, seconds on any clock. stop_reason: why the driver wants the fit to end."""
        self._find_absent(now)
        actions = [*self._answers(stop_reason), *self._on_trouble(now)]
        if self._job_over:
            return [*actions, *self._on_job_over(now, stop_reason is not None)]
        return [*actions, *self._on_all_ended(now)]

    def _lose(self, rank: int, reason: str) -> None:
        self._evidence.lost.setdefault(rank, reason)
        self._trouble = self._trouble or Abort(rank, f"rank {rank} failed: {reason}")

    def _find_absent(self, now: float) -> None:
        hosts = self._evidence.hosts
        if self._trouble is not None or self.waiting:
            return
        if not hosts:
            if self._since.started is None:
                self._since.started = now
            if now - self._since.started > 2 * self._connect_timeout_s:
                for rank in range(self._size):
                    self._lose(rank, f"it has not connected within {2 * self._connect_timeout_s:g} s of its start")
            return
        if self._since.connected is None:
            self._since.connected = now
        if now - self._since.connected > self._connect_timeout_s:
            for rank in sorted({*range(self._size)} - {*hosts}):
                self._lose(rank, f"it has not connected within {self._connect_timeout_s:g} s of the first")

    def _answers(self, stop_reason: str | None) -> list[Action]:
        """The answer to a state, if one is due. A request to stop between two states is sent at once."""
        if self._answer_due:
            self._answer_due, self._stop_sent = False, stop_reason is not None
            return [SendMessage(MessageKind.GO, {"stop": stop_reason})]
        if stop_reason is not None and not self._stop_sent and 0 in self.present:
            self._stop_sent = True
            return [SendMessage(MessageKind.STOP, {"stop": stop_reason})]
        return []

    def _on_trouble(self, now: float) -> list[Action]:
        """Notifies all ranks of the first failure; some may be waiting for the driver. Cancels a job that lingers."""
        if self._trouble is None or self._cancelled:
            return []
        if self._since.trouble is None:
            self._since.trouble = now
            return [self._trouble]
        known = {*self._evidence.failed, *self._evidence.lost, *self._ended}
        if self._job_over or now - self._since.trouble <= (SETTLE_S if len(known) == self._size else self._patience_s):
            return []
        self._cancelled = True
        return [Cancel("workers have not ended after a failure")]

    def _on_job_over(self, now: float, stopping: bool) -> list[Action]:
        """Finishes once all connections have ended, so that no report is missed."""
        if self._since.job_ended is None:
            self._since.job_ended = now
        patience_s = SETTLE_S if stopping else self._patience_s  # a fit that is to end needs no survivors
        if self.present and now - self._since.job_ended < patience_s:
            return []
        if self._job_error is None or len(self._ended) == self._size:  # or was cancelled after its work
            return [Finish(None)]
        return [Finish(replace(self._evidence.cause(self._job_error), survivors=self._survivors))]

    def _on_all_ended(self, now: float) -> list[Action]:
        """Cancels a job that does not end although all its ranks have, as on a frozen executor."""
        if len(self._ended) < self._size:
            return []
        if self._since.all_ended is None:
            self._since.all_ended = now
        waited_s = now - self._since.all_ended
        if waited_s >= GRACE_S and not self._cancelled:
            self._cancelled = True
            return [Cancel("all workers are done, but their tasks do not end")]
        return [Finish(None)] if waited_s >= 3 * GRACE_S else []
