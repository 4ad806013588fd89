"""The live display of a fit in a notebook cell. The kernel sends it, so it needs no port, script or extension."""

from __future__ import annotations

import logging
import sys
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Self

from sparkdl._base.logs import inform
from sparkdl.dashboard.card import MAX_TEXT_CHARS, FitNotes, render_fit
from sparkdl.dashboard.collector import Collector
from sparkdl.dashboard.log_capture import LogEntry, listener
from sparkdl.train.callbacks.progress import in_notebook
from sparkdl.train.interrupt import STOPPING

log = logging.getLogger(__name__)

# The pause between updates is a share of the elapsed time, within these limits.
PAUSE_SHARE = 0.01
MIN_PAUSE_S = 1.0
MAX_PAUSE_S = 10.0
MAX_WARNINGS = 10


def can_update_cell() -> bool:
    """Return whether this thread runs a notebook cell. Spyder's console has a kernel too, but ignores updates."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and in_notebook() and "spyder_kernels" not in sys.modules


class CellDisplay:
    """Context manager that shows a collector's fit as one output, which a thread updates until the context exits.

    Attributes:
        dashboard: A line with the dashboard's URL, or "".
    """

    def __init__(self, collector: Collector, choices: Sequence[str]) -> None:
        self.dashboard = ""
        self._collector = collector
        self._notes = FitNotes(choices)
        self._warnings: list[str] = []
        self._announced = {STOPPING}  # that one is outdated once the fit has stopped
        self._id = uuid.uuid4().hex
        self._is_shown = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._update_until_closed, name="sparkdl-cell", daemon=True)

    def __enter__(self) -> Self:
        self._publish()
        listener.subscribe(self._add_warning)
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._closed.set()
        listener.unsubscribe(self._add_warning)
        self._thread.join(MAX_PAUSE_S)
        self._warnings = [text for text in self._warnings if text != STOPPING]
        self.dashboard = ""  # a saved notebook must not keep the token
        if not self._publish():
            for text in self._warnings:
                inform(log, "%s", text)

    def show_settings(self, plan: str, settings: Sequence[tuple[str, str, str]]) -> None:
        """Add the plan's summary, and the key, the value and the source of each setting."""
        self._notes = self._notes._replace(plan=plan, settings=settings)

    def show_notes(self, lines: Sequence[str]) -> None:
        """Append lines, such as the classes, to the card's notes on the inferred settings."""
        self._notes = self._notes._replace(choices=[*self._notes.choices, *lines])

    def _add_warning(self, entry: LogEntry) -> bool:
        """Return whether the cell shows the whole warning. A signal handler may call this, so it takes no lock."""
        text = entry[2]
        if text not in self._warnings and len(self._warnings) < MAX_WARNINGS:
            self._warnings.append(text)
        return self._is_shown and text in self._warnings and len(text) <= MAX_TEXT_CHARS

    def _update_until_closed(self) -> None:
        start = time.monotonic()
        while not self._closed.wait(choose_pause(time.monotonic() - start)):
            self._publish()

    def _publish(self) -> bool:
        """Send the current state to the notebook, and return whether that worked. No error fails the fit."""
        try:
            notes = self._notes._replace(warnings=[*self._warnings], dashboard=self.dashboard)
            bundle = render_fit(self._collector.to_json(about=False), notes, is_final=self._closed.is_set())
            publisher = sys.modules["IPython"].get_ipython().display_pub
            for text in notes.warnings:
                self._announce(publisher, text)
            publisher.publish(bundle, metadata={}, transient={"display_id": self._id}, update=self._is_shown)
        except Exception as e:
            log.info("the notebook cell was not updated: %s: %s", type(e).__name__, e)
            return False
        self._is_shown = True
        return True

    def _announce(self, publisher: Any, text: str) -> None:
        """Publish a warning once as a new output, because Zeppelin and papermill's log ignore display updates.

        An update then clears that output, so that other front ends show the warning only in the card.
        """
        if text in self._announced or len(text) > MAX_TEXT_CHARS:  # a long one is logged as usual
            return
        self._announced.add(text)
        transient = {"display_id": uuid.uuid4().hex}
        publisher.publish({"text/plain": f"Warning: {text}"}, metadata={}, transient=transient, update=False)
        publisher.publish({"text/plain": ""}, metadata={}, transient=transient, update=True)


@contextmanager
def show_temporarily(text: str) -> Iterator[None]:
    """Show a line in the notebook until the context exits, so that the saved notebook does not keep it."""
    publish = sys.modules["IPython"].get_ipython().display_pub.publish
    transient = {"display_id": uuid.uuid4().hex}
    publish({"text/plain": text}, metadata={}, transient=transient, update=False)
    try:
        yield
    finally:
        publish({"text/plain": ""}, metadata={}, transient=transient, update=True)


def choose_pause(elapsed_s: float) -> float:
    """Return the seconds until the next update."""
    return min(max(PAUSE_SHARE * elapsed_s, MIN_PAUSE_S), MAX_PAUSE_S)
