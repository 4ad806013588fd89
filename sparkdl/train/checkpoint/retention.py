"""The folder of a fit's checkpoints: which of them stay, and which go where there is no room."""

from __future__ import annotations

import errno
import logging
import math
import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sparkdl.storage.files import Files
from sparkdl.storage.folders import publish_folder
from sparkdl.storage.records import read_sealed
from sparkdl.train.callbacks.monitor import MonitorMode, direction
from sparkdl.train.checkpoint.reader import DAMAGED, STATE, TENSORS, checkpoint_names, step_of

__all__ = ["SLACK_BYTES", "CheckpointFolder"]

log = logging.getLogger(__name__)

FULL = (errno.ENOSPC, errno.EDQUOT)
SLACK_BYTES = 64 << 10  # what a file system may need beside the contents of two files


class _Note(NamedTuple):
    """The figure by which a checkpoint may be the best, more being better, and the one that it builds on, if any.

    own: whether it is one of this run's, and can be read.
    """

    score: float
    base: str | None
    own: bool = True


@dataclass
class CheckpointFolder:
    """Writes checkpoints into a folder, and deletes those that need not stay.

    The last `keep_last` stay, the last `keep_last` that are whole, on which others may build, and, where `keep_best`
    names a figure of the history, the one of the epoch that was best by it. What one of them builds on stays with it.
    So where one file is damaged, another whole state is left, unless keep_last is 1.
    """

    files: Files
    folder: str
    keep_last: int
    keep_best: str | None
    mode: MonitorMode
    _notes: dict[str, _Note] = field(default_factory=dict, init=False, repr=False)

    def names(self) -> list[str]:
        """As `checkpoint_names`."""
        return checkpoint_names(self.files, self.folder)

    def path(self, name: str, *file: str) -> str:
        """Where a checkpoint lies, or a file of it."""
        return posixpath.join(self.folder, name, *file)

    def begin(self, step: int) -> None:
        """Begin with a run that has come so far; checkpoints of later steps are another's, or are damaged."""
        for name in self.names():
            if step_of(name) > step:
                self._notes[name] = self._note(name)._replace(score=-math.inf, own=False)

    def can_build(self, name: str, base: str) -> bool:
        """Whether a checkpoint can build on another one, which must be older, and still there."""
        return step_of(base) < step_of(name) and self.files.exists(self.path(base, TENSORS))

    def write(self, name: str, contents: Mapping[str, bytes], state: Mapping[str, Any]) -> None:
        """Publish a checkpoint; where there is no room for it beside the older ones, they go first, the oldest first.

        Whatever others build on goes after them, and what this one builds on stays. state: what `contents` say.
        """
        note = self._note_of(state)
        while True:
            try:
                publish_folder(self.files, self.path(name), contents, overwrite=True, alone=True)
                break
            except OSError as e:
                missing = sum(map(len, contents.values())) + SLACK_BYTES - self.files.room(self.folder)
                full = e.errno in FULL or (e.errno is None and missing > 0)  # Hadoop's errors have no number
                oldest = self._first_to_go(name, note.base, missing) if full else None
                if oldest is None:
                    raise
                path = self.path(oldest)
                log.warning("there is no room for a further checkpoint: %s goes before %s is written", path, name)
                self.files.delete(path)
        self._notes[name] = note

    def tidy(self, newest: str) -> None:
        """Delete what need not stay. Later steps than the newest belong to a course that the run has left."""
        names = self.names()
        past = [name for name in names if step_of(name) <= step_of(newest) and self._note(name).own]
        whole = [name for name in past if self._note(name).base is None]
        keep = {*past[: self.keep_last], *whole[: self.keep_last], *self._best(past)}
        keep |= {base for name in keep if (base := self._note(name).base) is not None}
        for name in self.files.listdir(self.folder):
            if name.startswith(".step-") or (name in names and name not in keep):
                self.files.delete(posixpath.join(self.folder, name))

    def _first_to_go(self, new: str, base: str | None, missing: int) -> str | None:
        """One of a course that the run has left, else the oldest, though none that another builds on, nor `base`.

        None where there is none, or where what a run would go on from would go for nothing.
        """
        there = [name for name in self.names() if name != base]
        there.sort(key=lambda name: step_of(name) > step_of(new) or not self._note(name).own)
        needed = {self._note(name).base for name in there}
        spare = [name for name in there if name not in needed]
        last = {there[0], self._note(there[0]).base} if there else set()
        if not spare or (last.issuperset(there) and missing > sum(map(self._size, there))):
            return None
        return spare[-1]

    def _size(self, name: str) -> int:
        return sum(self.files.size(self.path(name, file)) for file in (STATE, TENSORS))

    def _best(self, names: list[str]) -> list[str]:
        """The name of the best checkpoint, the earliest of equals; empty without keep_best or without a figure."""
        best = max(reversed(names), key=lambda name: self._note(name).score)
        return [best] if self._note(best).score > -math.inf else []

    def _note(self, name: str) -> _Note:
        if name not in self._notes:
            try:
                self._notes[name] = self._note_of(read_sealed(self.files, self.path(name, STATE)))
            except DAMAGED:
                self._notes[name] = _Note(-math.inf, None, own=False)
        return self._notes[name]

    def _note_of(self, state: Mapping[str, Any]) -> _Note:
        base = state.get("builds_on")
        score = -math.inf
        if self.keep_best is not None and not state["run"]["step_in_epoch"] and state["history"]:
            value = state["history"][-1].get(self.keep_best, math.nan) * direction(self.keep_best, self.mode)
            score = -math.inf if math.isnan(value) else value
        return _Note(score, None if base is None else base["name"])
