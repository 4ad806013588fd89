"""What shows a fit to people: its progress where they look, and its live page."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

from typing_extensions import Self

from sparkdl.dashboard.board import board
from sparkdl.dashboard.collector import Collector
from sparkdl.fields import listening_at
from sparkdl.train import Callback, Progress, Training
from sparkdl.train.callbacks.progress import in_notebook

__all__ = ["FitDisplay"]


class FitDisplay:
    """A context for one fit, whose `callbacks` are those of the user and what shows the fit.

    The page listens from when its address is told, or where the user has named one: a hundred fits on threads of a
    search open one port, and a service whose fits take a second none.
    """

    def __init__(self, callbacks: Sequence[Callback], training: Training | None, name: str) -> None:
        self.collector, self._progress = Collector(name), Progress.among(callbacks)
        self._setting = (training or Training()).dashboard
        own = () if self._progress in callbacks else (self._progress,)
        self.callbacks: Sequence[Callback] = (*callbacks, *own, self.collector)
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        self._stack.enter_context(self._progress)
        self._stack.enter_context(self.collector)
        place = listening_at(self._setting)
        if place is not None:
            if board.is_open:
                board.add(self.collector)
            line = partial(self._opened, *place)
            if self._setting is not True:
                line = partial(str, line())  # now, whether anybody is told or not
            self._progress.announce(line)
        return self

    def __exit__(self, *error: object) -> None:
        self._stack.__exit__(*error)  # type: ignore[arg-type]

    def _opened(self, host: str, port: int) -> str:
        """Open the page; what to say of it: in a notebook, where each cell has its output, every time."""
        board.add(self.collector)
        url, new = board.serve(host, port)
        told = new or (in_notebook() and threading.current_thread() is threading.main_thread())
        return f"live page: {url}" if url and told else ""
