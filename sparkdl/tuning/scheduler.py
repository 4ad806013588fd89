"""Schedule the trials of a search concurrently and record their results."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Mapping
from typing import Any

from sparkdl._base.credentials import redact_text
from sparkdl._base.stopping import get_stop_request
from sparkdl.errors import TrainingError
from sparkdl.samplers import FinishedTrial, Trial
from sparkdl.samplers.base import NextTrial
from sparkdl.train.callbacks.monitor import MonitorMode, get_metric_direction
from sparkdl.train.interrupt import INTERRUPTED, stop_on_interrupt
from sparkdl.tuning.journal import TrialJournal, TrialRecord, rank_trials_by_best_record
from sparkdl.tuning.slots import TrialExecutor
from sparkdl.tuning.trial_job import TrialOutcome

log = logging.getLogger(__name__)

POLL_S = 0.2  # short, so that the main thread handles signals promptly


class TrialScheduler:
    """Runs hyperparameter trials concurrently, each on a thread, until the search algorithm proposes no more.

    A failed trial is recorded and the search continues, unless the backend itself is gone.

    Args:
        journal: Where the results are stored.
        next_trial: The sampler's function that proposes trials.
        slots: The executor of trials.
        run: Runs one trial and returns its outcome.
        files: Serializes the weights and history of a trial.
        monitor: The metric that ranks trials.
        mode: Whether "min" or "max" of that metric is better.
        best: Number of best trials whose weights are kept.
        on_trial: Called with each new record.
        alive: Returns whether the backend can still run trials.
    """

    def __init__(
        self,
        journal: TrialJournal,
        next_trial: NextTrial,
        slots: TrialExecutor,
        run: Callable[[Trial], TrialOutcome],
        files: Callable[[Trial, TrialOutcome], Mapping[str, bytes]],
        monitor: str,
        mode: MonitorMode = "auto",
        best: int = 1,
        on_trial: Callable[[TrialRecord], None] | None = None,
        alive: Callable[[], bool] = lambda: True,
    ) -> None:
        self.journal = journal
        self.slots = slots
        self.best = best
        self.stop_reason: str | None = None
        self.signal: int | None = None
        self._monitor = monitor
        self._sign = get_metric_direction(monitor, mode)
        self._next = next_trial
        self._run = run
        self._files = files
        self._on_trial = on_trial
        self._alive = alive
        self._running: list[Trial] = []
        self._finished = [self._to_sampler_result(record) for record in journal.records]
        self._changed = threading.Condition()
        self._error: BaseException | None = None

    def stop(self, reason: str) -> None:
        """Stop the search. Running trials are canceled, and run again if the search is resumed."""
        if self.stop_reason is None:
            self.stop_reason = reason  # set first, so that canceled trials are not recorded as failures
            self.slots.cancel_trials()

    def run_all(self, new_thread: Callable[..., threading.Thread]) -> None:
        """Run all trials. A first Ctrl-C stops the search cleanly, and a second one aborts it."""
        threads = [new_thread(target=self._run_trial_loop, name=f"sparkdl-trial-{i}") for i in range(self.slots.count)]
        with stop_on_interrupt(self):
            for thread in threads:
                thread.daemon = True
                thread.start()
            for thread in threads:
                while thread.is_alive():
                    thread.join(POLL_S)
        if self._error is not None:
            raise self._error

    def rank_trials(self, *more: TrialRecord) -> list[TrialRecord]:
        """Sort the recorded trial results, and any additional results passed in, from best to worst."""
        return rank_trials_by_best_record([*self.journal.records, *more], self._sign)

    def _run_trial_loop(self) -> None:
        try:
            while (trial := self._wait_for_trial()) is not None:
                self._finish_trial(trial, self._run_trial(trial))
        except BaseException as e:
            self._error = self._error or e
            self.stop("failed")
        finally:
            with self._changed:
                self._changed.notify_all()

    def _wait_for_trial(self) -> Trial | None:
        """Wait for the sampler's next trial. Return None when the search is over."""
        with self._changed:
            while self.stop_reason is None:
                trial = self._next(self._finished, self._running)
                if trial is not None:
                    self._running.append(trial)
                    return trial
                if not self._running:
                    return None
                self._changed.wait(POLL_S)
        return None

    def _run_trial(self, trial: Trial) -> TrialOutcome:
        try:
            outcome = self._run(trial)
        except Exception as e:
            if self.stop_reason is None:  # otherwise the search itself has cancelled the trial
                get_stop_request().abort_if_cancelled(e)
            outcome = TrialOutcome.from_error(e)
        if outcome.error is not None and self.stop_reason is None and not self._alive():
            raise TrainingError(f"The search cannot continue because Spark has stopped: {outcome.error}")
        return outcome

    def _finish_trial(self, trial: Trial, outcome: TrialOutcome) -> None:
        with self._changed:
            if outcome.stop_reason == INTERRUPTED or (self.stop_reason is not None and outcome.error is not None):
                return
            record = _build_trial_record(trial, outcome, self._monitor)
            best = [leader.trial for leader in self.rank_trials(record)[: self.best] if leader.score is not None]
            if outcome.error is None and trial in best:
                self.journal.save_best(trial, self._files(trial, outcome))
            self.journal.add_trial_record(record, outcome.state)
            self.journal.delete_unneeded_weights(best)
            self._running.remove(trial)
            self._finished.append(self._to_sampler_result(record))
            self._changed.notify_all()
        if self._on_trial is not None:
            self._on_trial(record)

    def _to_sampler_result(self, record: TrialRecord) -> FinishedTrial:
        """Convert a trial's record to the result that the sampler minimizes.

        A partly trained trial is scored by its last epoch, and a fully trained trial by its best epoch.
        """
        value = record.last if record.trial.share < 1 else record.score
        return FinishedTrial(record.trial, math.inf if value is None else -self._sign * value)


def _build_trial_record(trial: Trial, outcome: TrialOutcome, monitor: str) -> TrialRecord:
    if outcome.error is not None:
        error = redact_text(outcome.error)
        log.info("trial %d failed: %s", trial.number, error)
        return TrialRecord(trial, monitor, seconds=outcome.seconds, error=error)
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
