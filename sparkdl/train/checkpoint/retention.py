"""Checkpoint retention: which checkpoints to keep, and which to evict when the disk is full."""

from __future__ import annotations

import errno
import logging
import math
import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from sparkdl._base.logs import inform
from sparkdl.storage.files import Files
from sparkdl.storage.outputs import find_complete_folder, publish_folder
from sparkdl.storage.records import read_checksummed_json
from sparkdl.train.callbacks.monitor import MonitorMode, get_metric_direction
from sparkdl.train.checkpoint.reader import DAMAGED, STATE, TENSORS, list_checkpoint_names, parse_step

log = logging.getLogger(__name__)

DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
SLACK_BYTES = 64 << 10  # allowance for file system overhead per checkpoint


class _CheckpointSummary(NamedTuple):
    """The properties of a checkpoint that decide whether it is kept.

    Attributes:
        score: Value of the `keep_best` metric, signed so that higher is better.
        base: Name of the full checkpoint that an incremental one depends on.
        own: Whether the checkpoint is readable and belongs to this run.
    """

    score: float
    base: str | None
    own: bool = True


@dataclass
class CheckpointFolder:
    """Writes checkpoints to a folder and deletes expired ones.

    It keeps the last `keep_last` checkpoints, the last `keep_last` full checkpoints, the best checkpoint by the metric
    `keep_best`, and every full checkpoint that a kept incremental checkpoint depends on. With `keep_last` >= 2,
    training can resume even if any one file is corrupt. The checkpoints of the first `stale_steps` steps were scored on
    other rows or with another loss, and cannot be the best.
    """

    files: Files
    folder: str
    keep_last: int
    keep_best: str | None
    mode: MonitorMode
    stale_steps: int = field(default=0, kw_only=True)
    _summaries: dict[str, _CheckpointSummary] = field(default_factory=dict, init=False, repr=False)

    def list_checkpoints(self) -> list[str]:
        """List the checkpoints in the folder, newest first."""
        return list_checkpoint_names(self.files, self.folder)

    def path(self, name: str, *file: str) -> str:
        """Return the path of a checkpoint, or of a file in it."""
        return posixpath.join(self.folder, name, *file)

    def mark_later_checkpoints_stale(self, step: int) -> None:
        """Mark checkpoints after the starting `step` as disposable: they are corrupt or from another run."""
        for name in self.list_checkpoints():
            if parse_step(name) > step:
                self._summaries[name] = self._read_checkpoint_summary(name)._replace(score=-math.inf, own=False)

    def is_valid_base(self, name: str, base: str) -> bool:
        """Return whether the full checkpoint `base` exists and precedes the incremental checkpoint `name`."""
        return parse_step(base) < parse_step(name) and self.files.exists(self.path(base, TENSORS))

    def write(self, name: str, contents: Mapping[str, bytes], state: Mapping[str, Any]) -> None:
        """Write a checkpoint atomically, evicting older ones if the disk is full.

        Args:
            name: Name of the checkpoint's folder.
            contents: File contents by file name.
            state: The parsed form of its state.json.
        """
        summary = self._summarize_checkpoint(state)
        while True:
            try:
                publish_folder(self.files, self.path(name), contents, overwrite=True, skip_lock=True)
                break
            except OSError as e:
                missing = sum(map(len, contents.values())) + SLACK_BYTES - self.files.room(self.folder)
                full = e.errno in DISK_FULL_ERRNOS or (e.errno is None and missing > 0)  # Hadoop's errors have no errno
                oldest = self._choose_checkpoint_to_evict(name, summary.base, missing) if full else None
                if oldest is None:
                    raise
                path = self.path(oldest)
                inform(log, "the disk is full: deleting checkpoint %s to make room for %s", path, name)
                self.files.delete(path)
        self._summaries[name] = summary

    def delete_expired(self, newest: str) -> None:
        """Delete expired checkpoints, temporary folders, and stale checkpoints with a step after `newest`."""
        entries = self.files.listdir(self.folder)
        names = list_checkpoint_names(self.files, self.folder, entries=entries)
        past = [
            name for name in names if parse_step(name) <= parse_step(newest) and self._read_checkpoint_summary(name).own
        ]
        full = [name for name in past if self._read_checkpoint_summary(name).base is None]
        best = self._find_best_checkpoint(past)
        keep = {*past[: self.keep_last], *full[: self.keep_last], *best}
        bases = {base for name in keep if (base := self._read_checkpoint_summary(name).base) is not None}
        keep |= bases
        # An interrupted overwrite leaves only a hidden backup. `newest` supersedes it, unless it is the best or a base.
        interrupted = {name.split(".")[1] for name in entries if name.startswith(".step-")}
        keep |= {
            posixpath.relpath(self._locate(name), self.folder).split("/")[0] for name in interrupted & {*best, *bases}
        }
        for name in entries:
            if (name.startswith(".step-") or name in names) and name not in keep:
                self.files.delete(posixpath.join(self.folder, name))

    def _choose_checkpoint_to_evict(self, new_name: str, base_name: str | None, missing_bytes: int) -> str | None:
        """Choose a checkpoint to delete because the disk is full, and return its name.

        Corrupt checkpoints and those of other runs go first, then the oldest. A full checkpoint that an incremental one
        depends on is never chosen. Return None if there is no candidate, or if deleting the last resumable checkpoint
        would free less than `missing_bytes`.
        """
        existing = [name for name in self.list_checkpoints() if name != base_name]
        existing.sort(
            key=lambda name: parse_step(name) > parse_step(new_name) or not self._read_checkpoint_summary(name).own
        )
        needed = {self._read_checkpoint_summary(name).base for name in existing}
        evictable = [name for name in existing if name not in needed]
        last = {existing[0], self._read_checkpoint_summary(existing[0]).base} if existing else set()
        if not evictable:
            return None
        is_futile = last.issuperset(existing) and missing_bytes > sum(map(self._get_checkpoint_bytes, existing))
        return None if is_futile else evictable[-1]

    def _locate(self, name: str) -> str:
        return find_complete_folder(self.files, self.path(name), (STATE, TENSORS))

    def _get_checkpoint_bytes(self, name: str) -> int:
        return sum(self.files.size(self.path(name, file)) for file in (STATE, TENSORS))

    def _find_best_checkpoint(self, names: list[str]) -> list[str]:
        """Return a list with the best checkpoint (the earliest on ties), or an empty list if none has a score."""
        best = max(reversed(names), key=lambda name: self._read_checkpoint_summary(name).score)
        return [best] if self._read_checkpoint_summary(best).score > -math.inf else []

    def _read_checkpoint_summary(self, name: str) -> _CheckpointSummary:
        if name not in self._summaries:
            try:
                state = read_checksummed_json(self.files, posixpath.join(self._locate(name), STATE))
                self._summaries[name] = self._summarize_checkpoint(state)
            except DAMAGED:
                self._summaries[name] = _CheckpointSummary(-math.inf, None, own=False)
        return self._summaries[name]

    def _summarize_checkpoint(self, state: Mapping[str, Any]) -> _CheckpointSummary:
        base = state.get("builds_on")
        score = -math.inf
        is_comparable = state["run"]["step"] > self.stale_steps
        if self.keep_best is not None and is_comparable and not state["run"]["step_in_epoch"] and state["history"]:
            value = state["history"][-1].get(self.keep_best, math.nan) * get_metric_direction(self.keep_best, self.mode)
            score = -math.inf if math.isnan(value) else value
        return _CheckpointSummary(score, None if base is None else base["name"])
