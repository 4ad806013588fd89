"""Progress reporting (rows done and time left) for slow passes, such as those through a pretrained encoder."""

from __future__ import annotations

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

log = logging.getLogger(__name__)


TICK_S = 1.0  # between the updates of a display
LINE_S = 10.0  # least time between logged lines; it grows with the elapsed time


@dataclass
class _Tally:
    value: int = 0

    def add(self, term: int) -> None:
        self.value += term


@dataclass(frozen=True)
class RowCounter:
    """A progress counter for a pass over `total` rows.

    Each processed row adds `per_row` to `tally`, which may be a Spark accumulator.
    """

    title: str
    total: int
    per_row: int = 1
    tally: Any = field(default_factory=_Tally)

    def describe(self, elapsed_s: float) -> str:
        """Format the title, the row count and the time left. The count restarts on each further pass."""
        if not (done := self.tally.value // self.per_row):
            return f"{self.title} {self.total:,} rows"
        left = -done % self.total
        eta = timedelta(seconds=round(elapsed_s * left / done))
        return f"{self.title} {self.total - left:,} of {self.total:,} rows, {eta} left"


DISPLAY = ContextVar[Callable[[str], None] | None]("count_display", default=None)  # takes "" when a count ends
COUNTER = ContextVar[RowCounter | None]("row_counter", default=None)


@contextmanager
def use_value[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable for the duration of a block."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


def add_rows(count: int) -> None:
    """Add `count` to the tally of this thread's row counter, if there is one."""
    if (counter := COUNTER.get()) is not None:
        counter.tally.add(count)


@contextmanager
def call_periodically(function: Callable[[], object], interval_s: float) -> Iterator[None]:
    """Call `function` from a background thread every `interval_s` seconds during the block."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(interval_s):
            function()

    thread = threading.Thread(target=repeat, name="sparkdl-status", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


@contextmanager
def show_count(counter: RowCounter, *, uses_stderr: bool = False) -> Iterator[None]:
    """Install `counter` for this thread, and report its progress to the log and the fit's display during the block."""
    show = DISPLAY.get() or (lambda text: None)
    began = time.monotonic()
    due = LINE_S

    def report() -> None:
        nonlocal due
        elapsed = time.monotonic() - began
        show(text := counter.describe(elapsed))
        if elapsed >= due:
            due = elapsed + max(LINE_S, elapsed / 4)
            log.info("%s", text)
            if uses_stderr and not log.isEnabledFor(logging.INFO):
                sys.stderr.write(f"{text}\n")

    try:
        with call_periodically(report, TICK_S) if counter.total else nullcontext(), use_value(COUNTER, counter):
            yield
    finally:
        show("")
