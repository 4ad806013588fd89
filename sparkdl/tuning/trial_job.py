"""Train one trial on any worker and return its result as plain values."""

from __future__ import annotations

import copy
import math
import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from sparkdl._base.devices import DeviceSlot, get_device_slot, use_device_slot
from sparkdl._base.security import Security, get_security, inherit_security
from sparkdl._base.stopping import get_stop_request
from sparkdl._base.typing import Array
from sparkdl.backends import Backend, Shards
from sparkdl.compiled.dispatch import use_numpy_if
from sparkdl.data import Placement
from sparkdl.data.spark.materialize import resolve_scratch_folder
from sparkdl.errors import SparkdlError, TrainingError
from sparkdl.fitting.plan.memory import check_training_memory
from sparkdl.fitting.plan.resume import StartingPoint
from sparkdl.fitting.run.execution import train_on_shards
from sparkdl.storage.encryption import open_temporary_files
from sparkdl.storage.files import Files
from sparkdl.strategies import Strategy
from sparkdl.strategies.compatibility import build_shard_placement_function
from sparkdl.train import FitSpec, TrainState
from sparkdl.train.callbacks.base import BestModel, Callback
from sparkdl.train.callbacks.monitor import MonitorMode, get_metric_direction
from sparkdl.train.checkpoint.writer import CheckpointManager

StateFiles = Mapping[str, bytes]  # the files of a checkpoint, by their names in its folder


class TrialOutcome(NamedTuple):
    """The result of one TrialJob. If the job failed, only `error` and `seconds` are set.

    Args:
        error: The error message.
        score: Best value of the monitored metric.
        best: Epoch of the best value, counted from 1.
        last: The metric's value in the last epoch.
        epochs: Number of epochs completed.
        total: Number of epochs in a full training.
        seconds: Duration of the job.
        params: The weights of the best epoch.
        history: The metrics of each epoch.
        stop_reason: Why training stopped early, if it did.
        state: Checkpoint files from which a later job can continue.
    """

    error: str | None = None
    score: float = math.nan
    best: int = 0
    last: float = math.nan
    epochs: int = 0
    total: int = 0
    seconds: float = 0.0
    params: Array | None = None
    history: Sequence[Mapping[str, Any]] = ()
    stop_reason: str | None = None
    state: StateFiles | None = None

    @classmethod
    def from_error(cls, error: Exception) -> TrialOutcome:
        """Create the outcome of a trial that raised `error`."""
        return cls(str(error) if isinstance(error, SparkdlError) else f"{type(error).__name__}: {error}")


