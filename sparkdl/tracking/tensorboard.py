"""A callback that writes training metrics for TensorBoard."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from sparkdl._base.credentials import redact
from sparkdl.api.model import TrainedModel
from sparkdl.errors import ConfigError, require_package, reraise_as
from sparkdl.tracking.trackers import Tracker
from sparkdl.train.callbacks.base import Logs
from sparkdl.train.state import TrainState


@dataclass
class TensorBoard(Tracker):
    """Callback that writes each fit's metrics to a timestamped subfolder, for `tensorboard --logdir`.

    The x axis counts optimizer steps. Training and validation metrics are grouped, as in `loss/train` and `loss/valid`.
    A fit that resumes from a checkpoint continues in the same subfolder.

    Args:
        folder: Local log directory.
        interval_s: Minimum seconds between per-step points. Epoch metrics are always written.

    Attributes:
        path: Subfolder of the most recent fit, or None before the first one.
    """

    folder: str
    interval_s: float = 1.0
    path: str | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self._writer: Any = None
        self._last_written = 0.0

    def begin(self, run: TrainState) -> None:
        with require_package("tensorboardX", "tracking.tensorboard", ConfigError):
            import tensorboardX  # noqa: F401
        with reraise_as(ConfigError, "TensorBoard's folder cannot be written", OSError):
            os.makedirs(self.folder, exist_ok=True)
        self.path = None
        self._writer = None
        self._last_written = 0.0

    def step_end(self, run: TrainState, logs: Logs) -> None:
        if time.monotonic() - self._last_written >= self.interval_s:
            self._write_scalars({f"update/{name}": value for name, value in logs.items()}, run)

    def epoch_end(self, run: TrainState, logs: Logs) -> None:
        metrics = {name: value for name, value in logs.items() if name not in ("epoch", "step")}
        self._write_scalars({_convert_metric_name_to_tag(name, metrics): value for name, value in metrics.items()}, run)
        self._writer.flush()

    def end(self, run: TrainState) -> None:
        if self._writer is not None:
            self._writer.close()

    def on_failure(self, run: TrainState, error: BaseException) -> None:
        self.end(run)

    def state(self) -> dict[str, Any]:
        return {"path": self.path}

    def load(self, state: Mapping[str, Any]) -> None:
        # Restore the fit's subfolder from a checkpoint, if it is inside `folder`.
        path = state.get("path")
        self.path = path if path and os.path.dirname(path) == os.path.abspath(self.folder) else None

    def log_final_results(self, figures: Mapping[str, Any], model: TrainedModel) -> None:
        # The metrics are written as text, because they belong to no training step.
        if self.path is not None:
            rows = "\n".join(f"| {name} | {value:.6g} |" for name, value in figures.items() if _is_finite_number(value))
            with self._open_event_file(0) as writer:
                writer.add_text("figures", f"| | |\n|---|---|\n{rows}")

    def _write_scalars(self, metrics: Mapping[str, Any], run: TrainState) -> None:
        if self._writer is None:
            if self.path is None:
                self.path = _create_run_folder(self.folder)
            self._writer = self._open_event_file(run.step)
            settings = redact(run.settings)
            rows = "\n".join(f"| {name} | {value} |" for name, value in settings.items() if value is not None)
            self._writer.add_text("settings", f"| | |\n|---|---|\n{rows}")
        self._last_written = time.monotonic()
        for name, value in metrics.items():
            if _is_finite_number(value):
                self._writer.add_scalar(name, value, run.step)

    def _open_event_file(self, step: int) -> Any:
        """Open a new event file and return its SummaryWriter.

        If `step` is above 0, TensorBoard hides the points that an interrupted run logged at or after that step.

        TensorBoard reads files in name order. The default names only have a resolution of seconds, hence the suffix.
        """
        from tensorboardX import SummaryWriter

        return SummaryWriter(self.path, purge_step=step or None, filename_suffix=f".{time.time_ns()}")


def _create_run_folder(parent: str) -> str:
    """Create a subfolder named after the current time, adding a number if that name is taken."""
    name = datetime.now().astimezone().strftime("%Y-%m-%d %H.%M.%S")
    number = 1
    while True:
        path = os.path.join(os.path.abspath(parent), name if number == 1 else f"{name} {number}")
        try:
            os.mkdir(path)
        except FileExistsError:
            number += 1
        else:
            return path


def _convert_metric_name_to_tag(name: str, metrics: Mapping[str, Any]) -> str:
    """Map `val_loss` to the tag `loss/valid`, and `loss` to `loss/train` if `val_loss` exists."""
    if name.startswith("val_"):
        return f"{name.removeprefix('val_')}/valid"
    return f"{name}/train" if f"val_{name}" in metrics else name


def _is_finite_number(value: Any) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
