"""Graceful handling of Ctrl-C, SIGTERM and cancelled Spark jobs.

The first signal stops training after the current step, and a second one stops it immediately. The signal is then
propagated to the caller, so that a script does not continue with a half-trained model.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from types import FrameType
from typing import Any, Literal, Protocol

from sparkdl._base.logs import inform
from sparkdl._base.stopping import StopRequest, use_stop_request
from sparkdl.errors import Cancelled, Interrupted, TrainingError

log = logging.getLogger(__name__)

INTERRUPTED = "interrupted"
STOPPING = "interrupted: stopping after this step; interrupt again to stop immediately"
RESULT_HINT = "Get the partial result with sparkdl.get_partial_result(), or from this exception's `result` attribute."
OnInterrupt = Literal["raise", "return"]  # whether to raise `Interrupted` or return the partial result

_latest_result = deque[Any](maxlen=1)


def get_partial_result() -> Any:
    """Return the partial result of the latest fit or search that has raised `Interrupted` or `Cancelled` with one.

    An interrupted notebook cell assigns no variable. The result stays available until the next such interrupt,
    whatever runs or fails in between. To train a model further, pass it to `fit` as `weights`.

    Returns:
        The partially trained `TrainedModel`, or the result of the search.

    Raises:
        TrainingError: If this process has no such result.
    """
    if not _latest_result:
        raise TrainingError(
            "There is no partial result, because no fit or search of this process has stopped cleanly after its "
            "training began. Interrupt once, and wait for the current step to end."
        )
    return _latest_result[0]


@contextmanager
def warn_of_earlier_result() -> Iterator[None]:
    """If an interrupt ends the block without a result, say that `get_partial_result` returns another fit's."""
    try:
        yield
    except KeyboardInterrupt:
        if _latest_result:
            inform(log, "this fit was stopped without a model; get_partial_result() returns that of an earlier fit")
        raise


class Stoppable(Protocol):
    """Interface of a training run or hyperparameter search that can be asked to stop, for example by Ctrl-C."""

    stop_reason: str | None
    signal: int | None

    def stop(self, reason: str) -> None: ...


@contextmanager
def stop_on_interrupt(run: Stoppable, *, cancels_jobs: bool = False) -> Iterator[None]:
    """Stop `run` on the first SIGINT or SIGTERM, or if the enclosing operation is aborted.

    A second signal raises KeyboardInterrupt. Only the main thread receives signals. With `cancels_jobs`, the first
    signal also cancels the running Spark jobs.
    """
    stop = partial(run.stop, INTERRUPTED)
    with use_stop_request() as request, _handle_signals(run, request, cancels_jobs):
        request.listeners.append(stop)
        try:
            if request.is_set:
                run.signal = request.signal
                stop()
            yield
        finally:
            request.listeners.remove(stop)


def defer_interrupt() -> AbstractContextManager[None]:
    """Let a block finish despite a first signal, which the enclosing operation's stop request records."""
    return stop_on_interrupt(_Unstoppable())


class _Unstoppable:
    stop_reason: str | None = None
    signal: int | None = None

    def stop(self, reason: str) -> None:
        """Do nothing."""


@contextmanager
def _handle_signals(run: Stoppable, request: StopRequest, cancels_jobs: bool) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle_stop_signal(signum: int, frame: FrameType | None) -> None:
        if request.signal is not None:
            raise KeyboardInterrupt
        inform(log, STOPPING)
        request.signal = signum
        run.signal = signum
        run.stop(INTERRUPTED)
        if cancels_jobs:
            request.abort(Cancelled("The Spark jobs were cancelled by a signal."))

    previous_handlers = {
        number: signal.signal(number, handle_stop_signal) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


def propagate_stop(
    request: StopRequest, on_interrupt: OnInterrupt, message: str, result: Any, is_complete: bool
) -> None:
    """End an operation that was asked to stop, as `on_interrupt` says.

    Args:
        request: The operation's stop request. If it is not set, the function does nothing.
        on_interrupt: Whether to raise after a signal or a cancellation.
        message: Message that describes what was interrupted.
        result: Partial result to attach to the exception.
        is_complete: Whether training had finished, so that a failure of Spark does not matter.

    Raises:
        Interrupted: After a signal.
        Cancelled: After the Spark jobs were cancelled.
        TrainingError: If Spark could not continue, whatever `on_interrupt` is.
    """
    error = request.error
    if request.signal is not None:  # Ctrl-C may also end the JVM
        if on_interrupt == "raise":
            propagate_signal(request.signal, message, result)
    elif isinstance(error, Cancelled):
        if on_interrupt == "raise":
            cancelled = Cancelled(f"{error} Therefore {message}. {RESULT_HINT}")
            cancelled.result = result
            _latest_result.append(result)
            raise cancelled
    elif error is not None and not is_complete:
        raise TrainingError(f"{error} Therefore {message}.")


def propagate_signal(signum: int | None, message: str, result: Any) -> None:
    """Propagate a signal that was deferred for a graceful stop.

    SIGTERM is sent to the process again, which terminates it or runs the application's handler.

    Args:
        signum: The signal number. If None, the function does nothing.
        message: Message that describes what was interrupted.
        result: Partial result to attach to the exception.

    Raises:
        Interrupted: If there was a signal and it did not terminate the process.
    """
    if signum is None:
        return
    if signum == signal.SIGTERM:
        inform(log, "%s; terminating because of SIGTERM", message)
        os.kill(os.getpid(), signum)
    _latest_result.append(result)
    raise Interrupted(f"{message}. {RESULT_HINT}", result)
