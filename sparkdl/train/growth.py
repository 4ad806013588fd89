"""The interface that tells the training loop and the strategy when to add workers."""

from __future__ import annotations

from typing import Any, Protocol

from sparkdl.data import Placement


class Growth(Protocol):
    """Follows a fit, and decides at the end of each epoch whether it continues on more workers."""

    @property
    def is_possible(self) -> bool:
        """Whether the fit can get executors later and take them, so that it need not wait long for any."""

    @property
    def is_due(self) -> bool:
        """Whether the strategy should stop its workers and call `place_workers`."""

    def place_workers(self, shards: Any) -> tuple[Any, Placement]:
        """Return the strategy to continue with, and the assignment of the rows of `shards` to more workers."""

    def record_launch(self, strategy: Any, workers: int) -> None:
        """Record that a strategy starts this many workers."""

    def record_step(self) -> None:
        """Record that the training state has advanced by a step."""

    def record_epoch(self) -> None:
        """Record that the history has another epoch."""
