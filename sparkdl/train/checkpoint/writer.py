"""Writing and restoring checkpoints, from which training resumes with bitwise identical results.

A checkpoint is an atomically written folder such as `step-00000120`. Its `state.safetensors` holds parameters,
optimizer state and callback arrays. Its `state.json` holds everything else, including the checksums of both files.

If the strategy tracks which embedding rows have changed, a checkpoint may store only those rows (`incremental.py`).
"""

from __future__ import annotations

import logging
import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np

import sparkdl
from sparkdl._base.logs import inform
from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import describe_kernel_backend
from sparkdl.errors import ConfigError, ModelFormatError, TrainingError
from sparkdl.nn import Layout
from sparkdl.storage.files import Files
from sparkdl.storage.lock import Lock
from sparkdl.storage.records import encode_checksummed_json
from sparkdl.storage.tensors import compute_checksum, select_and_strip_prefix, to_safetensors
from sparkdl.train.callbacks.monitor import MonitorMode, get_metric_direction
from sparkdl.train.checkpoint.incremental import CheckpointDelta, LastFullCheckpoint, hash_callback_arrays
from sparkdl.train.checkpoint.reader import (
    FORMAT_VERSION,
    FULL_FORMAT,
    STATE,
    TENSORS,
    Checkpoint,
    read_latest_checkpoint,
)
from sparkdl.train.checkpoint.retention import SLACK_BYTES, CheckpointFolder
from sparkdl.train.checkpoint.warm_start import check_parameter_shapes
from sparkdl.train.history import History
from sparkdl.train.state import StateSnapshot, TrainState, split_arrays_from_state
from sparkdl.train.weight_average import without_average

log = logging.getLogger(__name__)

MAX_FAILED_WRITES = 3  # in a row


