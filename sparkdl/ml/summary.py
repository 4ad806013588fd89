"""The training summary of a fitted Spark ML model."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from sparkdl.train import History, TrainState
from sparkdl.train.callbacks.base import Callback


@dataclass(frozen=True)
class TrainingSummary:
    """Metrics and timings of a fit, available as `model.summary`. Prints as a table of epochs.

    Attributes:
        history: Metrics for each epoch. `history["val_loss"]` lists one metric, and `history.plot()` draws the curves.
        seconds: Duration of each phase of the fit, by phase name.
        stopReason: Why training stopped early, or None if it ran all epochs.
        savedMetrics: Metrics of the epoch whose weights the model has, or None if unknown.
    """

    history: History
    seconds: Mapping[str, float] = field(default_factory=dict)
    stopReason: str | None = None
    savedMetrics: Mapping[str, Any] | None = field(default=None, kw_only=True)

    @property
    def totalIterations(self) -> int:
        """Number of completed epochs."""
        return len(self.history)

    @property
    def objectiveHistory(self) -> list[float]:
        """Training loss of each epoch."""
        return [] if not len(self.history) else self.history["loss"]

    @property
    def metrics(self) -> dict[str, Any]:
        """Metrics of the epoch whose weights the model has, or of the last epoch if that is unknown."""
        if self.savedMetrics is not None:
            return dict(self.savedMetrics)
        return dict(self.history[-1]) if len(self.history) else {}

    def __repr__(self) -> str:
        timings = [f"{name} {seconds:.1f} s" for name, seconds in self.seconds.items()]
        return "\n".join([repr(self.history), *([", ".join(timings)] if timings else [])])


class Stopwatch(Callback):
    """Callback that measures the duration of each phase of a fit."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._phase = "preparing"
        self._phase_start = time.monotonic()

    def start_phase(self, name: str) -> None:
        """Record the duration of the current phase of the fit, and start timing the phase `name`."""
        now = time.monotonic()
        self.seconds[self._phase] = self.seconds.get(self._phase, 0.0) + now - self._phase_start
        self._phase = name
        self._phase_start = now

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        """Start timing the "training" phase once the first optimizer step has finished."""
        if self._phase != "training":
            self.start_phase("training")

    def end(self, run: TrainState) -> None:
        """Stop timing the training, and count the rest of the fit as the "finishing" phase."""
        self.start_phase("finishing")
