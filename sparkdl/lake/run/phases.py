"""Timing and progress output for the phases of a retraining run."""

from __future__ import annotations

import time
from types import TracebackType
from typing import Self

from sparkdl.train.callbacks.progress import Progress


class PhaseTimer:
    """Context manager that times consecutive phases and announces them on the progress display."""

    def __init__(self) -> None:
        self.progress = Progress()
        self._seconds: dict[str, float] = {}
        self._name = ""
        self._start_time = 0.0

    def begin(self, name: str, text: str = "", *, shows_verdicts: bool = True) -> None:
        """End the current phase and start the phase `name`, displaying `text` if given.

        `shows_verdicts` says whether the fits of this phase display their comparison with a baseline.
        """
        self.end()
        self.progress.shows_outcome = shows_verdicts
        self._name = name
        self._start_time = time.monotonic()
        if text:
            self.progress.start_phase(text)

    def end(self) -> None:
        """Stop timing the current phase."""
        if self._name:
            self._seconds[self._name] = self._get_current_phase_seconds()
            self._name = ""

    @property
    def seconds(self) -> dict[str, float]:
        """Duration of each phase in order of start, including the current phase so far."""
        durations = self._seconds | ({self._name: self._get_current_phase_seconds()} if self._name else {})
        return {name: round(value, 2) for name, value in durations.items()}

    def _get_current_phase_seconds(self) -> float:
        return self._seconds.get(self._name, 0.0) + time.monotonic() - self._start_time

    def __enter__(self) -> Self:
        self.progress.__enter__()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self.end()
        self.progress.__exit__(kind, error, at)
