"""The readers' loggers, which do not repeat a warning when one command or fit opens the same files several times."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_logged: ContextVar[set[str] | None] = ContextVar("logged", default=None)


def get_reader_logger(name: str) -> logging.Logger:
    """Return a module's logger, which obeys `warn_once`."""
    log = logging.getLogger(name)
    log.addFilter(_is_new)
    return log


@contextmanager
def warn_once() -> Iterator[None]:
    """Log each reader warning at most once until the outermost such block ends."""
    outer = _logged.get()
    token = _logged.set(set() if outer is None else outer)
    try:
        yield
    finally:
        _logged.reset(token)


def inherit_logged_warnings(target: Callable[[], None]) -> Callable[[], None]:
    """Wrap a new thread's target, so that the current `warn_once` block also covers that thread."""
    # `copy_context` would also pass on NumPy's error state, under which a harmless underflow can raise an error.
    logged = _logged.get()

    def run() -> None:
        _logged.set(logged)
        target()

    return run


def _is_new(record: logging.LogRecord) -> bool:
    logged = _logged.get()
    if logged is None or record.levelno != logging.WARNING:
        return True
    is_new = record.getMessage() not in logged
    logged.add(record.getMessage())
    return is_new
