"""The interface that tells the training loop and the strategy when to add workers."""

from __future__ import annotations

from typing import Any, Protocol

from sparkdl.data import Placement


class Growth(Protocol):
    """Tracks a fit's progress, and decides after each epoch whether to continue on more workers."""

    @property
    def is_possible(self) -> bool:
        """Whether the fit can add executors that arrive later, and so need not wait long for them at the start."""

    @property
    def is_due(self) -> bool:
        """Whether the strategy should stop its workers and call `place_workers`."""

    def place_workers(self, shards: Any) -> tuple[Any, Placement]:
        """Return the strategy to continue with, and the assignment of the rows of `shards` to more workers."""

    def record_launch(self, strategy: Any, workers: int) -> None:
        """Record that `strategy` is launching `workers` workers."""

    def record_step(self) -> None:
        """Record that the training state has advanced by a step."""

    def record_epoch(self) -> None:
        """Record that an epoch has finished and was added to the history."""
