"""A background thread for experiment tracking requests, so that a slow MLflow server does not delay training."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future

from sparkdl._base.credentials import redact_text
from sparkdl._base.logs import inform

log = logging.getLogger(__name__)


class BackgroundQueue:
    """Runs functions in submission order on a daemon thread. `name` identifies the tracker in log messages."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._calls: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        threading.Thread(target=self._run_queued_calls, name=f"sparkdl-{name}", daemon=True).start()

    def submit(self, function: Callable[[], object]) -> None:
        """Queue a function without waiting for it. An exception is logged as a warning."""
        self._calls.put(function)

    def submit_and_wait[T](self, function: Callable[[], T], timeout_s: float) -> T:
        """Queue a function and wait for its result. Raise `concurrent.futures.TimeoutError` after `timeout_s`."""
        future: Future[T] = Future()

        def run_and_complete_future() -> None:
            try:
                future.set_result(function())
            except BaseException as e:
                future.set_exception(e)

        self._calls.put(run_and_complete_future)
        return future.result(timeout_s)

    def close(self, timeout_s: float) -> bool:
        """Finish the queued calls and stop the thread. Return False if that takes longer than `timeout_s`."""
        done = threading.Event()
        self._calls.put(done.set)
        self._calls.put(None)  # stops the thread
        return done.wait(timeout_s)

    def _run_queued_calls(self) -> None:
        while (function := self._calls.get()) is not None:
            try:
                function()
            except Exception as e:
                inform(log, "%s request failed: %s", self.name, redact_text(str(e)))
