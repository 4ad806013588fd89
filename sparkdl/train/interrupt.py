"""Graceful handling of Ctrl-C and SIGTERM.

The first signal stops training after the current step, and a second one stops it immediately. The signal is then
propagated to the caller, so that a script does not continue with a half-trained model.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any, Literal, Protocol

from sparkdl.errors import Interrupted

__all__ = ["INTERRUPTED", "OnInterrupt", "Stoppable", "propagate_signal", "stop_on_interrupt"]

log = logging.getLogger(__name__)

INTERRUPTED = "interrupted"
OnInterrupt = Literal["raise", "return"]  # whether to raise `Interrupted` or return the partial result


class Stoppable(Protocol):
    """Interface of a training run or hyperparameter search that can be asked to stop, for example by Ctrl-C."""

    stop_reason: str | None
    signal: int | None

    def stop(self, reason: str) -> None: ...


@contextmanager
def stop_on_interrupt(run: Stoppable) -> Iterator[None]:
    """Turn the first SIGINT or SIGTERM into a stop request, and the second into KeyboardInterrupt.

    The context manager has no effect outside the main thread, because only that thread receives signals.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def handle_stop_signal(signum: int, frame: FrameType | None) -> None:
        if run.stop_reason == INTERRUPTED:
            raise KeyboardInterrupt
        log.warning("interrupted: stopping after this step; interrupt again to stop immediately")
        run.signal = signum
        run.stop(INTERRUPTED)

    previous_handlers = {
        number: signal.signal(number, handle_stop_signal) for number in (signal.SIGINT, signal.SIGTERM)
    }
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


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
        log.warning("%s; terminating because of SIGTERM", message)
        os.kill(os.getpid(), signum)
    raise Interrupted(f"{message}. The partial result is in this exception's `result` attribute.", result)
