"""The default choice of the epoch for a network whose learning rate decays."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from sparkdl.train.callbacks.base import Callback, Logs
from sparkdl.train.callbacks.monitor import BestEpochTracker
from sparkdl.train.state import TrainState


@dataclass
class UndoOverfitting(Callback):
    """Restore the epoch with the lowest validation loss, but only if the last epoch is clearly worse.

    The last epoch has the least noise in its weights, and on few rows an earlier one often wins by chance. A classifier
    also grows overconfident while its accuracy still rises, so a last epoch with few errors stays.

    Args:
        rows: Number of validation rows. The loss must have risen by a share of 1 / sqrt(rows).
        error_ratio: The last epoch stays if its error rate is at most this factor times the other epoch's.
    """

    rows: int
    error_ratio: float = 1.0
    monitor = "val_loss"
    restore_best = True

    def begin(self, run: TrainState) -> None:
        self._best = BestEpochTracker(sign=-1)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        if self.monitor in logs:
            self._best.record_if_best(logs[self.monitor], run)

    def end(self, run: TrainState) -> None:
        records = {record["epoch"]: record for record in run.history if self.monitor in record}
        best = records.get(self._best.epoch)
        if best is None:
            return
        last = records[max(records)]
        has_risen = last[self.monitor] - best[self.monitor] > abs(best[self.monitor]) / math.sqrt(self.rows)
        errors = [1 - record.get("val_accuracy", math.nan) for record in (last, best)]
        is_accurate = errors[0] <= self.error_ratio * errors[1]
        if has_risen and not is_accurate:
            self._best.restore_best_weights(run)

    def state(self) -> dict[str, Any]:
        return self._best.state_dict()

    def load(self, state: Mapping[str, Any]) -> None:
        self._best.load_state_dict(state)