@dataclass(frozen=True)
class TrialJob:
    """A serializable job that trains a trial and keeps the weights of its best epoch.

    Args:
        task: The model and training options. The driver builds the network, so workers do not need its builder.
        callbacks: Training callbacks.
        strategy: The training strategy.
        monitor: The metric that selects the best epoch.
        mode: Whether "min" or "max" of that metric is better.
        share: Fraction of the total epochs to train up to.
        state: Checkpoint files to resume from.
        resumable: Whether to return a checkpoint for a later job.
        start: The initial weights.
        frozen: Glob patterns of parameters that are not trained.
        timeout_s: Time in seconds after which the trial fails.
        is_small: Whether the trial uses NumPy, as a fit of its size does.
        device_slot: The trial's place among those that run on devices at once.
    """

    task: FitSpec
    callbacks: Sequence[Callback]
    strategy: Strategy
    monitor: str
    mode: MonitorMode = "auto"
    share: float = 1.0
    state: StateFiles | None = None
    resumable: bool = False
    start: StartingPoint = field(default_factory=lambda: StartingPoint({}))
    frozen: tuple[str, ...] = ()
    timeout_s: float = math.inf
    is_small: bool = field(default=False, kw_only=True)
    device_slot: DeviceSlot | None = field(default=None, kw_only=True)
    _security: Security = field(default_factory=get_security, kw_only=True)  # the driver's

    @property
    def shard_placement(self) -> Callable[[int], Placement]:
        """A function that takes the number of workers and returns which data partitions each worker reads."""
        return build_shard_placement_function(self.strategy, self.task.training)

    def __call__(self, backend: Backend, shards: Shards, callbacks: Sequence[Callback] = ()) -> TrialOutcome:
        """Train on the given shards. Errors are returned in the outcome instead of being raised."""
        started = time.monotonic()
        inherit_security(self._security)
        try:
            if self.state is None and not self.resumable:
                return self._train(backend, shards, callbacks, "")
            with tempfile.TemporaryDirectory(prefix="sparkdl-trial-", dir=resolve_scratch_folder("")) as folder:
                return self._train(backend, shards, callbacks, folder)
        except Exception as e:  # a failed trial must not end the search
            get_stop_request().abort_if_cancelled(e)
            return TrialOutcome.from_error(e)._replace(seconds=time.monotonic() - started)

    def _train(self, backend: Backend, shards: Shards, callbacks: Sequence[Callback], folder: str) -> TrialOutcome:
        started = time.monotonic()
        microbatch_size = check_training_memory(
            self.task, self.strategy, shards, backend, freeze=self.frozen, callbacks=self.callbacks
        )
        task, run, _ = self.start.initialize_training_state(self.task, backend, None, self.frozen)
        task = replace(task, training=replace(task.training, microbatch_size=microbatch_size))
        files = open_temporary_files()
        saved = CheckpointManager(files, folder, task.model.layout, every_epochs=None)
        if self.state:
            for name, data in self.state.items():
                files.create(os.path.join(folder, "step-00000000", name), data)
            saved.restore(run, require_same_optimizer=False)
        total = task.training.epochs
        until = min(total, max(run.epoch + 1, round(self.share * total)))
        stoppers = (_TrialTimeoutCallback(self.timeout_s), _StopAfterEpochs(until), *callbacks)
        # Callbacks are stateful, so each trial gets copies.
        all_callbacks = [
            *copy.deepcopy([*self.callbacks, BestModel(self.monitor, self.mode)]),
            *stoppers,
        ]
        writer = saved if self.resumable else None
        with use_numpy_if(self.is_small), use_device_slot(get_device_slot() or self.device_slot):
            model = train_on_shards(task, run, self.strategy, shards, backend, all_callbacks, writer)
        values = model.history[self.monitor]
        score, best = _find_best_epoch(values, self.monitor, self.mode)
        return TrialOutcome(
            score=score,
            best=best,
            last=values[-1],
            epochs=run.epoch,
            total=total,
            seconds=time.monotonic() - started,
            params=model.params,
            history=model.history.records,
            stop_reason=run.stop_reason or None,
            state=_read_checkpoint(files, folder) if self.resumable else None,
        )


def _find_best_epoch(values: Sequence[float], monitor: str, mode: MonitorMode) -> tuple[float, int]:
    """Return the best metric value and its 1-based epoch. Raise TrainingError if all values are NaN."""
    sign = get_metric_direction(monitor, mode)
    candidates = [(sign * value, -epoch) for epoch, value in enumerate(values, 1) if not math.isnan(value)]
    if not candidates:
        raise TrainingError(
            f"The trial's metric {monitor} was NaN in every epoch. Lower the learning rate, or check the data."
        )
    best, epoch = max(candidates)
    return sign * best, -epoch


class _StopAfterEpochs(Callback):
    """Callback that stops training after a given number of epochs."""

    def __init__(self, epochs: int) -> None:
        self.epochs = epochs

    def epoch_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        if run.epoch >= self.epochs:
            run.stop("")


class _TrialTimeoutCallback(Callback):
    """Callback that raises TrainingError once a time limit has passed."""

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.started = time.monotonic()

    def step_end(self, run: TrainState, logs: Mapping[str, Any]) -> None:
        if time.monotonic() - self.started > self.seconds:
            raise TrainingError(
                f"the trial took longer than {self.seconds:g} s. "
                "Increase the search's timeout_s, or train for fewer epochs."
            )


def _read_checkpoint(files: Files, folder: str) -> dict[str, bytes]:
    """Read the files of the newest checkpoint in a directory."""
    newest = os.path.join(folder, max(files.listdir(folder)))
    return {name: files.read_bytes(os.path.join(newest, name)) for name in files.listdir(newest)}
