"""A state machine, without I/O or a clock, that decides when the workers' job has ended or must be cancelled."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from sparkdl.backends.base import WorkerStartupProgress
from sparkdl.backends.errors import InsufficientSlotsError
from sparkdl.distributed.driver.coordinator import GONE
from sparkdl.distributed.failure import FailureEvidence, LaunchFailure, RankFailure
from sparkdl.distributed.protocol.messages import Message, MessageKind

SETTLE_S = 2.0  # time for a job to finish after all of its ranks have exited
WRITE_S = 3600.0  # time for a task to write its shard before it connects
GRACE_S = 10.0  # time, beyond the heartbeat timeout, for all ranks to exit after one has failed


class SendToRankZero(NamedTuple):
    """An instruction for the driver to send a message to rank 0."""

    kind: MessageKind
    data: Mapping[str, Any]


class AbortRanks(NamedTuple):
    """Notify all ranks that `rank` has failed, or that the driver has given up if it is None."""

    rank: int | None
    reason: str


class CancelJob(NamedTuple):
    """An instruction for the driver to cancel the job that runs the workers."""

    why: str


class FinishLaunch(NamedTuple):
    """An instruction for the driver to stop monitoring the workers. `failure` is None if they succeeded."""

    failure: LaunchFailure | None


Action = SendToRankZero | AbortRanks | CancelJob | FinishLaunch


@dataclass
class _LaunchEventTimes:
    """When the driver first saw the workers start, connect, fail and finish. None for events still to come."""

    started: float | None = None
    connected: float | None = None
    trouble: float | None = None
    all_ended: float | None = None
    job_ended: float | None = None


class Supervisor:
    """State machine that detects worker failures and timeouts in one launch of the workers.

    Its methods record events, and `decide_next_actions` returns the actions that the driver must take.

    Args:
        size: Number of ranks.
        timeout_s: After a failure, ranks have this time plus `GRACE_S` to exit before the job is cancelled.
        connect_timeout_s: If ranks start together, each must connect within this time of the first. In any case they
            must connect within twice this time once all are running.
        start_timeout_s: If ranks start one by one, the launch is cancelled after this time without progress.
        partial_timeout_s: Replaces `start_timeout_s` once a rank has started, if it is given.
    """

    def __init__(
        self,
        size: int,
        timeout_s: float,
        connect_timeout_s: float,
        *,
        start_timeout_s: float = 180.0,
        partial_timeout_s: float | None = None,
    ) -> None:
        self.present: set[int] = set()  # ranks whose connections are open
        self._size, self._connect_timeout_s = size, connect_timeout_s
        self._patience_s = timeout_s + GRACE_S
        self._evidence = FailureEvidence()
        self._survivors: dict[int, Message] = {}
        self._ended: set[int] = set()
        self._first_failure: AbortRanks | None = None  # the first failure
        self._cancelled = False
        self._job_error: Exception | None = None
        self._job_over = False
        self._running = False
        self._answer_due = False
        self._stop_sent = False
        self._since = _LaunchEventTimes()
        self._start_timeout_s = start_timeout_s
        self._partial_timeout_s = partial_timeout_s or start_timeout_s
        self._progress: WorkerStartupProgress | None = None  # None if all ranks start together
        self._stalled: InsufficientSlotsError | None = None

    def record_rank_message(self, rank: int, message: Message) -> None:
        """Update a rank's status from its message, or from the notice that its connection has ended."""
        kind, data = message.kind, message.data
        if kind == MessageKind.HELLO:
            self._evidence.hosts[rank] = f"{data['host']}, process {data['pid']}"
            self.present.add(rank)
            self._since.started = None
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
            self._first_failure = self._first_failure or AbortRanks(
                rank, f"rank {rank} failed: {failure.kind}: {failure.text}"
            )
        elif kind == GONE:
            self.present.discard(rank)
            if rank not in self._ended and rank not in self._evidence.failed:
                self._mark_rank_lost(rank, data["reason"])

    @property
    def is_waiting_for_start(self) -> bool:
        """Whether no rank is known to have started yet."""
        return not self._running and not self._evidence.hosts

    def record_ranks_started(self) -> None:
        """Record that all ranks are running, although they may not have connected yet."""
        self._running = True

    @property
    def all_connected(self) -> bool:
        """Whether every rank has connected, even if some have left since."""
        return len(self._evidence.hosts) == self._size

    def record_startup_progress(self, progress: WorkerStartupProgress | None) -> None:
        """Record how many worker tasks Spark has started, or None if they start together.

        Any change resets the startup timeout.
        """
        if progress != self._progress:
            self._progress, self._since.started = progress, None

    def record_job_end(self, error: Exception | None) -> None:
        """Record that the backend's job has ended, with its exception if it failed."""
        self._job_over, self._job_error = True, error

    def decide_next_actions(self, now: float, stop_reason: str | None) -> list[Action]:
        """Check the timeouts and return what the driver must do next, such as reply, abort the ranks or finish.

        `now` is the time in seconds on any clock. Pass `stop_reason` to stop training.
        """
        if self._progress is None:
            self._mark_unconnected_ranks_lost(now)
        elif cancellation := self._check_start_timeout(now, self._progress, stop_reason is not None):
            return cancellation
        actions = [*self._build_ack_or_stop_messages(stop_reason), *self._decide_actions_after_failure(now)]
        if self._job_over:
            return [*actions, *self._decide_actions_after_job_end(now, stop_reason is not None)]
        return [*actions, *self._cancel_job_if_lingering(now)]

    def _mark_rank_lost(self, rank: int, reason: str) -> None:
        self._evidence.lost.setdefault(rank, reason)
        self._first_failure = self._first_failure or AbortRanks(rank, f"rank {rank} failed: {reason}")

    def _check_start_timeout(self, now: float, progress: WorkerStartupProgress, stopping: bool) -> list[Action]:
        """Enforce the start timeout, and release the task slots if only some of the ranks have started."""
        if self.all_connected or self._first_failure is not None or self._cancelled or self._job_over:
            return []
        if self._since.started is None or progress.queued:
            self._since.started = now
        connected = len(self._evidence.hosts)
        started = max(progress.started, connected)
        slot_s = self._partial_timeout_s if started else self._start_timeout_s
        limit_s = slot_s if started < self._size else 2 * self._connect_timeout_s
        if progress.writes_shards and started > connected:
            limit_s = max(limit_s, WRITE_S)
        if not stopping and now - self._since.started <= limit_s:
            return []
        if not stopping and started >= self._size:
            self._give_up_unconnected_ranks(limit_s, "its start")
            return []
        reason = f"Only {started} of {self._size} workers got a task slot within {limit_s:g} s"
        reason = "The fit was stopped before all workers had started" if stopping else reason
        self._stalled, self._cancelled = InsufficientSlotsError(reason, started), True
        return [AbortRanks(None, reason), CancelJob(reason)]

    def _mark_unconnected_ranks_lost(self, now: float) -> None:
        if self._first_failure is not None or self.is_waiting_for_start:
            return
        if not self._evidence.hosts:
            if self._since.started is None:
                self._since.started = now
            if now - self._since.started > 2 * self._connect_timeout_s:
                self._give_up_unconnected_ranks(2 * self._connect_timeout_s, "its start")
            return
        if self._since.connected is None:
            self._since.connected = now
        if now - self._since.connected > self._connect_timeout_s:
            self._give_up_unconnected_ranks(self._connect_timeout_s, "the first")

    def _give_up_unconnected_ranks(self, limit_s: float, since: str) -> None:
        for rank in sorted({*range(self._size)} - {*self._evidence.hosts}):
            self._mark_rank_lost(rank, f"it has not connected within {limit_s:g} s of {since}")

    def _build_ack_or_stop_messages(self, stop_reason: str | None) -> list[Action]:
        """Build the messages for rank 0: an acknowledgement of its state snapshot, or else a new stop request."""
        if self._answer_due:
            self._answer_due, self._stop_sent = False, stop_reason is not None
            return [SendToRankZero(MessageKind.GO, {"stop": stop_reason})]
        if stop_reason is not None and not self._stop_sent and 0 in self.present:
            self._stop_sent = True
            return [SendToRankZero(MessageKind.STOP, {"stop": stop_reason})]
        return []

    def _decide_actions_after_failure(self, now: float) -> list[Action]:
        """Notify all ranks of the first failure, and cancel the job if they do not exit in time."""
        if self._first_failure is None or self._cancelled:
            return []
        if self._since.trouble is None:
            self._since.trouble = now
            return [self._first_failure]
        known = {*self._evidence.failed, *self._evidence.lost, *self._ended}
        if self._job_over or now - self._since.trouble <= (SETTLE_S if len(known) == self._size else self._patience_s):
            return []
        self._cancelled = True
        return [CancelJob("workers have not ended after a failure")]

    def _decide_actions_after_job_end(self, now: float, stopping: bool) -> list[Action]:
        """After the workers' job has ended, return the action that reports its success or failure.

        Return no action while open connections may still deliver reports, up to a timeout.
        """
        if self._since.job_ended is None:
            self._since.job_ended = now
        patience_s = SETTLE_S if stopping else self._patience_s  # a fit that is to end needs no survivors
        if self.present and now - self._since.job_ended < patience_s:
            return []
        if self._stalled is not None:
            return [FinishLaunch(LaunchFailure(self._stalled, transient=False))]
        if self._job_error is None or len(self._ended) == self._size:  # or was cancelled after its work
            return [FinishLaunch(None)]
        return [FinishLaunch(replace(self._evidence.find_root_cause(self._job_error), survivors=self._survivors))]

    def _cancel_job_if_lingering(self, now: float) -> list[Action]:
        """Cancel a job that keeps running after all ranks have finished, as on a hung executor."""
        if len(self._ended) < self._size:
            return []
        if self._since.all_ended is None:
            self._since.all_ended = now
        waited_s = now - self._since.all_ended
        if waited_s >= GRACE_S and not self._cancelled:
            self._cancelled = True
            return [CancelJob("all workers are done, but their tasks do not end")]
        return [FinishLaunch(None)] if waited_s >= 3 * GRACE_S else []
