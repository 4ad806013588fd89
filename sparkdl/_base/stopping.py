"""The state that tells all phases and threads of one fit, search or retraining run to stop."""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from types import FrameType

from sparkdl._base.counting import use_value
from sparkdl._base.logs import inform
from sparkdl.errors import Cancelled, TrainingError

log = logging.getLogger(__name__)


class StopRequest:
    """Why an operation must stop, once it must. It takes no locks, so that signal handlers can use it.

    Attributes:
        signal: The first SIGINT or SIGTERM. The current step may finish.
        error: `Cancelled` if the operation's Spark jobs were cancelled, or another error if Spark cannot continue.
            The running jobs are then cancelled, and no others start.
        listeners: Called, in any thread, when `error` is set.
        is_watched: Whether a Spark session is being watched on behalf of the operation.
        shields: One entry for each open `shield_from_stop` block.
    """

    def __init__(self) -> None:
        self.signal: int | None = None
        self.error: TrainingError | None = None
        self.listeners: list[Callable[[], None]] = []
        self.is_watched = False
        self.shields: list[None] = []

    @property
    def is_set(self) -> bool:
        """Whether the operation must stop."""
        return self.signal is not None or self.error is not None

    def abort(self, error: TrainingError) -> None:
        """Stop the operation and its Spark jobs. The first error is kept."""
        if self.error is not None:
            return
        self.error = error
        if self.signal is None:
            inform(log, "stopping: %s", error)
        for listener in self.listeners[:]:
            listener()

    def abort_if_cancelled(self, error: BaseException) -> None:
        """Stop the whole operation if `error` says that one of its Spark jobs was cancelled."""
        if isinstance(error, Cancelled):
            self.abort(error)

    def raise_if_aborted(self) -> None:
        """Raise `error` if it is set."""
        if self.error is not None:
            raise self.error


_current = ContextVar[StopRequest | None]("stop_request", default=None)


def get_stop_request() -> StopRequest:
    """Return the stop request of the operation that this thread works for, or a new one if there is none."""
    return _current.get() or StopRequest()


@contextmanager
def use_stop_request(request: StopRequest | None = None) -> Iterator[StopRequest]:
    """Make `request` this thread's stop request. By default, join the enclosing operation or begin one."""
    request = request or get_stop_request()
    with use_value(_current, request):
        yield request


@contextmanager
def shield_from_stop() -> Iterator[None]:
    """Let the block run Spark jobs even if the operation has been aborted, as cleanup must."""
    request = get_stop_request()
    request.shields.append(None)
    try:
        with use_stop_request(StopRequest()):
            yield
    finally:
        request.shields.pop()


@contextmanager
def handle_signal(number: int, handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
    """Install a signal handler for the duration of a block on the main thread."""
    previous = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, previous)
