"""Where one fit stands: everything that changes while it trains, and all that a checkpoint must hold."""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.storage.mapped import moved
from sparkdl.storage.tensors import under
from sparkdl.train.history import History
from sparkdl.train.profiling.profile import Profile
from sparkdl.train.profiling.usage import Usage, WorkerTable
from sparkdl.train.sparse.dirty_rows import ROWS, RowMarks, TableRows

__all__ = ["Run", "RunState", "split_state"]

COUNTERS = ("epoch", "step", "step_in_epoch", "skipped", "epoch_rows", "epoch_seconds")


class RunState(NamedTuple):
    """What training goes on from, in the form in which it travels and is stored.

    arrays: "params", "metrics", "opt/SLOT", "strategy/NAME"; with "rows", those called "params[rows]" and so on have of
    large tables these alone (`TableRows`). values, as JSON has them: the counters "run", "schedule", "strategy".
    """

    arrays: Mapping[str, Array]
    values: Mapping[str, Any]


@dataclass
class Run:
    """The mutable state of one fit, on the driver.

    `params` is the flat vector [trainable | buffers], `opt_state` the optimizer's slots. `epoch` counts finished
    epochs, `step` the updates done since the start and `step_in_epoch` those done in the epoch under way, 0 between
    two epochs; `skipped` counts the updates left out as not finite. `schedule_state` and `callback_state` hold what
    the schedule and the callbacks must remember, `strategy_state` (plain values and arrays) what the mode must. There
    is no random state: every generator is seeded by (seed, purpose, epoch, ...), so these counters fix it.
    `epoch_metrics` are the sums of the epoch under way, a vector of the fit's MetricSet, `epoch_rows` the rows of its
    updates and `epoch_seconds` the time they took.

    `epochs`, `steps_per_epoch`, `figures`, the names that epoch records will hold, and `settings`, by the keys that a
    configuration has for them, describe the plan of this fit. They are set anew when it begins (empty or 0: not known)
    and are no part of a checkpoint. Neither are `workers`, of which the driver learns while they train, `profile`,
    the time by layer of the updates that were timed, `signal`, which has stopped it, and `marks` of the rows of large
    tables that have changed (None: there are no such tables).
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
    workers: WorkerTable | None = None
    profile: Profile | None = None
    marks: RowMarks | None = None

    def move_to_disk(self) -> None:
        """Moves large arrays into files, for a driver with less memory than all workers together."""
        self.params = moved(self.params)
        self.opt_state = {name: moved(slot) for name, slot in self.opt_state.items()}

    def counters(self) -> dict[str, Any]:
        """How far the fit has come, as plain numbers."""
        return {name: getattr(self, name) for name in COUNTERS}

    def count_from(self, counters: Mapping[str, Any]) -> None:
        """Take over what `counters` returned. Errors: KeyError."""
        for name in COUNTERS:
            setattr(self, name, counters[name])

    def state(self) -> RunState:
        """All but history, callbacks and the reason to stop, which are the driver's alone; arrays are not copied."""
        strategy, values = split_state("strategy/", self.strategy_state)
        arrays = {"params": self.params, "metrics": self.epoch_metrics} | strategy
        arrays |= {f"opt/{name}": slot for name, slot in self.opt_state.items()}
        return RunState(arrays, {"run": self.counters(), "schedule": self.schedule_state, "strategy": values})

    def restore(self, state: RunState) -> None:
        """Go to where `state` was taken: parameters and slots in place; other arrays become this run's own.

        One with some rows of large tables leaves the others as they are. Errors: KeyError, and ValueError for
        parameters or slots of another shape.
        """
        arrays, values = state
        rows = arrays.get(ROWS)
        if rows is not None:
            assert self.marks is not None
            arrays = self.marks.of(rows).put(arrays, self.state().arrays)
        self.note_changed(rows)
        _fill(self.params, arrays["params"])
        for name, slot in under("opt/", arrays).items():
            _fill(self.opt_state.setdefault(name, slot), slot)
        self.epoch_metrics = arrays["metrics"]
        self.count_from(values["run"])
        self.schedule_state = dict(values["schedule"])
        self.strategy_state = {**values["strategy"], **under("strategy/", arrays)}

    def note_changed(self, rows: Array | None) -> None:
        """Note which rows of large tables have changed, by their numbers; None: any may have."""
        if self.marks is not None:
            self.marks.add(rows)

    def changed_rows(self) -> TableRows | None:
        """The rows of large tables that have changed since the state was last taken; None: any may have."""
        return None if self.marks is None else self.marks.changed()

    def note_job(self, shares: Mapping[int, tuple[str, Usage]], seconds: float) -> None:
        """Note what the workers spent in a job of the driver, which took so long."""
        if self.workers is None or len(self.workers.places) != len(shares):
            self.workers = WorkerTable(len(shares), time.monotonic() - seconds)
        self.workers.add_job(shares, seconds)

    def stop(self, reason: str) -> None:
        """Ask for the fit to end after the step or epoch under way; the first reason given is kept."""
        if self.stop_reason is None:
            self.stop_reason = reason


def _fill(own: Array, values: Array) -> None:
    if own is not values:
        np.copyto(own, values)


def split_state(prefix: str, state: Mapping[str, Any]) -> tuple[dict[str, Array], dict[str, Any]]:
    """The arrays among named values, under names that begin with the prefix, and the others."""
    arrays = {f"{prefix}{name}": value for name, value in state.items() if isinstance(value, np.ndarray)}
    return arrays, {name: value for name, value in state.items() if not isinstance(value, np.ndarray)}
