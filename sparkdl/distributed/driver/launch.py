"""The driver's side of one launch of workers: it passes their reports to callbacks and checkpoints."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable

from sparkdl.backends.base import Peers
from sparkdl.comm import TransportOptions
from sparkdl.distributed.driver.coordinator import GONE, Coordinator
from sparkdl.distributed.driver.supervisor import GRACE_S, Abort, Action, Cancel, Finish, SendMessage, Supervisor
from sparkdl.distributed.failure import Failure
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.state_parts import PartCollector, StateParts
from sparkdl.train import Loop, Profile
from sparkdl.train.profiling.usage import Usage, WorkerTable
from sparkdl.train.state import RunState

__all__ = ["Launch"]

log = logging.getLogger(__name__)

TICK_S = 0.05
LOOK_S = 2.0  # between two questions whether the ranks have been started
LONGEST_S = 1.0  # that one turn of the loop counts at most


class Launch:
    """One launch of workers: feeds what they report to a `Supervisor` and to the training loop, and acts for both.

    parts: how the run's state is spread over the ranks, where none holds all of it. pause: asked after each epoch, says
    whether the ranks shall end although the fit goes on.
    """

    def __init__(
        self,
        loop: Loop,
        coordinator: Coordinator,
        peers: Peers,
        options: TransportOptions,
        parts: StateParts | None = None,
        pause: Callable[[], bool] = lambda: False,
    ) -> None:
        self._loop, self._coordinator, self._peers = loop, coordinator, peers
        self._parts = None if parts is None else PartCollector(parts, loop.run)
        self._supervisor = Supervisor(coordinator.size, options.timeout_s, options.connect_timeout_s)
        self._whole = loop.run.counters()  # of the last whole state that rank 0 has sent
        self._pause = pause
        self._paused: str | None = None  # why the ranks shall end
        self._workers = loop.run.workers = WorkerTable(coordinator.size)
        self._job_over = False
        self._seconds, self._read = 0.0, time.monotonic()
        self._look_again = LOOK_S

    def follow(self) -> Failure | None:
        """Waits until the launch has ended, and returns why it failed, or None. Errors of callbacks are raised.

        After a failure the loop's run is at the last state that rank 0 has sent.
        """
        try:
            finish = self._listen()
        except BaseException:
            self._abandon()
            raise
        if finish.failure is not None:
            self._loop.run.count_from(self._whole)
        return finish.failure

    def _listen(self) -> Finish:
        """Receives reports and carries out the supervisor's actions, until one is to finish."""
        run = self._loop.run
        while True:
            report = self._coordinator.next(TICK_S)
            if report is not None and self._parts is not None:
                report = self._parts.take(report)
            if report is not None:
                self._supervisor.report(*report)
                self._pass_on(*report)
            elif self._supervisor.waiting and self._seconds >= self._look_again:
                self._look_again = self._seconds + LOOK_S
                if self._peers.running():
                    self._supervisor.started()
            elif not self._job_over and self._peers.done():
                self._job_over = True
                self._supervisor.job_ended(self._outcome())
            stop_reason = self._paused if run.stop_reason is None else run.stop_reason
            for action in self._supervisor.tick(self._clock(), stop_reason):
                if isinstance(action, Finish):
                    return action
                self._perform(action)
            if report is not None and report.message.kind in (MessageKind.STATE, MessageKind.EPOCH):
                self._loop.save()  # rank 0 has its answer and trains on

    def _clock(self) -> float:
        """Returns the seconds in which reports could be received: not those in a callback or while suspended."""
        before, self._read = self._read, time.monotonic()
        self._seconds += min(self._read - before, LONGEST_S)
        return self._seconds

    def _outcome(self) -> Exception | None:
        """Returns what the job, which has ended, raised."""
        try:
            self._peers.wait()
        except Exception as e:
            return e
        return None

    def _pass_on(self, rank: int, message: Message) -> None:
        """Updates the run and calls the callbacks, as if the steps of rank 0 had been made here."""
        kind, data, loop = message.kind, message.data, self._loop
        if kind == MessageKind.HELLO:
            self._workers.places[rank] = f"{data['host']}, process {data['pid']}"
        elif kind == MessageKind.USAGE:
            self._workers.note(rank, Usage(**{name: data[name] for name in Usage._fields}))
            if data["profile"] is not None:
                loop.run.profile = Profile.from_dict(data["profile"])
        elif kind == MessageKind.STEPS:
            for step in data["steps"]:
                loop.run.count_from(step["run"])
                loop.step_end(step["logs"])
        elif kind in (MessageKind.STATE, MessageKind.EPOCH):
            loop.run.restore(RunState(message.arrays, data))
            self._whole = loop.run.counters()
            if kind == MessageKind.EPOCH:
                loop.epoch_end(data["record"])
                self._paused = "the fit goes on with other workers" if self._pause() else None
        elif kind == MessageKind.END and data["profile"] is not None and loop.profile is not None:
            loop.profile.merge(Profile.from_dict(data["profile"]))

    def _perform(self, action: Action) -> None:
        if isinstance(action, SendMessage):
            self._coordinator.send(0, action.kind, action.data)
        elif isinstance(action, Abort):
            self._coordinator.abort(action.rank, action.reason)
        elif isinstance(action, Cancel):
            log.warning("%s; cancelling them", action.why)
            self._peers.cancel()

    def _abandon(self) -> None:
        """Ends the workers because the driver itself has failed, and waits for a limited time until they have ended."""
        self._coordinator.abort(None, "the driver has cancelled the fit")
        deadline = time.monotonic() + GRACE_S
        while (self._supervisor.present or not self._job_over) and time.monotonic() < deadline:
            if not self._job_over:
                self._peers.cancel()  # repeatedly: the job may only just be starting
                self._job_over = self._peers.done()
            report = self._coordinator.next(TICK_S)
            if report is not None and report.message.kind == GONE:
                self._supervisor.present.discard(report.rank)
