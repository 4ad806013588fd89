"""A callback for learning curves that are scored after the fit, so that scoring takes none of its time."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Any

import sparkdl
from sparkdl import Callback


@dataclass
class EpochRecorder(Callback):
    """Keeps the time and the weights of each epoch."""

    epochs: list[tuple[float, Any]] = field(default_factory=list)

    def epoch_end(self, run: sparkdl.train.TrainState, logs: Any) -> None:
        """Record the epoch."""
        self.epochs.append((time.perf_counter(), run.copy_model_params()))
