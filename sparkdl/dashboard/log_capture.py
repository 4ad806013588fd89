"""Capture sparkdl's logged warnings for display on the dashboard."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from sparkdl._base.credentials import redact_text

PACKAGE = "sparkdl"
LogEntry = tuple[float, str, str]
"""Unix time, level name and message of a log record."""


class WarningForwardingHandler(logging.Handler):
    """A logging handler that forwards warnings to the dashboard.

    A warning goes to the training run on the thread that logged it. Warnings from sparkdl's background threads go to
    all runs.
    """

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._subscribers: dict[Callable[[LogEntry], bool | None], int] = {}

    def subscribe(self, callback: Callable[[LogEntry], bool | None]) -> None:
        """Subscribe a callback to the warnings of the current thread. It returns True if it has shown a warning."""
        self._subscribers[callback] = threading.get_ident()
        logging.getLogger(PACKAGE).addHandler(self)

    def unsubscribe(self, callback: Callable[[LogEntry], bool | None]) -> None:
        """Unsubscribe a callback."""
        self._subscribers.pop(callback, None)
        if not self._subscribers:
            logging.getLogger(PACKAGE).removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Notify the subscribers. If none shows the record and logging is unconfigured, print it as Python would."""
        message = (time.time(), record.levelname.lower(), redact_text(record.getMessage()))
        is_shown = False
        for callback, thread in [*self._subscribers.items()]:
            if record.thread == thread or (record.threadName or "").startswith(PACKAGE):
                is_shown |= bool(callback(message))
        unconfigured = not logging.getLogger().handlers and logging.getLogger(PACKAGE).handlers == [self]
        if unconfigured and not is_shown and logging.lastResort is not None:
            logging.lastResort.handle(record)


listener = WarningForwardingHandler()
"""The handler shared by all fits in this process."""
