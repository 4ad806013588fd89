"""The mutable state of a fit, which callbacks observe and checkpoints store."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled import KernelStatus
from sparkdl.storage.mapped import spill_to_file_if_large
from sparkdl.storage.tensors import select_and_strip_prefix
from sparkdl.train.history import History
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import ResourceUsage, ResourceUsageByRank
from sparkdl.train.sparse.dirty_rows import ROWS, DirtyRowTracker, EmbeddingRowSelection
from sparkdl.train.weight_average import move_to_average

COUNTERS = ("epoch", "step", "step_in_epoch", "skipped", "epoch_rows", "epoch_seconds")


class StateSnapshot(NamedTuple):
    """Serializable snapshot of the training state, as sent to workers and stored in checkpoints.

    Attributes:
        arrays: "params", "metrics", "opt/NAME" and "strategy/NAME". A partial snapshot has "rows", and its arrays
            "params[rows]" and so on hold only those rows of the sparse embedding tables (see `EmbeddingRowSelection`).
        values: JSON values under "run" (the counters), "schedule" and "strategy".
    """

    arrays: Mapping[str, Array]
    values: Mapping[str, Any]


@dataclass
class TrainState:
    """The mutable state of one fit. Callbacks receive it in their hooks.

    There is no random state: every generator is seeded from the seed and the counters. The attributes from `signal` on
    are not stored in checkpoints.

    Attributes:
        params: Flat vector of trainable parameters followed by buffers.
        opt_state: Optimizer state, and that of the moving average of the weights.
        epoch: Number of completed epochs.
        step: Number of updates since the start of training.
        step_in_epoch: Number of updates in the current epoch; 0 between epochs.
        skipped: Number of updates skipped because of non-finite gradients.
        epoch_metrics: `MetricSet` sums of the current epoch.
        epoch_rows: Rows processed in the current epoch.
        epoch_seconds: Time spent on updates in the current epoch.
        strategy_state: JSON values and arrays that the strategy needs in order to resume.
        schedule_state: State of the learning rate schedule.
        callback_state: State of each callback, by class name.
        history: Records of the completed epochs.
        stop_reason: Why training was asked to stop, or None.
        signal: Number of the signal that interrupted training, or None.
        epochs: Planned number of epochs; 0 if unknown.
        steps_per_epoch: Updates per epoch; 0 if unknown.
        figures: Names of the metrics in epoch records; empty if unknown.
        settings: Hyperparameters by dotted configuration key.
        workers: Resource usage that the workers have reported.
        profile: Per-layer times of the profiled updates.
        marks: Tracker of changed embedding rows; None without sparse embedding tables.
        ema_decay: Decay of the moving average of the weights; None if `params` are the model's weights.
        restored_epoch: The epoch whose weights a callback restored at the end of training, or None.
        stale_epochs: Number of epochs before resuming whose metrics describe other rows or another loss.
    """

    params: Array
    opt_state: dict[str, Array] = field(default_factory=dict)
    epoch: int = 0
    step: int = 0
    step_in_epoch: int = 0
    skipped: int = 0
    epoch_metrics: Array = field(default_factory=lambda: np.zeros(0))
    epoch_rows: int = 0
    epoch_seconds: float = 0.0
    strategy_state: dict[str, Any] = field(default_factory=dict)
    schedule_state: dict[str, Any] = field(default_factory=dict)
    callback_state: dict[str, dict[str, Any]] = field(default_factory=dict)
    history: History = field(default_factory=History)
    stop_reason: str | None = None
    signal: int | None = None
    epochs: int = 0
    steps_per_epoch: int = 0
    figures: tuple[str, ...] = ()
    settings: Mapping[str, Any] = field(default_factory=dict)
    workers: ResourceUsageByRank | None = None
    profile: Profile | None = None
    marks: DirtyRowTracker | None = None
    ema_decay: float | None = field(default=None, kw_only=True)
    restored_epoch: int | None = field(default=None, kw_only=True)
    stale_epochs: int = field(default=0, kw_only=True)
    # The host's outdated value of each attribute that a device has borrowed, and the function that refreshes it.
    _lent: dict[str, tuple[Any, Callable[[Any], None]]] = field(default_factory=dict, init=False, repr=False)

    if not TYPE_CHECKING:  # type checkers should report unknown attributes

        def __getattr__(self, name: str) -> Any:
            """Take a lent attribute back from the device. Python calls this only for absent attributes."""
            if name not in vars(self).get("_lent", ()):
                raise AttributeError(f"'TrainState' object has no attribute {name!r}", name=name, obj=self)
            value, refresh = self._lent[name]
            _set_writeable(value, True)
            refresh(value)
            setattr(self, name, value)
            return value

    def lend(self, name: str, refresh: Callable[[Any], None]) -> None:
        """Let a device own `params` or `opt_state` until the next read, which first calls `refresh` on the value.

        :meta private:
        """
        _set_writeable(getattr(self, name), False)  # a change through an earlier reference would be lost
        self._lent[name] = vars(self).pop(name), refresh

    def is_lent(self, name: str) -> bool:
        """Return whether a device owns an attribute.

        :meta private:
        """
        return name not in vars(self)

    def reclaim(self, *, is_current: bool = True) -> None:
        """Take back all lent attributes. Without `is_current`, they keep the values that the host last had.

        :meta private:
        """
        for name, (value, _) in self._lent.items():
            vars(self).setdefault(name, getattr(self, name) if is_current else value)
            _set_writeable(value, True)
        self._lent.clear()

    def copy_model_params(self) -> Array:
        """Return the weights that the fit would produce now: a copy of `params`, or their average with `ema_decay`."""
        params = self.params.copy()
        move_to_average(self.opt_state, params, self.step, self.ema_decay)
        return params

    def move_to_disk(self) -> None:
        """Move parameters and optimizer state to memory-mapped files, to reduce the driver's memory use."""
        self.params = spill_to_file_if_large(self.params)
        self.opt_state = {name: spill_to_file_if_large(slot) for name, slot in self.opt_state.items()}

    def get_progress_counters(self) -> dict[str, Any]:
        """Return the progress counters, such as epoch and step, by name."""
        return {name: getattr(self, name) for name in COUNTERS}

    def restore_counters(self, counters: Mapping[str, Any]) -> None:
        """Set the progress counters, such as epoch and step.

        Args:
            counters: Values by name, as returned by `get_progress_counters`.
        """
        for name in COUNTERS:
            setattr(self, name, counters[name])

    def snapshot(self) -> StateSnapshot:
        """Return a snapshot of the parameters, optimizer state and progress, for a checkpoint or a worker.

        Arrays are shared, not copied. The history, callback state and stop reason are omitted.
        """
        strategy, values = split_arrays_from_state("strategy/", self.strategy_state)
        arrays = {"params": self.params, "metrics": self.epoch_metrics} | strategy
        arrays |= {f"opt/{name}": slot for name, slot in self.opt_state.items()}
        plain = {"run": self.get_progress_counters(), "schedule": self.schedule_state, "strategy": values}
        return StateSnapshot(arrays, plain)

    def restore(self, state: StateSnapshot) -> None:
        """Load a snapshot, overwriting parameters and optimizer state in place.

        Args:
            state: A snapshot from `snapshot()`. Its metric and strategy arrays are used without copying. A partial
                snapshot changes only the embedding rows that it contains.

        Raises:
            KeyError: If the snapshot is incomplete.
            ValueError: If an array has a different shape.
        """
        arrays, values = state
        rows = arrays.get(ROWS)
        if rows is not None:
            assert self.marks is not None
            arrays = self.marks.build_row_selection(rows).merge_into_full_state(arrays, self.snapshot().arrays)
        self.mark_rows_changed(rows)
        _copy_array_in_place(self.params, arrays["params"])
        for name, slot in select_and_strip_prefix("opt/", arrays).items():
            _copy_array_in_place(self.opt_state.setdefault(name, slot), slot)
        self.epoch_metrics = arrays["metrics"]
        self.restore_counters(values["run"])
        self.schedule_state = dict(values["schedule"])
        self.strategy_state = {**values["strategy"], **select_and_strip_prefix("strategy/", arrays)}

    def mark_rows_changed(self, rows: Array | None) -> None:
        """Mark rows of the sparse embedding tables as changed, for the next incremental checkpoint.

        Args:
            rows: Row indices, numbered as if all tables were concatenated. None marks all rows.
        """
        if self.marks is not None:
            self.marks.add(rows)

    def changed_rows(self) -> EmbeddingRowSelection | None:
        """Return the embedding rows modified since the last snapshot, or None if they are unknown."""
        return None if self.marks is None else self.marks.get_changed_rows()

    def record_job_usage(
        self,
        shares: Mapping[int, tuple[str, ResourceUsage]],
        seconds: float,
        *,
        kernels: Mapping[int, KernelStatus] = {},
    ) -> None:
        """Record each worker's resource usage in one driver-launched job that took `seconds`.

        Args:
            shares: Process description and resource usage, by rank.
            seconds: Wall time of the job.
            kernels: Status of the compiled kernels, by rank.
        """
        if self.workers is None or len(self.workers.places) != len(shares):
            self.workers = ResourceUsageByRank(len(shares), time.monotonic() - seconds)
        self.workers.add_job_usage(shares, seconds)
        for rank, status in kernels.items():
            self.workers.record_numba_status(rank, status)

    def stop(self, reason: str) -> None:
        """Ask training to stop after the current step. If called repeatedly, the first `reason` is kept.

        Args:
            reason: Explanation to store in `stop_reason`.
        """
        if self.stop_reason is None:
            self.stop_reason = reason


def _set_writeable(value: Array | Mapping[str, Array], is_writeable: bool) -> None:
    for array in value.values() if isinstance(value, Mapping) else [value]:
        array.flags.writeable = is_writeable


def _copy_array_in_place(target: Array, values: Array) -> None:
    if target is not values:
        np.copyto(target, values)


def split_arrays_from_state(prefix: str, state: Mapping[str, Any]) -> tuple[dict[str, Array], dict[str, Any]]:
    """Split a state dict into its arrays, with `prefix` added to their names, and its other values."""
    arrays = {f"{prefix}{name}": value for name, value in state.items() if isinstance(value, np.ndarray)}
    return arrays, {name: value for name, value in state.items() if not isinstance(value, np.ndarray)}