@dataclass
class CheckpointManager:
    """Writes, prunes and restores the checkpoints of one fit.

    A checkpoint is always written when the fit ends. Training survives a short storage outage, but ends with a
    `TrainingError` if the first write, the final one or three in a row fail, or if another job takes the folder.

    Args:
        files: File system to write to.
        folder: Folder for the checkpoints.
        layout: Names and shapes of the parameters.
        every_steps: Number of updates between checkpoints, or None.
        every_epochs: Number of epochs between checkpoints, or None.
        keep_last: Number of recent checkpoints to keep.
        keep_best: Name of a metric. The checkpoint of its best epoch is kept as well.
        mode: Whether to minimize ("min") or maximize ("max") that metric. "auto" infers it from the name.
        about: JSON metadata about the run, stored in each checkpoint.
        lock: Lock that keeps other jobs from writing to the folder.

    Raises:
        ConfigError: If an interval or `keep_last` is below 1, or `mode` is invalid.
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
    _last_saved: tuple[int, int] | None = field(default=None, init=False, repr=False)
    _failed_writes: int = field(default=0, init=False, repr=False)
    _last_full: LastFullCheckpoint | None = field(default=None, init=False, repr=False)

    def __post_init__(self) -> None:
        for name in ("every_steps", "every_epochs", "keep_last"):
            value = getattr(self, name)
            if value is not None and value < 1:
                raise ConfigError(f"{name} must be an integer >= 1; got {value}.")
        if self.keep_best is not None:
            get_metric_direction(self.keep_best, self.mode)
        stale_steps = self.about.get("stale_steps", 0)
        self._retention = CheckpointFolder(
            self.files, self.folder, self.keep_last, self.keep_best, self.mode, stale_steps=stale_steps
        )

    def save_after_step_if_due(self, run: TrainState, updates: int = 1) -> None:
        """Save a mid-epoch checkpoint if the step count has just reached or passed a multiple of `every_steps`.

        Args:
            run: The training state to save.
            updates: Number of updates in the latest step.
        """
        if self._is_step_checkpoint_due(run, updates):
            self.save(run)

    def save_after_epoch_if_due(self, run: TrainState, updates: int = 1) -> None:
        """Save a checkpoint at the end of an epoch if `every_epochs` or `every_steps` calls for one.

        Args:
            run: The training state to save.
            updates: Number of updates in the latest step.
        """
        is_step_due = self._is_step_checkpoint_due(run, updates)
        if is_step_due or (self.every_epochs is not None and run.epoch % self.every_epochs == 0):
            self.save(run)

    def save_final(self, run: TrainState) -> None:
        """Save the final checkpoint, unless this step has already been saved.

        Args:
            run: The training state to save.
        """
        if self._last_saved != (run.epoch, run.step):
            self.save(run, is_final=True)

    def save(self, run: TrainState, *, is_final: bool = False) -> None:
        """Write a checkpoint of `run`, then delete expired checkpoints and any with a later step number.

        Args:
            run: The training state to save.
            is_final: Whether this is the last checkpoint of the fit, so that a failed write is an error.

        Raises:
            TrainingError: If another job holds the folder, or if the write fails and is the fit's first write, its
                final write or the third failure in a row.
        """
        name = f"step-{run.step:08d}"
        path = self._retention.path(name)
        if self.lock is not None and self.lock.lost:
            raise TrainingError(f"Another job has taken {self.folder} over. Give each job its own checkpoint folder.")
        try:
            self._write_full_or_incremental(name, run)
        except OSError as e:
            self._failed_writes += 1
            if is_final or self._last_saved is None or self._failed_writes >= MAX_FAILED_WRITES:
                raise TrainingError(
                    f"The checkpoint {path} could not be written ({e}). Repair the storage and run the job again, or "
                    "choose another checkpoint folder."
                ) from e
            inform(log, "checkpoint %s could not be written; training continues without it: %s", path, e)
            return
        self._last_saved = run.epoch, run.step
        self._failed_writes = 0
        log.info("checkpoint written: %s", path)
        try:
            self._retention.delete_expired(name)
        except OSError as e:
            log.info("older checkpoints could not be deleted, which the next one tries again: %s", e)

    def _write_full_or_incremental(self, name: str, run: TrainState) -> None:
        """Write an incremental checkpoint if that is possible and cheaper, otherwise a full one."""
        arrays = _collect_tensors(run)
        state = self._build_json_state(run)
        increment = self._build_incremental_checkpoint(name, run, arrays)
        if increment is not None:
            try:
                base_reference = {"format_version": FORMAT_VERSION, "builds_on": increment.builds_on}
                self._write_checkpoint_files(name, increment.arrays, state | base_reference)
                return
            except OSError as e:
                log.info(
                    "incremental checkpoint %s failed; writing a full one, which may evict older ones: %s", name, e
                )
        self._last_full = None
        checksum = self._write_checkpoint_files(name, arrays, state)
        if run.marks is not None:
            self._last_full = LastFullCheckpoint(name, checksum, hash_callback_arrays(arrays))
            run.marks.clear()

    def _build_incremental_checkpoint(
        self, name: str, run: TrainState, arrays: Mapping[str, Array]
    ) -> CheckpointDelta | None:
        rows = run.changed_rows()
        base = self._last_full
        if rows is None or base is None or not self._retention.is_valid_base(name, base.name):
            return None
        return base.build_delta(arrays, rows)

    def _write_checkpoint_files(
        self, name: str, arrays: Mapping[str, Array], state: Mapping[str, Any]
    ) -> dict[str, int]:
        """Write a checkpoint's two files, and return the size and checksum of its tensor file."""
        data = to_safetensors(arrays)
        checksum = compute_checksum(data)
        state = {**state, "tensors": checksum}
        self._retention.write(name, {TENSORS: data, STATE: encode_checksummed_json(state, allow_nan=True)}, state)
        return checksum

    def prepare_folder(self, run: TrainState) -> None:
        """Scan the folder for existing checkpoints before the first step.

        Args:
            run: The initial or restored training state.

        Raises:
            ConfigError: If there is not enough disk space for one checkpoint of `run`.
        """
        self._retention.mark_later_checkpoints_stale(-1 if self._last_saved is None else run.step)
        needed = SLACK_BYTES + sum(array.nbytes for array in _collect_tensors(run).values())
        older = [self._retention.path(name, TENSORS) for name in self._retention.list_checkpoints()]
        room = self.files.room(self.folder) + sum(self.files.size(path) for path in older if self.files.exists(path))
        if room < needed:
            raise ConfigError(
                f"Not enough disk space: a checkpoint takes {needed / 1e6:,.1f} MB, but {self.folder} has "
                f"{room / 1e6:,.1f} MB free. Free some space or choose another checkpoint folder."
            )

    def latest(self) -> Checkpoint | None:
        """Read the newest intact checkpoint in the folder, or return None if there is none."""
        return read_latest_checkpoint(self.files, self.folder)

    def restore(
        self, run: TrainState, checkpoint: Checkpoint | None = None, require_same_optimizer: bool = True
    ) -> bool:
        """Load a checkpoint into the training state, in place.

        Args:
            run: State to overwrite.
            checkpoint: Checkpoint to load. Defaults to the newest intact one.
            require_same_optimizer: Whether the checkpoint must use the same optimizer and schedule. If false, state
                that belongs to a different type of optimizer or schedule is discarded, and float32 may become float64.

        Returns:
            Whether there was a checkpoint to load.

        Raises:
            ModelFormatError: If the checkpoint's parameters or optimizer state do not match `run`.
        """
        checkpoint = checkpoint or self.latest()
        if checkpoint is None:
            return False
        state = checkpoint.state
        tensors = checkpoint.tensors
        if not require_same_optimizer and tensors["params"].dtype == np.float32 != run.params.dtype:
            tensors = {name: a.astype(run.params.dtype) if a.dtype == np.float32 else a for name, a in tensors.items()}
        check_parameter_shapes(checkpoint.path, state["layout"], self.layout)
        opt_state = select_and_strip_prefix("opt/", tensors)
        initial = without_average(run.opt_state)  # the training loop starts or drops the average of the weights
        if not require_same_optimizer and without_average(opt_state).keys() != initial.keys():
            opt_state = initial
        saved = {"params": tensors["params"]} | without_average(opt_state)
        _check_shapes_and_dtypes_match(checkpoint.path, saved, {"params": run.params} | initial)
        _warn_of_library_changes(checkpoint, run.params)
        others = {name: a for name, a in tensors.items() if not name.startswith("opt/")}
        if not require_same_optimizer and state["schedule"].keys() != run.schedule_state.keys():
            state = state | {"schedule": run.schedule_state}
        run.restore(StateSnapshot(others | {f"opt/{name}": slot for name, slot in opt_state.items()}, state))
        run.callback_state = {
            k: v | select_and_strip_prefix(f"callbacks/{k}/", tensors) for k, v in state["callbacks"].items()
        }
        run.history = History(state["history"])
        run.stop_reason = None
        if posixpath.dirname(checkpoint.path) == self.folder:
            self._last_saved = run.epoch, run.step
        log.info("resuming from %s: epoch %d, step %d", checkpoint.path, run.epoch, run.step)
        return True

    def _is_step_checkpoint_due(self, run: TrainState, updates_in_step: int) -> bool:
        return self.every_steps is not None and run.step % self.every_steps < updates_in_step

    def _build_json_state(self, run: TrainState) -> dict[str, Any]:
        return {
            "format_version": FULL_FORMAT,
            "versions": _get_library_versions(run.params),
            "about": dict(self.about),
            **run.snapshot().values,
            "stop_reason": run.stop_reason,
            "callbacks": {name: split_arrays_from_state("", state)[1] for name, state in run.callback_state.items()},
            "layout": {name: list(shape) for name, shape in self.layout.shapes().items()},
            "history": run.history.records,
        }


