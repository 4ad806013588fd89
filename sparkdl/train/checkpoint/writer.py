"""Checkpoints: a fit as it stands, on disk or in any store, so that it goes on bit for bit after an end of any kind.

One checkpoint is one folder, `step-00000120`, of two files: `state.safetensors` with parameters, optimizer slots and
the callbacks' arrays, and `state.json` with everything else. The folder appears whole (`publish_folder`), and
`state.json` seals the other file and itself: what does not match its size and checksum is passed over when reading.

Where it is known which rows of large tables have changed, a checkpoint may have these alone and build on the last one
that has all (`last_whole.py`).
"""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

import sparkdl
from sparkdl._typing import Array
from sparkdl.compiled import kernels_in_use
from sparkdl.errors import ConfigError, ModelFormatError
from sparkdl.nn import Layout
from sparkdl.storage.files import Files
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import sealed
from sparkdl.storage.tensors import pack, seal, under
from sparkdl.train.callbacks.monitor import MonitorMode, direction
from sparkdl.train.checkpoint.incremental import Increment, LastWhole, digests
from sparkdl.train.checkpoint.reader import (
    FORMAT_VERSION,
    STATE,
    TENSORS,
    WHOLE_FORMAT,
    Checkpoint,
    newest_checkpoint,
)
from sparkdl.train.checkpoint.retention import SLACK_BYTES, CheckpointFolder
from sparkdl.train.checkpoint.warm_start import check_layout
from sparkdl.train.history import History
from sparkdl.train.state import Run, RunState, split_state

__all__ = ["Checkpoints"]

log = logging.getLogger(__name__)


@dataclass
class Checkpoints:
    """The checkpoints of one fit in one folder: when they are due, what they hold, which are kept.

    One is due after every `every_steps` updates and every `every_epochs` epochs (None: not for that reason), and
    when the fit ends. The last `keep_last` stay, and, where `keep_best` names a figure of the history, also the one
    of the epoch that was best by it, with all that these build on (see `CheckpointFolder`). `layout` describes the
    parameters, and `about` the fit: plain values that each checkpoint gives back (`Checkpoint.state["about"]`).
    `lock` is what keeps other jobs out of the folder.

    A checkpoint that cannot be written is no reason to end a fit: the log tells, and the next one is tried.
    """

    files: Files
    folder: str
    layout: Layout
    every_steps: int | None = None
    every_epochs: int | None = 1
    keep_last: int = 2
    keep_best: str | None = None
    mode: MonitorMode = "auto"
    about: Mapping[str, Any] = field(default_factory=dict)
    lock: Lock | None = None
    _saved: tuple[int, int] | None = field(default=None, init=False, repr=False)
    _whole: LastWhole | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        for name in ("every_steps", "every_epochs", "keep_last"):
            value = getattr(self, name)
            if value is not None and value < 1:
                raise ConfigError(f"{name} must be an integer >= 1; got {value}.")
        if self.keep_best is not None:
            direction(self.keep_best, self.mode)
        self._kept = CheckpointFolder(self.files, self.folder, self.keep_last, self.keep_best, self.mode)

    def step_end(self, run: Run, updates: int = 1) -> None:
        """Save within an epoch, if one has become due in the last `updates` updates, which were made at once."""
        if self._is_due(run, updates):
            self.save(run)

    def epoch_end(self, run: Run, updates: int = 1) -> None:
        """Save after an epoch, if one is due for it, or has become due in its last updates."""
        if self._is_due(run, updates) or (self.every_epochs is not None and run.epoch % self.every_epochs == 0):
            self.save(run)

    def finish(self, run: Run) -> None:
        """Save where the fit ends, unless that is done."""
        if self._saved != (run.epoch, run.step):
            self.save(run)

    def save(self, run: Run) -> None:
        """Write a checkpoint, then delete those that need not stay.

        Checkpoints of later steps go too: they belong to a course that this run has left.
        """
        name = f"step-{run.step:08d}"
        path = self._kept.path(name)
        if self.lock is not None and self.lock.lost:
            log.warning("checkpoint %s is not written: another job has taken the folder over", path)
            return
        try:
            self._write(name, run)
            self._saved = run.epoch, run.step
            log.info("checkpoint written: %s", path)
            self._kept.tidy(name)
        except OSError as e:
            log.warning("checkpoint %s could not be written; training goes on without it: %s", path, e)

    def _write(self, name: str, run: Run) -> None:
        """Write what has changed since the last whole checkpoint; all, where that is not known or does not pay."""
        arrays, state = _tensors(run), self._state(run)
        part = self._increment(name, run, arrays)
        if part is not None:
            try:
                more = {"format_version": FORMAT_VERSION, "builds_on": part.builds_on}
                self._publish(name, part.arrays, state | more)
                return
            except OSError as e:
                log.info("%s is written whole, which may take the place of others: %s", name, e)
        self._whole = None
        found = self._publish(name, arrays, state)
        if run.marks is not None:
            self._whole = LastWhole(name, found, digests(arrays))
            run.marks.clear()

    def _increment(self, name: str, run: Run, arrays: Mapping[str, Array]) -> Increment | None:
        rows, whole = run.changed_rows(), self._whole
        if rows is None or whole is None or not self._kept.can_build(name, whole.name):
            return None
        return whole.increment(arrays, rows)

    def _publish(self, name: str, arrays: Mapping[str, Array], state: Mapping[str, Any]) -> dict[str, int]:
        """Write the checkpoint's two files; returns the seal of its arrays."""
        data = pack(arrays)
        found = seal(data)
        state = {**state, "tensors": found}
        self._kept.write(name, {TENSORS: data, STATE: sealed(state, nan=True)}, state)
        return found

    def begin(self, run: Run) -> None:
        """Before the first step: see what is there. Raises ConfigError without room for a checkpoint of such a run."""
        self._kept.begin(-1 if self._saved is None else run.step)
        needed = SLACK_BYTES + sum(array.nbytes for array in _tensors(run).values())
        older = [self._kept.path(name, TENSORS) for name in self._kept.names()]
        room = self.files.room(self.folder) + sum(self.files.size(path) for path in older if self.files.exists(path))
        if room < needed:
            raise ConfigError(
                f"checkpoint.folder: a checkpoint takes {needed / 1e6:,.1f} MB, but {self.folder} has room for "
                f"{room / 1e6:,.1f} MB. Make room, or choose another folder."
            )

    def latest(self) -> Checkpoint | None:
        """The newest intact one in the folder, as `newest_checkpoint`."""
        return newest_checkpoint(self.files, self.folder)

    def restore(self, run: Run, found: Checkpoint | None = None, same: bool = True) -> bool:
        """Bring run, in place, to where the newest intact checkpoint, or `found`, stands; False where there is none.

        Unless the run is to be the `same`, an optimizer or a schedule of another kind begins anew. Errors:
        ModelFormatError where its parameters or optimizer slots are not those of the run.
        """
        found = found or self.latest()
        if found is None:
            return False
        state, tensors = found.state, found.tensors
        check_layout(found.path, state["layout"], self.layout)
        slots = under("opt/", tensors)
        if not same and slots.keys() != run.opt_state.keys():
            slots = run.opt_state
        _check_arrays(found.path, {"params": tensors["params"]} | slots, {"params": run.params} | run.opt_state)
        _compare_versions(found, run.params)
        others = {name: a for name, a in tensors.items() if not name.startswith("opt/")}
        if not same and state["schedule"].keys() != run.schedule_state.keys():
            state = state | {"schedule": run.schedule_state}
        run.restore(RunState(others | {f"opt/{name}": slot for name, slot in slots.items()}, state))
        run.callback_state = {k: v | under(f"callbacks/{k}/", tensors) for k, v in state["callbacks"].items()}
        run.history = History(state["history"])
        run.stop_reason = None
        if posixpath.dirname(found.path) == self.folder:
            self._saved = run.epoch, run.step
        log.info("resuming from %s: epoch %d, step %d", found.path, run.epoch, run.step)
        return True

    def _is_due(self, run: Run, updates: int) -> bool:
        return self.every_steps is not None and run.step % self.every_steps < updates

    def _state(self, run: Run) -> dict[str, Any]:
        return {
            "format_version": WHOLE_FORMAT,
            "versions": _versions(run.params),
            "about": dict(self.about),
            **run.state().values,
            "stop_reason": run.stop_reason,
            "callbacks": {name: split_state("", state)[1] for name, state in run.callback_state.items()},
            "layout": {name: list(shape) for name, shape in self.layout.shapes().items()},
            "history": run.history.records,
        }


