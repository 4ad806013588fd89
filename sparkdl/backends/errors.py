"""Launch failures that the driver must tell apart to choose between restarting, falling back and giving up."""

from __future__ import annotations

from sparkdl.errors import TrainingError

__all__ = ["DriverUnreachableError", "InsufficientSlotsError", "WorkerExitError"]


class DriverUnreachableError(TrainingError):
    """A rank could not connect to the driver."""


class WorkerExitError(TrainingError):
    """A worker process exited with a nonzero code."""


class InsufficientSlotsError(TrainingError):
    """Not all ranks got a task slot in time. `started` is the number that did, or None if it is unknown."""

    def __init__(self, message: str, started: int | None = None) -> None:
        super().__init__(message)
        self.started = started
