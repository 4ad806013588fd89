"""What is known of a fit while it runs: a callback that notes it, in plain values that stay small."""

from __future__ import annotations

import functools
import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, TypeVar

import numpy as np
from typing_extensions import Self

from sparkdl.dashboard.about import described_fit
from sparkdl.dashboard.logged import Logged, listener
from sparkdl.dashboard.remarks import remarks
from sparkdl.dashboard.series import EpochSeries, StepSeries, shortened
from sparkdl.dashboard.workers import WorkerCourse
from sparkdl.train import Callback, History, Run, Task
from sparkdl.train.callbacks.base import Logs

__all__ = ["FORMAT_VERSION", "Collector", "Status", "past_fit"]

log = logging.getLogger(__name__)

FORMAT_VERSION = 1
MOST_MESSAGES = 50
BRIEF_RECORDS = 30
Status = Literal["preparing", "training", "done", "stopped", "failed"]
F = TypeVar("F", bound=Callable[..., None])
_numbers = itertools.count(1)


def past_fit(name: str, history: History, about: Mapping[str, Any]) -> dict[str, Any]:
    """The record of a fit of which only the history is known."""
    collector, run = Collector(name), Run(np.zeros(0), history=history)
    last = history[-1] if len(history) else {}
    run.epoch, run.step = last.get("epoch", 0), last.get("step", 0)
    run.epochs, run.steps_per_epoch = run.epoch, run.step // max(run.epoch, 1)
    collector.begin(run)
    collector.end(run)
    seconds = sum(record.get("seconds", 0.0) for record in history)
    return collector.to_json() | {"about": about, "seconds": shortened(float(seconds)), "began": None}


def _harmless(method: F) -> F:
    """The method, whose errors end nothing but what the page shows."""

    @functools.wraps(method)
    def guarded(self: Collector, *args: Any) -> None:
        try:
            method(self, *args)
        except Exception as e:
            log.info("the page misses something: %s: %s", type(e).__name__, e)

    return guarded  # type: ignore[return-value]


