"""The callback interface and the built-in callbacks for stopping and model selection.

Callbacks run on the driver in the given order, so if two restore weights, the last one wins. After each epoch the loop
appends to the history, calls `epoch_end` and writes a checkpoint if one is due. `end` runs after the final checkpoint,
so a resumed fit continues from the latest weights and not from the restored best ones.
"""

from __future__ import annotations

import logging
import os
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sparkdl._base.logs import inform
from sparkdl.errors import ConfigError, TrainingError
from sparkdl.storage.files import Files, LocalFiles
from sparkdl.storage.outputs import require_replaceable_file, write_file
from sparkdl.train.callbacks.monitor import BestEpochTracker, MonitoredMetric, MonitorMode
from sparkdl.train.state import TrainState

log = logging.getLogger(__name__)

Logs = Mapping[str, Any]


class Callback:
    """Base class of training callbacks. Override the hooks that you need.

    An instance serves one fit at a time. Only `end` may modify the parameters.

    Callbacks run on the driver. If the workers communicate directly, `step_end` is called up to 0.1 s late, and
    `run.params` holds the weights of the last epoch, checkpoint or snapshot. A callback that runs Spark jobs then
    needs a free task slot; a job that cannot get one is cancelled.

    Example:
        >>> class StopWhenConverged(Callback):
        ...     def epoch_end(self, run, logs):
        ...         if logs["loss"] < 0.01:
        ...             run.stop("converged")
    """

    def start_phase(self, name: str) -> None:
        """Called before `begin` when a slow preparation phase starts, such as "reading the data".

        Args:
            name: Description of the phase.
        """

    def begin(self, run: TrainState) -> None:
        """Called before the first step to reset the callback. When resuming, `load` is called next.

        Args:
            run: The training state.
        """

    def on_resume(self, run: TrainState) -> None:
        """Called after `begin` and `load` when resuming, so that the callback can stop an already finished fit.

        Args:
            run: The training state restored from the checkpoint.
        """

    def step_end(self, run: TrainState, logs: Logs) -> None:
        """Called after each optimizer step.

        Args:
            run: The training state. Call `run.stop(reason)` to end training.
            logs: The update's loss, lr, grad_norm and samples_per_s.
        """

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        """Called after each epoch and its validation.

        Args:
            run: The training state. Call `run.stop(reason)` to end training.
            logs: The epoch's metrics by name.
        """

    def end(self, run: TrainState) -> None:
        """Called when training ends without an error. It may overwrite `run.params` in place.

        Args:
            run: The training state.
        """

    def on_failure(self, run: TrainState, error: BaseException) -> None:
        """Called instead of `end` when training fails. The error is re-raised afterwards.

        Args:
            run: The training state at the time of the failure.
            error: The exception that ended training.
        """

    def state(self) -> dict[str, Any]:
        """Return the JSON values and arrays to store for this callback in checkpoints."""
        return {}

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the callback from a dict that `state` returned.

        Args:
            state: The callback's state, as stored in a checkpoint.
        """


class Callbacks(Callback):
    """Forwards each training event to several callbacks, in order.

    Checkpoints store each callback's state under its class name. Repeated classes get a suffix, as in `BestModel:2`.

    Args:
        callbacks: The callbacks, in calling order.
    """

    def __init__(self, callbacks: Sequence[Callback] = ()) -> None:
        seen: Counter[str] = Counter()
        self.items: dict[str, Callback] = {}
        for callback in callbacks:
            kind = type(callback).__name__
            seen[kind] += 1
            self.items[kind if seen[kind] == 1 else f"{kind}:{seen[kind]}"] = callback

    def start_phase(self, name: str) -> None:
        for callback in self.items.values():
            callback.start_phase(name)

    def begin(self, run: TrainState) -> None:
        """Reset each callback, then restore its state from `run.callback_state`."""
        for name, callback in self.items.items():
            callback.begin(run)
            if name in run.callback_state:
                callback.load(run.callback_state[name])
            if run.step:
                callback.on_resume(run)

    def step_end(self, run: TrainState, logs: Logs) -> None:
        for callback in self.items.values():
            callback.step_end(run, logs)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        for callback in self.items.values():
            callback.epoch_end(run, logs)

    def end(self, run: TrainState) -> None:
        for callback in self.items.values():
            callback.end(run)

    def on_failure(self, run: TrainState, error: BaseException) -> None:
        """Call each callback's `on_failure` hook. A hook's exception is only logged, to keep the original error."""
        for callback in self.items.values():
            try:
                callback.on_failure(run, error)
            except Exception as e:
                inform(log, "%s: %s", type(callback).__name__, e)

    def store_callback_states(self, run: TrainState) -> None:
        """Copy each callback's state to `run.callback_state`, in preparation for a checkpoint.

        Args:
            run: The training state.
        """
        run.callback_state = {name: state for name, c in self.items.items() if (state := c.state())}


@dataclass
class EarlyStopping(Callback):
    """Stop training when a metric stops improving.

    With validation losses 0.5, 0.6, 0.7 and `patience=2`, training stops after epoch 3 and returns the weights of epoch
    1. Epochs without the metric are ignored, and NaN is never an improvement. The patience counter and the best weights
    are stored in checkpoints.

    Args:
        monitor: Name of the metric.
        patience: Number of consecutive epochs without improvement after which to stop.
        min_delta: Amount that an improvement must exceed.
        mode: Whether to minimize ("min") or maximize ("max") the metric. "auto" infers it from the name.
        restore_best: Whether to end with the best epoch's weights, whatever stops training. This keeps one extra copy
            of the parameters.

    Raises:
        ConfigError: If an argument is invalid.

    Example:
        >>> import sparkdl
        >>> stop = sparkdl.EarlyStopping("accuracy", patience=2)
        >>> model = sparkdl.fit([[-1.0], [1.0]] * 50, [0, 1] * 50, "mlp", epochs=100, callbacks=stop)
        >>> model.stop_reason
        'accuracy has not improved for 2 epochs ...'
    """

    monitor: str = "val_loss"
    patience: int = 5
    min_delta: float = 0.0
    mode: MonitorMode = "auto"
    restore_best: bool = True

    def __post_init__(self) -> None:
        if self.patience < 1:
            raise ConfigError(f"patience must be an integer >= 1; got {self.patience}.")
        if not self.min_delta >= 0:
            raise ConfigError(f"min_delta must be a number >= 0; got {self.min_delta}.")
        self._monitor = MonitoredMetric(self.monitor, self.mode)
        self._reset()

    def _reset(self) -> None:
        self._best = BestEpochTracker(self._monitor.sign)
        self._waited = 0
        self._stop_reason: str | None = None

    def begin(self, run: TrainState) -> None:
        self._reset()
        self._monitor.check_metric_available(run)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        value = self._monitor.read_metric_value(run, logs)
        if value is None:
            return
        if self._best.record_if_best(value, run, self.min_delta, self.restore_best):
            self._waited = 0
            return
        self._waited += 1
        self.on_resume(run)

    def on_resume(self, run: TrainState) -> None:
        if self._waited >= self.patience:
            best = "none yet" if self._best.value is None else f"{self._best.value:.4g} in epoch {self._best.epoch}"
            self._stop_reason = f"{self.monitor} has not improved for {self._waited} epochs (best: {best})"
            run.stop(self._stop_reason)

    def end(self, run: TrainState) -> None:
        self._best.restore_best_weights(run)

    def state(self) -> dict[str, Any]:
        return {"monitor": self.monitor, "waited": self._waited, **self._best.state_dict()}

    def load(self, state: Mapping[str, Any]) -> None:
        if state.get("monitor", self.monitor) == self.monitor:
            self._waited = state["waited"]
            self._best.load_state_dict(state)


@dataclass
class BestModel(Callback):
    """Restore the best epoch's weights at the end of training, without stopping early.

    Args:
        monitor: Name of the metric that selects the epoch.
        mode: Whether to minimize ("min") or maximize ("max") the metric. "auto" infers it from the name.
    """

    monitor: str = "val_loss"
    mode: MonitorMode = "auto"

    def __post_init__(self) -> None:
        self._monitor = MonitoredMetric(self.monitor, self.mode)
        self._best = BestEpochTracker(self._monitor.sign)

    def begin(self, run: TrainState) -> None:
        self._best = BestEpochTracker(self._monitor.sign)
        self._monitor.check_metric_available(run)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        value = self._monitor.read_metric_value(run, logs)
        if value is not None:
            self._best.record_if_best(value, run)

    def end(self, run: TrainState) -> None:
        self._best.restore_best_weights(run)

    def state(self) -> dict[str, Any]:
        best = self._best.state_dict()
        return best and {"monitor": self.monitor, **best}

    def load(self, state: Mapping[str, Any]) -> None:
        if state.get("monitor", self.monitor) == self.monitor:
            self._best.load_state_dict(state)


@dataclass
class StopAtValue(Callback):
    """Stop training after the first epoch in which a metric reaches a target value.

    Args:
        monitor: Name of the metric.
        value: Target value.
        mode: "max" stops at or above the target, and "min" at or below it. "auto" infers it from the name.
    """

    monitor: str
    value: float
    mode: MonitorMode = "auto"

    def __post_init__(self) -> None:
        self._monitor = MonitoredMetric(self.monitor, self.mode)

    def begin(self, run: TrainState) -> None:
        self._monitor.check_metric_available(run)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        value = self._monitor.read_metric_value(run, logs)
        if value is not None and self._monitor.sign * (value - self.value) >= 0:
            run.stop(f"{self.monitor} {value:.4g} has reached {self.value:.4g}")

    def on_resume(self, run: TrainState) -> None:
        if run.step_in_epoch == 0 and len(run.history) > run.stale_epochs and self.monitor in run.history[-1]:
            self.epoch_end(run, run.history[-1])


@dataclass
class TimeBudget(Callback):
    """Stop training at the end of the first step that exceeds a time limit.

    Args:
        seconds: Limit on the training time, including time spent before resuming from a checkpoint.

    Raises:
        ConfigError: If `seconds` is not positive.
    """

    seconds: float

    def __post_init__(self) -> None:
        if not self.seconds > 0:
            raise ConfigError(f"seconds must be a number > 0; got {self.seconds}. Set a positive training time limit.")
        self._start = time.monotonic()

    def begin(self, run: TrainState) -> None:
        self._start = time.monotonic()

    def step_end(self, run: TrainState, logs: Logs) -> None:
        self.on_resume(run)

    def on_resume(self, run: TrainState) -> None:
        if time.monotonic() - self._start >= self.seconds:
            run.stop(f"the time budget of {self.seconds:g} s is used up")

    def state(self) -> dict[str, Any]:
        return {"used": time.monotonic() - self._start}

    def load(self, state: Mapping[str, Any]) -> None:
        self._start -= state["used"]


@dataclass
class HistoryFile(Callback):
    """Write the training history to a file atomically after each epoch.

    Args:
        path: Output path. The format is CSV for .csv, JSON Lines for .jsonl, and a JSON list otherwise.
        files: File system to write to. Defaults to the local disk.
        overwrite: Replace the file even if it is not a history that sparkdl wrote.

    Raises:
        ConfigError: If sparkdl did not write the existing file, and `overwrite` is false.
        TrainingError: During the fit, if the first or the last write fails.
    """

    path: str | os.PathLike[str]
    files: Files = field(default_factory=LocalFiles)
    overwrite: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        self._written = b""
        self._is_outdated = False
        path = os.fspath(self.path)
        require_replaceable_file(self.files, path, is_history_file, overwrite=self.overwrite, option="overwrite=True")

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        self._write(run, is_required=not self._written)

    def end(self, run: TrainState) -> None:
        if self._is_outdated:
            self._write(run, is_required=True)

    def _write(self, run: TrainState, is_required: bool) -> None:
        history = run.history
        path = os.fspath(self.path)
        if path.endswith(".csv"):
            text = history.to_csv()
        else:
            text = history.to_json_lines() if path.endswith(".jsonl") else history.to_json() + "\n"
        try:
            write_file(self.files, path, text.encode(), self._is_own, overwrite=self.overwrite, option="overwrite=True")
            self._written = text.encode()
        except (OSError, ConfigError) as e:
            if is_required:
                raise TrainingError(f"The history could not be written to {path} ({e}). Choose another path.") from e
            log.info("the history could not be written, which the next epoch tries again: %s", e)
        self._is_outdated = self._written != text.encode()

    def _is_own(self, content: bytes) -> bool:
        return content == self._written or is_history_file(content)


def is_history_file(content: bytes) -> bool:
    """Return whether a file is a training history, by the names in its CSV header or its first JSON record."""
    first = content.partition(b"}" if content.startswith((b"[", b"{")) else b"\n")[0]
    return set(re.findall(rb"\w+", first)) >= {b"epoch", b"step", b"seconds", b"samples_per_s"}
