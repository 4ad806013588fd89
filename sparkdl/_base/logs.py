"""The two categories of warnings. A wrong result under default settings is neither: correct it, or raise an error."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_warnings: ContextVar[set[str] | None] = ContextVar("warnings", default=None)


def inform(log: logging.Logger, message: str, *args: object, quiet: bool = False) -> None:
    """Log a fact that the user should know, with `record.category` "information". `quiet` lowers it to level INFO."""
    log.log(_choose_level(message, args, quiet), message, *args, extra={"category": "information"}, stacklevel=2)


def question(log: logging.Logger, message: str, *args: object, quiet: bool = False) -> None:
    """Warn about a user's setting, with `record.category` "choice". `quiet` lowers the warning to level INFO."""
    log.log(_choose_level(message, args, quiet), message, *args, extra={"category": "choice"}, stacklevel=2)


@contextmanager
def quiet_repeated_warnings() -> Iterator[None]:
    """Lower a warning to level INFO if this thread has already logged the same text in the block."""
    with _warnings.set(set()):
        yield


def _choose_level(message: str, args: tuple[object, ...], quiet: bool) -> int:
    if not quiet and (logged := _warnings.get()) is not None:
        text = message % args if args else message
        quiet = text in logged
        logged.add(text)
    return logging.INFO if quiet else logging.WARNING
