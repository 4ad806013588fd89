"""Exception types. Each type carries the exit code that the command line reports for it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

__all__ = [
    "Cancelled",
    "ConfigError",
    "ConflictError",
    "DataError",
    "IncompleteError",
    "Interrupted",
    "InvalidTypeError",
    "InvalidValueError",
    "MissingDependencyError",
    "ModelFormatError",
    "SparkdlError",
    "TrainingError",
]


class SparkdlError(Exception):
    """Base class of every error that sparkdl raises deliberately."""

    exit_code = 1


class ConfigError(SparkdlError, ValueError):
    """A configuration has an unknown key, an invalid value or an unsupported combination of options."""

    exit_code = 2


class DataError(SparkdlError, ValueError):
    """The input data is unusable, for example because of a missing column, a wrong type or an unknown label."""

    exit_code = 3


class ConflictError(DataError):
    """Another writer changed the input or the output while a job ran. Running the job again resolves it."""

    exit_code = 1  # schedules retry this code, and not that of invalid data


class InvalidValueError(SparkdlError, ValueError):
    """An argument has an invalid value or shape."""


class InvalidRowError(InvalidValueError):
    """A network cannot compute one of the rows of a batch, such as one with an id outside an embedding table."""


class InvalidTypeError(SparkdlError, TypeError):
    """An argument has an unsupported type."""


class MissingDependencyError(SparkdlError, ImportError):
    """A required package is not installed or has an unsupported version."""


class ModelFormatError(SparkdlError):
    """A saved model or checkpoint is missing, corrupt or written by a newer release."""

    exit_code = 3


class TrainingError(SparkdlError):
    """Training cannot continue, for example because of non-finite gradients or a failed worker."""


class Cancelled(TrainingError):
    """The Spark jobs of a fit, a search or a retraining run were cancelled, for example by `cancelJobGroup`.

    Attributes:
        result: The partial model or search result, or None if training had not begun.
    """

    result: Any = None


class IncompleteError(SparkdlError):
    """The main work is finished and kept, but a later step, such as updating MLflow, has failed. Repeat the call.

    Args:
        message: Description of the failed step.
        result: The finished work, also available as the `result` attribute.
    """

    def __init__(self, message: str, result: Any = None) -> None:
        super().__init__(message)
        self.result = result


class Interrupted(KeyboardInterrupt):
    """A fit or a hyperparameter search was stopped cleanly by Ctrl-C.

    Args:
        message: Description of where the run stopped.
        result: The partial model or search result, also available as the `result` attribute.
    """

    exit_code = 130  # the shell's convention for SIGINT

    def __init__(self, message: str, result: Any = None) -> None:
        super().__init__(message)
        self.result = result

    def _render_traceback_(self) -> list[str]:
        """Make IPython show only the message, since the frames of a clean stop explain nothing."""
        return [f"{type(self).__name__}: {self}"]


@contextmanager
def require_package(package: str, feature: str, error: type[SparkdlError] = MissingDependencyError) -> Iterator[None]:
    """Turn an ImportError in the block into an `error` that names the distribution to install."""
    try:
        yield
    except ImportError as e:
        raise error(f"{feature} requires {package} on every host that runs it ({e}). Run pip install {package}") from e


@contextmanager
def reraise_as(error: type[SparkdlError], context: str, *caught: type[Exception]) -> Iterator[None]:
    """Re-raise any exception of the types `caught` in the `with` block as `error("context: cause")`."""
    try:
        yield
    except caught as e:
        raise error(f"{context}: {e}") from e
