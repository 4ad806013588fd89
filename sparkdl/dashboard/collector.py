"""The callback that records a fit for the dashboard and the report."""

from __future__ import annotations

import functools
import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, Self

import numpy as np

from sparkdl._base.credentials import redact_text
from sparkdl.dashboard.diagnostics import diagnose_performance
from sparkdl.dashboard.log_capture import LogEntry, listener
from sparkdl.dashboard.metadata import describe_fit
from sparkdl.dashboard.series import EpochMetricSeries, StepMetricSeries, round_for_display
from sparkdl.dashboard.workers import WorkerTimeline
from sparkdl.errors import Cancelled
from sparkdl.train import FitSpec, History, TrainState
from sparkdl.train.callbacks.base import Callback, Logs
from sparkdl.train.interrupt import INTERRUPTED

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
MAX_MESSAGES = 50
BRIEF_RECORDS = 30
Status = Literal["preparing", "training", "finishing", "done", "stopped", "failed"]
_numbers = itertools.count(1)


def build_dashboard_data_from_history(name: str, history: History, fit_metadata: Mapping[str, Any]) -> dict[str, Any]:
    """Build a training run's dashboard data from its per-epoch metrics alone, as for a model loaded from disk."""
    collector = Collector(name)
    run = TrainState(np.zeros(0), history=history)
    last = history[-1] if len(history) else {}
    run.epoch = last.get("epoch", 0)
    run.step = last.get("step", 0)
    run.epochs = run.epoch
    run.steps_per_epoch = run.step // max(run.epoch, 1)
    collector.begin(run)
    collector.end(run)
    seconds = sum(record.get("seconds", 0.0) for record in history)
    return collector.to_json() | {"about": fit_metadata, "seconds": round_for_display(float(seconds)), "began": None}


def _log_and_suppress_errors[F: Callable[..., None]](method: F) -> F:
    """Wrap a method to log its exceptions, so that a dashboard failure never fails the fit."""

    @functools.wraps(method)
    def call_and_log_errors(self: Collector, *args: Any) -> None:
        try:
            method(self, *args)
        except Exception as e:
            log.info("dashboard update failed: %s: %s", type(e).__name__, e)

    return call_and_log_errors  # type: ignore[return-value]


