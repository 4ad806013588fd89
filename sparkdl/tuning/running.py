"""The trials of a search side by side: who runs next, what has come of whom, and how it all ends."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Mapping
from typing import Any

from sparkdl.errors import TrainingError
from sparkdl.samplers import Finished, NextTrial, Trial
from sparkdl.train import INTERRUPTED
from sparkdl.train.callbacks.monitor import MonitorMode, direction
from sparkdl.train.interrupt import stop_on_interrupt
from sparkdl.tuning.journal import Journal, TrialRecord, ranked
from sparkdl.tuning.slots import TrialSlots
from sparkdl.tuning.trial_job import Outcome

__all__ = ["TrialRun"]

log = logging.getLogger(__name__)

LOOK_S = 0.2  # between two looks of the main thread, which signals reach


class TrialRun:
    """Runs trials until the sampler has no more, on a thread for each slot.

    run: the outcome of a trial, on a slot. files: what to keep of it while it is among the `best`. monitor, mode: the
    figure that trials are compared by, and which way is better. on_trial: hears of each record. alive: whether trials
    can run at all.

    A trial that fails is a record like another. The search itself fails where none can run any more.
    """

    def __init__(
        self,
        journal: Journal,
        next_trial: NextTrial,
        slots: TrialSlots,
        run: Callable[[Trial], Outcome],
        files: Callable[[Trial, Outcome], Mapping[str, bytes]],
        monitor: str,
        mode: MonitorMode = "auto",
        best: int = 1,
        on_trial: Callable[[TrialRecord], None] | None = None,
        alive: Callable[[], bool] = lambda: True,
    ) -> None:
        self.journal, self.slots, self.best = journal, slots, best
        self.stop_reason: str | None = None
        self.signal: int | None = None
        self._monitor, self._sign = monitor, direction(monitor, mode)
        self._next, self._run, self._files, self._on_trial = next_trial, run, files, on_trial
        self._alive = alive
        self._running: list[Trial] = []
        self._finished = [self._judged(record) for record in journal.records]
        self._changed = threading.Condition()
        self._error: BaseException | None = None

    def stop(self, reason: str) -> None:
        """End the search: trials that run are given up, and repeated by a search that goes on."""
        if self.stop_reason is None:
            self.stop_reason = reason  # first: what fails from now on is no result
            self.slots.stop()

    def all(self, new_thread: Callable[..., threading.Thread]) -> None:
        """Run them all. Ctrl-C stops the search in good order, a second one at once. Errors: TrainingError."""
        threads = [
            new_thread(target=self._work, name=f"sparkdl-trial-{i}", daemon=True) for i in range(self.slots.count)
        ]
        with stop_on_interrupt(self):
            for thread in threads:
                thread.start()
            for thread in threads:
                while thread.is_alive():
                    thread.join(LOOK_S)
        if self._error is not None:
            raise self._error

    def ranked(self, *more: TrialRecord) -> list[TrialRecord]:
        """The trials, the best first and those without a score last."""
        return ranked([*self.journal.records, *more], self._sign)

    def _work(self) -> None:
        try:
            while (trial := self._take()) is not None:
                self._end(trial, self._try(trial))
        except BaseException as e:
            self._error = self._error or e
            self.stop("failed")
        finally:
            with self._changed:
                self._changed.notify_all()

    def _take(self) -> Trial | None:
        """The next trial, once there is one; None where there will be none."""
        with self._changed:
            while self.stop_reason is None:
                trial = self._next(self._finished, self._running)
                if trial is not None:
                    self._running.append(trial)
                    return trial
                if not self._running:
                    return None
                self._changed.wait(LOOK_S)
        return None

    def _try(self, trial: Trial) -> Outcome:
        try:
            outcome = self._run(trial)
        except Exception as e:
            outcome = Outcome.failed(e)
        if outcome.error is not None and self.stop_reason is None and not self._alive():
            raise TrainingError(f"The search cannot go on: {outcome.error}")
        return outcome

    def _end(self, trial: Trial, outcome: Outcome) -> None:
        with self._changed:
            if outcome.stop_reason == INTERRUPTED or (self.stop_reason is not None and outcome.error is not None):
                return
            record = _record(trial, outcome, self._monitor)
            best = [found.trial for found in self.ranked(record)[: self.best] if found.score is not None]
            if outcome.error is None and trial in best:
                self.journal.keep(trial, self._files(trial, outcome))
            self.journal.add(record, outcome.state)
            self.journal.forget(best)
            self._running.remove(trial)
            self._finished.append(self._judged(record))
            self._changed.notify_all()
        if self._on_trial is not None:
            self._on_trial(record)

    def _judged(self, record: TrialRecord) -> Finished:
        """As samplers see it. What may go on is judged by where it stands, all else by its best epoch."""
        value = record.last if record.trial.share < 1 else record.score
        return Finished(record.trial, math.inf if value is None else -self._sign * value)


def _record(trial: Trial, outcome: Outcome, monitor: str) -> TrialRecord:
    if outcome.error is not None:
        log.info("trial %d failed: %s", trial.number, outcome.error)
        return TrialRecord(trial, monitor, seconds=outcome.seconds, error=outcome.error)
    best: dict[str, Any] = dict(outcome.history[outcome.best - 1])
    return TrialRecord(
        trial,
        monitor,
        outcome.score,
        outcome.best,
        None if math.isnan(outcome.last) else outcome.last,
        outcome.epochs,
        outcome.total,
        outcome.seconds,
        {name: value for name, value in best.items() if isinstance(value, int | float)},
    )