def _versions(params: Array) -> dict[str, str]:
    """What the bits of a run depend on besides data and settings, as this process has it."""
    return {"sparkdl": sparkdl.__version__, "numpy": np.__version__, "kernels": kernels_in_use(params.dtype)}


def _compare_versions(found: Checkpoint, params: Array) -> None:
    """Log what keeps a run from going on bit for bit, though not from going on."""
    present = _versions(params)
    if others := {name: v for name, v in found.state["versions"].items() if v != present.get(name)}:
        log.warning(
            "checkpoint %s was written with %s; with %s the run goes on to rounding, not bit for bit",
            found.path,
            ", ".join(f"{name} {v}" for name, v in others.items()),
            ", ".join(f"{name} {present.get(name)}" for name in others),
        )


def _tensors(run: Run) -> dict[str, Array]:
    arrays = dict(run.state().arrays)
    for callback, state in run.callback_state.items():
        arrays |= split_state(f"callbacks/{callback}/", state)[0]
    return arrays


def _check_arrays(path: str, found: Mapping[str, Array], expected: Mapping[str, Array]) -> None:
    kinds = [{name: f"{a.dtype} {a.shape}" for name, a in arrays.items()} for arrays in (found, expected)]
    if kinds[0] != kinds[1]:
        name = next(n for n in [*kinds[1], *sorted(kinds[0])] if kinds[0].get(n) != kinds[1].get(n))
        raise ModelFormatError(
            f"{path} was written with another optimizer or dtype: it holds {kinds[0].get(name, 'no')} {name}, this run "
            f"needs {kinds[1].get(name, 'none')}. Take the configuration it was written with, or another folder."
        )
