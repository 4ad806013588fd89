"""The parts of a night, one after the other: told to whoever watches, and timed for the night's record."""

from __future__ import annotations

import time
from types import TracebackType

from typing_extensions import Self

from sparkdl.train import Progress

__all__ = ["Phases"]


class Phases:
    """A clock that one part of a night after the other holds, and the progress that tells of them. A context manager.

    seconds: how long each has taken, in the order in which they began.
    """

    def __init__(self) -> None:
        self.progress = Progress()
        self._seconds: dict[str, float] = {}
        self._name, self._began = "", 0.0

    def begin(self, name: str, text: str = "") -> None:
        """The part before this one has ended. text: what is told of it, where anything is."""
        self.end()
        self._name, self._began = name, time.monotonic()
        if text:
            self.progress.phase(text)

    def end(self) -> None:
        """The last part has ended."""
        if self._name:
            self._seconds[self._name] = self._so_far()
            self._name = ""

    @property
    def seconds(self) -> dict[str, float]:
        """By part, rounded; of the one under way, so far."""
        found = self._seconds | ({self._name: self._so_far()} if self._name else {})
        return {name: round(value, 2) for name, value in found.items()}

    def _so_far(self) -> float:
        return self._seconds.get(self._name, 0.0) + time.monotonic() - self._began

    def __enter__(self) -> Self:
        self.progress.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.end()
        self.progress.__exit__(kind, error, at)