class Collector(Callback):
    """Notes the course of one fit; `to_json` is the record of it, which any thread may ask for.

    As a context manager it also hears how a fit ends that never began to train.
    """

    def __init__(self, name: str = "") -> None:
        self.number = next(_numbers)
        self.name = name
        self.status: Status = "preparing"
        self._began, self._clock = time.time(), time.monotonic()
        self._ended: float | None = None
        self._phase, self._reason = "", ""
        self._lock = threading.Lock()
        self._updates, self._epochs, self._workers = StepSeries(), EpochSeries(), WorkerCourse()
        self._about: dict[str, Any] | None = None
        self._layers: dict[str, dict[str, float]] = {}
        self._run: Run | None = None
        self._messages: deque[Logged] = deque(maxlen=MOST_MESSAGES)
        self._plan = {"epochs": 0, "steps_per_epoch": 0}
        self._reached = {"epoch": 0, "step": 0, "step_in_epoch": 0}
        self._first = (0, 0.0)  # the step and the time at which this process began to train
        self._before = (0, 0, 0.0)  # epoch, rows and seconds at the last update

    def __enter__(self) -> Self:
        listener.add(self._messages.append)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: object) -> None:
        listener.remove(self._messages.append)
        if error is not None and self._ended is None:
            self._end("failed", f"{type(error).__name__}: {error}")

    @property
    def ended(self) -> bool:
        """Whether the fit is over."""
        return self._ended is not None

    @_harmless
    def describe(self, task: Task, settings: Mapping[str, Any]) -> None:
        """Take note of what is trained, and on what."""
        self._about = described_fit(task.model, task.info, settings)

    @_harmless
    def phase(self, name: str) -> None:
        self._phase = name

    @_harmless
    def begin(self, run: Run) -> None:
        with self._lock:
            self._run = run
            self._plan = {"epochs": run.epochs, "steps_per_epoch": run.steps_per_epoch}
            self._first = (run.step, self._seconds())
            self._before = (run.epoch, run.epoch_rows, run.epoch_seconds)
            for record in run.history:
                self._epochs.add(record)
            self._note_place(run)
        self.status, self._phase = "training", ""

    @_harmless
    def step_end(self, run: Run, logs: Logs) -> None:
        epoch, rows, seconds = self._before
        if epoch != run.epoch or run.epoch_rows < rows:
            rows, seconds = 0, 0.0
        self._before = (run.epoch, run.epoch_rows, run.epoch_seconds)
        now = self._seconds()
        with self._lock:
            self._workers.look(run.workers, now + self._clock)
            self._updates.add(run.step, now, logs, run.epoch_rows - rows, run.epoch_seconds - seconds)
            self._note_place(run)

    @_harmless
    def epoch_end(self, run: Run, logs: Logs) -> None:
        with self._lock:
            self._epochs.add(logs)
            self._note_place(run)

    @_harmless
    def end(self, run: Run) -> None:
        self._end("done" if run.stop_reason is None else "stopped", run.stop_reason or "")

    @_harmless
    def failed(self, run: Run, error: BaseException) -> None:
        self._end("failed", f"{type(error).__name__}: {error}")

    def kept(self) -> dict[str, Any] | None:
        """The record of a fit that is over, to stay with its model; None where it cannot be made, which ends no fit."""
        try:
            return self.to_json()
        except Exception as e:
            log.info("there is no record of the fit: %s: %s", type(e).__name__, e)
            return None

    def to_json(self, about: bool = True) -> dict[str, Any]:
        """The record of the fit as it stands, without NaN. about: whether with what never changes."""
        with self._lock:
            seconds = self._seconds()
            if self._run is not None:
                self._look(self._run)
            record = {
                "version": FORMAT_VERSION,
                "number": self.number,
                "name": self.name,
                "status": self.status,
                "phase": self._phase,
                "reason": self._reason,
                "began": round(self._began, 1),
                "seconds": shortened(seconds),
                "left": shortened(self._left(seconds)),
                **self._plan,
                **self._reached,
                "updates": self._updates.to_json(),
                "records": self._epochs.to_json(),
                "workers": self._workers.to_json(seconds + self._clock, self._clock),
                "layers": self._layers,
                "messages": [*self._messages],
            }
            if about and self._about is not None:
                record["about"] = self._about
        return record | {"remarks": [remark._asdict() for remark in remarks(record)]}

    def brief(self, keys: Sequence[str]) -> dict[str, Any]:
        """What a list of fits needs: how it goes, some epochs, and its settings of these keys."""
        with self._lock:
            records = self._epochs.to_json()
            step = max(1, len(records) // BRIEF_RECORDS)
            settings = {} if self._about is None else self._about["settings"]
            return {
                "number": self.number,
                "name": self.name,
                "status": self.status,
                "seconds": shortened(self._seconds()),
                "records": [*records[:-1:step], *records[-1:]],
                "about": {"settings": {key: settings[key] for key in keys if key in settings}},
            }

    @property
    def settings(self) -> Mapping[str, str]:
        """What the fit was told, as far as it is known yet."""
        return {} if self._about is None else self._about["settings"]

    def _look(self, run: Run) -> None:
        self._workers.look(run.workers, time.monotonic())
        if run.profile is not None:
            times = run.profile.layers()
            self._layers = {path: {way: round(s, 6) for way, s in layer.items()} for path, layer in times.items()}

    def _note_place(self, run: Run) -> None:
        self._reached = {"epoch": run.epoch, "step": run.step, "step_in_epoch": run.step_in_epoch}

    def _seconds(self) -> float:
        """Since the fit began, until its end."""
        return (self._ended or time.monotonic()) - self._clock

    def _left(self, seconds: float) -> float:
        """How long the rest takes at the pace so far; NaN where nobody knows."""
        step, at = self._first
        done, total = self._reached["step"] - step, self._plan["epochs"] * self._plan["steps_per_epoch"]
        if self.status != "training" or not done or not total:
            return float("nan")
        return (seconds - at) / done * max(0, total - self._reached["step"])

    def _end(self, status: Status, reason: str) -> None:
        with self._lock:
            if self._run is not None:
                self._look(self._run)
            self._ended = time.monotonic()
            self.status, self._reason, self._phase = status, reason, ""
            self._run = None  # with its weights
