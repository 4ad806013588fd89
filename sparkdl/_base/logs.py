"""The two categories of warnings. A wrong result under default settings is neither: correct it, or raise an error."""

from __future__ import annotations

import logging


def inform(log: logging.Logger, message: str, *args: object, quiet: bool = False) -> None:
    """Log a fact that the user should know, with `record.category` "information". `quiet` lowers it to level INFO."""
    log.log(logging.INFO if quiet else logging.WARNING, message, *args, extra={"category": "information"}, stacklevel=2)


def question(log: logging.Logger, message: str, *args: object, quiet: bool = False) -> None:
    """Log a doubt about what the user has set, with `record.category` "choice". `quiet` lowers it to level INFO."""
    log.log(logging.INFO if quiet else logging.WARNING, message, *args, extra={"category": "choice"}, stacklevel=2)
