"""The driver's event loop for one launch of the workers."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from sparkdl._base.logs import inform
from sparkdl.backends.base import (
    DecommissionMonitor,
    LaunchHandle,
    ScheduledLaunchHandle,
    WorkerStartupProgress,
    get_job_error,
)
from sparkdl.backends.errors import InsufficientSlotsError
from sparkdl.comm import TransportOptions
from sparkdl.compiled import KernelStatus
from sparkdl.distributed.driver import supervisor
from sparkdl.distributed.driver.coordinator import GONE, Coordinator
from sparkdl.distributed.failure import LaunchFailure
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.state_parts import StatePartitionCollector, StatePartitioning
from sparkdl.train import TrainingLoop
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import ResourceUsage, ResourceUsageByRank
from sparkdl.train.state import StateSnapshot

log = logging.getLogger(__name__)

TICK_S = 0.05
EXIT_TICK_S = 0.005  # once every rank has disconnected, no message is in flight and the job is about to end
POLL_INTERVAL_S = 2.0  # interval for asking the backend whether the ranks have started
DECOMMISSION_POLL_S = 0.5
NOTICE_S = 20.0  # waiting this long for task slots is logged
REPEAT_S = 60.0  # interval at which that warning is repeated
MAX_TICK_S = 1.0  # cap on the time that one iteration of the event loop adds to the clock


class LaunchMonitor:
    """The driver's event loop while the workers run.

    Workers' reports are passed to the training loop and to a `Supervisor`, which decides when to stop or cancel the
    workers. `parts` says which rank stores which parameters, if the model is split across ranks. `pause` is called
    after each epoch. If `pause` returns True, the workers exit so that training can continue with another worker count.
    They also exit, after the current step, if one of their executors is being decommissioned. `on_epoch` receives each
    epoch's history record. `partial_timeout_s` limits the wait for further task slots once a worker has one.
    """

    def __init__(
        self,
        loop: TrainingLoop,
        coordinator: Coordinator,
        peers: LaunchHandle,
        options: TransportOptions,
        parts: StatePartitioning | None = None,
        pause: Callable[[], bool] = lambda: False,
        *,
        on_epoch: Callable[[Mapping[str, Any]], None] = lambda record: None,
        partial_timeout_s: float | None = None,
    ) -> None:
        self._loop, self._coordinator, self._peers = loop, coordinator, peers
        self._parts = None if parts is None else StatePartitionCollector(parts, loop.run)
        self._supervisor = supervisor.Supervisor(
            coordinator.size,
            options.timeout_s,
            options.connect_timeout_s,
            start_timeout_s=options.start_timeout_s,
            partial_timeout_s=partial_timeout_s,
        )
        self._scheduled = peers if isinstance(peers, ScheduledLaunchHandle) else None
        self._cancelled = self._had_competitor = False
        self._start_timeout_s = partial_timeout_s or options.start_timeout_s
        self._next_notice_s = NOTICE_S
        self._saved_counters = loop.run.get_progress_counters()  # from the last full state that rank 0 sent
        self._pause = pause
        self._on_epoch = on_epoch
        self._pause_reason: str | None = None  # reason for ending this launch but not the fit
        self._workers = loop.run.workers = ResourceUsageByRank(coordinator.size)
        self._job_over = False
        self._seconds, self._last_tick = 0.0, time.monotonic()
        self._next_poll_s = 0.0
        self._next_decommission_poll_s = 0.0
        self._ranks_that_trained: set[int] = set()

    def wait_for_completion(self) -> LaunchFailure | None:
        """Wait for the workers to exit and return their failure, or None. Exceptions from callbacks propagate.

        After a failure, the training state is the last one that rank 0 sent.
        """
        try:
            finish = self._process_worker_messages()
        except BaseException:
            self._loop.run.restore_counters(self._saved_counters)
            self._cancel_workers()
            raise
        if finish.failure is None:
            return None
        self._loop.run.restore_counters(self._saved_counters)
        if isinstance(finish.failure.error, InsufficientSlotsError) and self._had_competitor:
            return replace(finish.failure, transient=True)
        return replace(finish.failure, all_trained=len(self._ranks_that_trained) == self._coordinator.size)

    def _process_worker_messages(self) -> supervisor.FinishLaunch:
        """Handle worker messages, timeouts and failures until the workers' job ends, and return its outcome."""
        run = self._loop.run
        disconnected: set[int] = set()
        while True:
            tick_s = EXIT_TICK_S if len(disconnected) == self._coordinator.size else TICK_S
            report = self._coordinator.receive_next_report(tick_s)
            if report is not None and report.message.kind == GONE:
                disconnected.add(report.rank)
            if report is not None and self._parts is not None:
                report = self._parts.collect_rank_report(report)
            if report is not None:
                self._supervisor.record_rank_message(*report)
                self._handle_worker_message(*report)
            elif self._seconds >= self._next_poll_s:
                self._next_poll_s = self._seconds + POLL_INTERVAL_S
                self._poll_startup_or_repeat_cancel()
            elif not self._job_over and self._peers.done():
                self._job_over = True
                self._supervisor.record_job_end(get_job_error(self._peers))
            self._pause_if_decommissioned()
            stop_reason = self._pause_reason if run.stop_reason is None else run.stop_reason
            for action in self._supervisor.decide_next_actions(self._advance_timeout_clock(), stop_reason):
                if isinstance(action, supervisor.FinishLaunch):
                    return action
                self._perform_supervisor_action(action)
            if report is not None and report.message.kind in (MessageKind.STATE, MessageKind.EPOCH):
                self._loop.save_checkpoint_if_due()  # rank 0 has its answer and trains on

    def _pause_if_decommissioned(self) -> None:
        """Have the workers hand their state to the driver and exit, before one of their executors is taken away."""
        if self._seconds < self._next_decommission_poll_s or self._pause_reason or not self._supervisor.all_connected:
            return
        self._next_decommission_poll_s = self._seconds + DECOMMISSION_POLL_S
        if isinstance(self._peers, DecommissionMonitor) and (worker := self._peers.find_decommissioned_worker()):
            self._pause_reason = f"{worker} is being decommissioned"
            inform(log, "%s; the workers hand over their state and start again", self._pause_reason)

    def _poll_startup_or_repeat_cancel(self) -> None:
        """Ask the backend how many workers have started, and inform the supervisor."""
        if self._job_over:
            return
        if self._cancelled:
            self._peers.cancel()  # again, in case the job had not been submitted yet
        elif self._supervisor.all_connected:
            return
        else:
            progress = None if self._scheduled is None else self._scheduled.get_startup_progress()
            self._supervisor.record_startup_progress(progress)
            if self._scheduled is not None and progress is not None:
                self._had_competitor = self._had_competitor or self._scheduled.another_run_holds_task_slots()
                self._warn_of_partial_start(progress)
            elif self._supervisor.is_waiting_for_start and self._peers.running():
                self._supervisor.record_ranks_started()

    def _warn_of_partial_start(self, progress: WorkerStartupProgress) -> None:
        """Log periodically that some workers lack a task slot. The backend reports a job that is queued as a whole."""
        if self._seconds < self._next_notice_s or progress.queued or progress.started >= self._coordinator.size:
            return
        self._next_notice_s = self._seconds + REPEAT_S
        inform(
            log,
            "waiting for task slots: there are slots for only %d of %d workers, because executors are busy, lost, "
            "excluded or not yet granted. The wait ends after %g s without another slot "
            "(strategy.network.start_timeout_s). Add executors or lower training.workers.",
            progress.started,
            self._coordinator.size,
            self._start_timeout_s,
        )

    def _advance_timeout_clock(self) -> float:
        """Advance and return the clock used for worker timeouts, in seconds.

        Each call adds at most `MAX_TICK_S`, so a slow callback or a suspended driver does not cause a timeout.
        """
        before, self._last_tick = self._last_tick, time.monotonic()
        self._seconds += min(self._last_tick - before, MAX_TICK_S)
        return self._seconds

    def _handle_worker_message(self, rank: int, message: Message) -> None:
        """Apply a worker's progress message to the driver's training state, and call the training callbacks."""
        kind, data, loop = message.kind, message.data, self._loop
        if kind == MessageKind.HELLO:
            self._workers.places[rank] = f"{data['host']}, process {data['pid']}"
            if self._scheduled is not None and self._supervisor.all_connected:
                self._scheduled.mark_connected()
        elif kind == MessageKind.FETCH:  # a newer state cannot arrive without this rank
            values = loop.run.strategy_state[data["name"]][(*data["index"], ...)]
            self._coordinator.send(rank, kind, {}, {"values": values})
        elif kind == MessageKind.KERNELS:
            self._workers.record_numba_status(rank, KernelStatus(*(data[name] for name in KernelStatus._fields)))
        elif kind == MessageKind.USAGE:
            self._workers.record_usage(rank, ResourceUsage(**{name: data[name] for name in ResourceUsage._fields}))
            if data["profile"] is not None:
                loop.run.profile = Profile.from_dict(data["profile"])
        elif kind == MessageKind.STEPS:
            self._ranks_that_trained.add(rank)
            for step in data["steps"]:
                loop.record_reported_step(step["run"], step["logs"])
        elif kind in (MessageKind.STATE, MessageKind.EPOCH):
            loop.run.restore(StateSnapshot(message.arrays, data))
            self._saved_counters = loop.run.get_progress_counters()
            if kind == MessageKind.EPOCH:
                loop.record_finished_epoch(data["record"])
                self._on_epoch(data["record"])
                if self._pause():
                    self._pause_reason = "the fit goes on with other workers"
        elif kind == MessageKind.END and data["profile"] is not None and loop.profile is not None:
            loop.profile.merge(Profile.from_dict(data["profile"]))

    def _perform_supervisor_action(self, action: supervisor.Action) -> None:
        if isinstance(action, supervisor.SendToRankZero):
            self._coordinator.send(0, action.kind, action.data)
        elif isinstance(action, supervisor.AbortRanks):
            self._coordinator.abort(action.rank, action.reason)
        elif isinstance(action, supervisor.CancelJob):
            inform(log, "%s; cancelling their tasks", action.why)
            self._cancelled = True
            self._peers.cancel()

    def _cancel_workers(self) -> None:
        """Cancel the workers after an exception on the driver, and wait up to `GRACE_S` for them to exit."""
        self._coordinator.abort(None, "the driver has cancelled the fit")
        deadline = time.monotonic() + supervisor.GRACE_S
        while (self._supervisor.present or not self._job_over) and time.monotonic() < deadline:
            if not self._job_over:
                self._peers.cancel()  # repeatedly: the job may only just be starting
                self._job_over = self._peers.done()
            report = self._coordinator.receive_next_report(TICK_S)
            if report is not None and report.message.kind == GONE:
                self._supervisor.present.discard(report.rank)
