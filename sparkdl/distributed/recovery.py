"""Recover from a lost worker using the state of the surviving workers.

The driver's latest state may be an epoch old. In some strategies the survivors hold a newer one. They send it to the
driver before exiting (`WorkerSteps.get_recovery_state`), and `PeerStrategy.recover` builds the restart state from it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.worker.link import DriverConnection
from sparkdl.errors import TrainingError
from sparkdl.train import TrainState

log = logging.getLogger(__name__)

METRIC_SUMS = "metrics"


def send_survivor_state(link: DriverConnection, run: TrainState, arrays: Mapping[str, Array] | None) -> None:
    """After another rank fails, send this rank's step counters and `arrays` to the driver for recovery.

    Do nothing if `arrays` is None.
    """
    if arrays is None:
        return
    try:
        progress = run.get_progress_counters()
        link.send(MessageKind.SURVIVOR, {"run": progress}, {METRIC_SUMS: run.epoch_metrics, **arrays})
    except TrainingError as e:  # the driver is gone too
        inform(log, "a surviving worker's state did not reach the driver: %s", e)


@dataclass(frozen=True)
class SurvivorStates:
    """The progress counters and arrays of the ranks that survived a failure, all from the same epoch."""

    size: int
    counters: Mapping[int, Mapping[str, Any]]
    arrays: Mapping[int, Mapping[str, Array]]

    @classmethod
    def from_messages(
        cls, messages_by_rank: Mapping[int, Message], run: TrainState, size: int, steps_per_epoch: int
    ) -> SurvivorStates | None:
        """Parse the state messages of the ranks that survived a failure.

        Return None if there are no messages, or if any rank is in a different epoch than the driver.
        """
        counters = {rank: message.data["run"] for rank, message in messages_by_rank.items()}
        current = [c for c in counters.values() if c["epoch"] == run.epoch and c["step_in_epoch"] <= steps_per_epoch]
        if not current or len(current) < len(counters):
            return None
        return cls(size, counters, {rank: message.arrays for rank, message in messages_by_rank.items()})

    @property
    def most_advanced_rank(self) -> int:
        """The surviving rank that has completed the most steps."""
        return max(self.counters, key=lambda rank: (self.counters[rank]["step"], -rank))

    def restore_training_progress(self, run: TrainState) -> None:
        """Restore the training progress in `run` from the ranks that survived a failure, in place.

        The step counters come from the rank with the most steps. The epoch metrics are summed over all survivors.
        """
        epoch_start = run.step - run.step_in_epoch
        run.restore_counters(self.counters[self.most_advanced_rank])
        run.step_in_epoch = run.step - epoch_start  # an interrupted step may have made its update
        run.epoch_metrics = np.sum([arrays[METRIC_SUMS] for arrays in self.arrays.values()], axis=0)

    def stack_rank_arrays(self, name: str, lost_rank_scale: float = 1.0) -> Array:
        """Stack the named array of all ranks into shape (size, ...).

        A failed rank's entry is the mean of the surviving ranks, multiplied by the factor `lost_rank_scale`.
        """
        known = {rank: arrays[name] for rank, arrays in self.arrays.items()}
        sample = next(iter(known.values()))
        mean = (lost_rank_scale * np.mean(list(known.values()), axis=0)).astype(sample.dtype)
        return np.stack([known.get(rank, mean) for rank in range(self.size)])

    def list_array_names(self) -> list[str]:
        """List the names of the state arrays sent by the ranks that survived a failure, excluding the metrics."""
        return sorted(set(next(iter(self.arrays.values()))) - {METRIC_SUMS})