class Collector(Callback):
    """Callback that records the progress of one fit. Any thread may call `to_json`.

    Used as a context manager, it also captures logged warnings and failures that occur before training starts.
    """

    def __init__(self, name: str = "", *, network: str = "") -> None:
        self.number = next(_numbers)
        self.name = name
        self.network = network
        self.status: Status = "preparing"
        self._began = time.time()
        self._clock = time.monotonic()
        self._ended: float | None = None
        self._phase = ""
        self.count = ""  # replaces the phase while rows are counted
        self._reason = ""
        self._lock = threading.Lock()
        self._updates = StepMetricSeries()
        self._epochs = EpochMetricSeries()
        self._workers = WorkerTimeline()
        self._about: dict[str, Any] | None = None
        self._outcome: Mapping[str, Any] = {}
        self._layers: dict[str, dict[str, float]] = {}
        self._kernels: list[dict[str, Any] | None] = []
        self._run: TrainState | None = None
        self._messages: deque[LogEntry] = deque(maxlen=MAX_MESSAGES)
        self._plan = {"epochs": 0, "steps_per_epoch": 0}
        self._position = {"epoch": 0, "step": 0, "step_in_epoch": 0}
        self._start = (0, 0.0)  # step and time at which training started or resumed
        self._previous = (0, 0, 0.0)  # epoch, rows and seconds at the last update

    def __enter__(self) -> Self:
        listener.subscribe(self._messages.append)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: object) -> None:
        listener.unsubscribe(self._messages.append)
        if error is not None and self.status != "failed":
            self._record_error(error)

    @property
    def has_ended(self) -> bool:
        """Whether the fit has finished, stopped or failed."""
        return self._ended is not None

    @_log_and_suppress_errors
    def record_fit_metadata(self, fit_spec: FitSpec, settings: Mapping[str, Any]) -> None:
        """Record the network, data and hyperparameters of the fit."""
        self._about = describe_fit(fit_spec.model, fit_spec.info, settings)
        self._workers.has_devices = fit_spec.training.device != "cpu"

    def record_outcome(self, outcome: Mapping[str, Any], *, stop_reason: str | None = None) -> None:
        """Record the saved epoch, its metrics and the verdict of the finished fit."""
        self._outcome = outcome
        self._record_end(stop_reason)

    @_log_and_suppress_errors
    def start_phase(self, name: str) -> None:
        self._phase = name
        if self.status == "done":  # further networks follow the training loop
            self.status = "finishing"
            self._ended = None

    @_log_and_suppress_errors
    def begin(self, run: TrainState) -> None:
        with self._lock:
            self._run = run
            self._plan = {"epochs": run.epochs, "steps_per_epoch": run.steps_per_epoch}
            self._start = (run.step, self._get_elapsed_seconds())
            self._previous = (run.epoch, run.epoch_rows, run.epoch_seconds)
            for record in run.history:
                self._epochs.add(record)
            self._record_progress(run)
        self.status = "training"
        self._phase = ""

    @_log_and_suppress_errors
    def step_end(self, run: TrainState, logs: Logs) -> None:
        epoch, rows, seconds = self._previous
        if epoch != run.epoch or run.epoch_rows < rows:
            rows = 0
            seconds = 0.0
        self._previous = (run.epoch, run.epoch_rows, run.epoch_seconds)
        now = self._get_elapsed_seconds()
        with self._lock:
            self._workers.record_usage_snapshot(run.workers, now + self._clock)
            self._updates.add(run.step, now, logs, run.epoch_rows - rows, run.epoch_seconds - seconds)
            self._record_progress(run)

    @_log_and_suppress_errors
    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        with self._lock:
            self._epochs.add(logs)
            self._record_progress(run)

    @_log_and_suppress_errors
    def end(self, run: TrainState) -> None:
        self._record_end(run.stop_reason)

    @_log_and_suppress_errors
    def on_failure(self, run: TrainState, error: BaseException) -> None:
        self._record_error(error)

    def to_json_or_none(self) -> dict[str, Any] | None:
        """Return the dashboard data to store with the trained model, or None if building the data fails."""
        try:
            return self.to_json()
        except Exception as e:
            log.info("could not build the dashboard record: %s: %s", type(e).__name__, e)
            return None

    def to_json(self, about: bool = True) -> dict[str, Any]:
        """Return the training run's current dashboard data as a JSON-compatible dict.

        With `about=False`, omit the description of the network, data and hyperparameters.
        """
        with self._lock:
            seconds = self._get_elapsed_seconds()
            if self._run is not None:
                self._sample_worker_usage(self._run)
            record = {
                "version": FORMAT_VERSION,
                "number": self.number,
                "name": self.name,
                "network": self.network,
                "status": self.status,
                "phase": self.count or self._phase,
                "reason": self._reason,
                "began": round(self._began, 1),
                "seconds": round_for_display(seconds),
                "left": round_for_display(self._estimate_remaining_seconds(seconds)),
                **self._plan,
                **self._position,
                "updates": self._updates.to_json(),
                "records": self._epochs.to_json(),
                "workers": self._workers.to_json(seconds + self._clock, self._clock),
                "layers": self._layers,
                "kernels": self._kernels,
                "messages": [*self._messages],
                **self._outcome,
            }
            if about and self._about is not None:
                record["about"] = self._about
        return record | {"remarks": [diagnostic._asdict() for diagnostic in diagnose_performance(record)]}

    def summarize(self, keys: Sequence[str]) -> dict[str, Any]:
        """Return the status, a subsample of the epochs, and the hyperparameters in `keys`, for comparing fits."""
        with self._lock:
            records = self._epochs.to_json()
            step = max(1, len(records) // BRIEF_RECORDS)
            return {
                "number": self.number,
                "name": self.name,
                "status": self.status,
                "seconds": round_for_display(self._get_elapsed_seconds()),
                "records": [*records[:-1:step], *records[-1:]],
                "network": self.network,
                "parameters": self._outcome.get("parameters") or (self._about or {}).get("parameters"),
                "saved": self._outcome.get("saved"),
                "about": {"settings": {key: self.settings[key] for key in keys if key in self.settings}},
            }

    @property
    def settings(self) -> Mapping[str, str]:
        """The hyperparameters of the fit, or an empty dict before `record_fit_metadata` is called."""
        return {} if self._about is None else self._about["settings"]

    def _sample_worker_usage(self, run: TrainState) -> None:
        self._workers.record_usage_snapshot(run.workers, time.monotonic())
        if run.workers is not None:
            self._kernels = [status and status._asdict() for status in run.workers.kernels]
        if run.profile is not None:
            times = run.profile.get_seconds_by_layer()
            self._layers = {
                path: {direction: round(s, 6) for direction, s in layer.items()} for path, layer in times.items()
            }

    def _record_progress(self, run: TrainState) -> None:
        self._position = {"epoch": run.epoch, "step": run.step, "step_in_epoch": run.step_in_epoch}

    def _get_elapsed_seconds(self) -> float:
        """Return the elapsed time of the fit in seconds."""
        return (self._ended or time.monotonic()) - self._clock

    def _estimate_remaining_seconds(self, seconds: float) -> float:
        """Estimate the remaining seconds from the average step time, or return NaN if unknown."""
        step, at = self._start
        done = self._position["step"] - step
        total = self._plan["epochs"] * self._plan["steps_per_epoch"]
        if self.status != "training" or not done or not total:
            return float("nan")
        return (seconds - at) / done * max(0, total - self._position["step"])

    def _record_end(self, stop_reason: str | None) -> None:
        self._record_final_status("stopped" if stop_reason == INTERRUPTED else "done", stop_reason or "")

    def _record_error(self, error: BaseException) -> None:
        if isinstance(error, KeyboardInterrupt | Cancelled):
            self._record_end(INTERRUPTED)
        else:
            self._record_final_status("failed", f"{type(error).__name__}: {error}")

    def _record_final_status(self, status: Status, reason: str) -> None:
        with self._lock:
            if self._run is not None:
                self._sample_worker_usage(self._run)
            self._ended = time.monotonic()
            self.status = status
            self._reason = redact_text(reason)
            self._phase = ""
            self._run = None  # release the weights