def _get_library_versions(params: Array) -> dict[str, str]:
    """Return the sparkdl and NumPy versions and whether compiled kernels are used. All three affect rounding."""
    return {"sparkdl": sparkdl.__version__, "numpy": np.__version__, "kernels": describe_kernel_backend(params.dtype)}


def _warn_of_library_changes(checkpoint: Checkpoint, params: Array) -> None:
    """Warn if different library versions or kernels may prevent a bitwise identical resumption."""
    present = _get_library_versions(params)
    if changed := {name: v for name, v in checkpoint.state["versions"].items() if v != present.get(name)}:
        inform(
            log,
            "checkpoint %s was written with %s; with %s the results may not be bitwise identical",
            checkpoint.path,
            ", ".join(f"{name} {v}" for name, v in changed.items()),
            ", ".join(f"{name} {present.get(name)}" for name in changed),
        )


def _collect_tensors(run: TrainState) -> dict[str, Array]:
    arrays = dict(run.snapshot().arrays)
    for callback, state in run.callback_state.items():
        arrays |= split_arrays_from_state(f"callbacks/{callback}/", state)[0]
    return arrays


def _check_shapes_and_dtypes_match(path: str, stored: Mapping[str, Array], expected: Mapping[str, Array]) -> None:
    specs = [{name: f"{a.dtype} {a.shape}" for name, a in arrays.items()} for arrays in (stored, expected)]
    if specs[0] != specs[1]:
        name = next(n for n in [*specs[1], *sorted(specs[0])] if specs[0].get(n) != specs[1].get(n))
        raise ModelFormatError(
            f"{path} was written with another optimizer or dtype: it holds {specs[0].get(name, 'no')} {name}, this run "
            f"needs {specs[1].get(name, 'none')}. Use the original optimizer and dtype, or choose another folder."
        )
