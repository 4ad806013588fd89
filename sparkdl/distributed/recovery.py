"""Recovery from a lost worker with what the surviving workers hold.

The newest state that the driver has may be an epoch old. In some modes every worker, or its neighbour, holds a part of
a newer one. Such workers send their part to the driver before they end (`WorkerSteps.survivor_state`), and the mode
makes the state of the next launch from the parts (`PeerStrategy.recover`).
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.distributed.protocol.messages import Message, MessageKind
from sparkdl.distributed.worker.link import Link
from sparkdl.errors import TrainingError
from sparkdl.train import Run

__all__ = ["METRIC_SUMS", "SurvivorStates", "send_survivor_state"]

log = logging.getLogger(__name__)

METRIC_SUMS = "metrics"


def send_survivor_state(link: Link, run: Run, arrays: Mapping[str, Array] | None) -> None:
    """Sends the driver this rank's counters and what it holds, if anything."""
    if arrays is None:
        return
    try:
        link.send(MessageKind.SURVIVOR, {"run": run.counters()}, {METRIC_SUMS: run.epoch_metrics, **arrays})
    except TrainingError as e:  # the driver is gone too
        log.warning("a surviving worker's state did not reach the driver: %s", e)


@dataclass(frozen=True)
class SurvivorStates:
    """What the survivors of a launch of `size` ranks sent: their counters and arrays, by rank. All are in one epoch."""

    size: int
    counters: Mapping[int, Mapping[str, Any]]
    arrays: Mapping[int, Mapping[str, Array]]

    @classmethod
    def of(cls, found: Mapping[int, Message], run: Run, size: int, steps_per_epoch: int) -> SurvivorStates | None:
        """Returns None without survivors, or where one of them has gone past the epoch that the driver is in."""
        counters = {rank: message.data["run"] for rank, message in found.items()}
        here = [c for c in counters.values() if c["epoch"] == run.epoch and c["step_in_epoch"] <= steps_per_epoch]
        if not here or len(here) < len(counters):
            return None
        return cls(size, counters, {rank: message.arrays for rank, message in found.items()})

    @property
    def furthest(self) -> int:
        """The rank with the most steps."""
        return max(self.counters, key=lambda rank: (self.counters[rank]["step"], -rank))

    def count(self, run: Run) -> None:
        """Gives run the counters of the furthest rank, and the survivors' figures of the epoch so far."""
        begun = run.step - run.step_in_epoch
        run.count_from(self.counters[self.furthest])
        run.step_in_epoch = run.step - begun  # an interrupted step may have made its update
        run.epoch_metrics = np.sum([arrays[METRIC_SUMS] for arrays in self.arrays.values()], axis=0)

    def rows(self, name: str, lost: float = 1.0) -> Array:
        """Returns an array of every rank as rows (size, ...). A lost rank's is `lost` times the survivors' mean."""
        known = {rank: arrays[name] for rank, arrays in self.arrays.items()}
        some = next(iter(known.values()))
        mean = (lost * np.mean(list(known.values()), axis=0)).astype(some.dtype)
        return np.stack([known.get(rank, mean) for rank in range(self.size)])

    def names(self) -> list[str]:
        """Returns the names of the survivors' arrays, apart from their figures."""
        return sorted(set(next(iter(self.arrays.values()))) - {METRIC_SUMS})
