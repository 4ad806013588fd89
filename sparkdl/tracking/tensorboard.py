"""A fit as curves in TensorBoard."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from sparkdl.api import TrainedModel
from sparkdl.errors import ConfigError
from sparkdl.tracking.trackers import Tracker
from sparkdl.train.callbacks.base import Logs
from sparkdl.train.state import Run

__all__ = ["TensorBoard"]


@dataclass
class TensorBoard(Tracker):
    """Writes a fit's figures for TensorBoard into a new folder within `folder`, named by the time: `tensorboard
    --logdir folder` shows all fits side by side.

    The step of every point is the number of updates so far. A figure of training and its counterpart of the validation
    rows stand in one group, as `loss/train` and `loss/valid`. Of the updates themselves there is a point every
    `interval_s` seconds. A fit that goes on from a checkpoint goes on in its folder.
    """

    folder: str
    interval_s: float = 1.0
    path: str | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self._writer: Any = None
        self._sent = 0.0

    def begin(self, run: Run) -> None:
        """Errors: ConfigError where the package or the folder cannot be used."""
        try:
            import tensorboardX  # noqa: F401
        except ImportError as e:
            raise ConfigError(
                "tracking.tensorboard needs the package tensorboardX: pip install 'sparkdl-train[tensorboard]'."
            ) from e
        try:
            os.makedirs(self.folder, exist_ok=True)
        except OSError as e:
            raise ConfigError(f"TensorBoard's folder cannot be written: {e}") from e
        self.path, self._writer, self._sent = None, None, 0.0

    def step_end(self, run: Run, logs: Logs) -> None:
        """Figures of the update, now and then."""
        if time.monotonic() - self._sent >= self.interval_s:
            self._write({f"update/{name}": value for name, value in logs.items()}, run)

    def epoch_end(self, run: Run, logs: Logs) -> None:
        """All figures of the epoch that are numbers."""
        figures = {name: value for name, value in logs.items() if name not in ("epoch", "step")}
        self._write({_group(name, figures): value for name, value in figures.items()}, run)
        self._writer.flush()

    def end(self, run: Run) -> None:
        """Close the file."""
        if self._writer is not None:
            self._writer.close()

    def failed(self, run: Run, error: BaseException) -> None:
        """Close the file."""
        self.end(run)

    def state(self) -> dict[str, Any]:
        """The folder that a resumed fit goes on in."""
        return {"path": self.path}

    def load(self, state: Mapping[str, Any]) -> None:
        """Take that folder over, if it is in this one."""
        path = state.get("path")
        self.path = path if path and os.path.dirname(path) == os.path.abspath(self.folder) else None

    def conclude(self, figures: Mapping[str, Any], model: TrainedModel) -> None:
        """Add the figures of the test as text, since they belong to no step."""
        if self.path is not None:
            rows = "\n".join(f"| {name} | {value:.6g} |" for name, value in figures.items() if _is_number(value))
            with self._open(0) as writer:
                writer.add_text("figures", f"| | |\n|---|---|\n{rows}")

    def _write(self, figures: Mapping[str, Any], run: Run) -> None:
        if self._writer is None:
            if self.path is None:
                self.path = _new_folder(self.folder)
            self._writer = self._open(run.step)
            rows = "\n".join(f"| {name} | {value} |" for name, value in run.settings.items() if value is not None)
            self._writer.add_text("settings", f"| | |\n|---|---|\n{rows}")
        self._sent = time.monotonic()
        for name, value in figures.items():
            if _is_number(value):
                self._writer.add_scalar(name, value, run.step)

    def _open(self, step: int) -> Any:
        """A writer; points beyond the step, of a fit that had got further than its checkpoint, are not shown.

        Files are read in the order of their names, which the package makes of seconds alone.
        """
        from tensorboardX import SummaryWriter

        return SummaryWriter(self.path, purge_step=step or None, filename_suffix=f".{time.time_ns()}")


def _new_folder(parent: str) -> str:
    """A folder named by the time, and by a number where several fits begin at once."""
    name, number = datetime.now().astimezone().strftime("%Y-%m-%d %H.%M.%S"), 1
    while True:
        path = os.path.join(os.path.abspath(parent), name if number == 1 else f"{name} {number}")
        try:
            os.mkdir(path)
        except FileExistsError:
            number += 1
        else:
            return path


def _group(name: str, figures: Mapping[str, Any]) -> str:
    """`val_loss` -> `loss/valid`, and `loss`, which has such a counterpart, -> `loss/train`."""
    if name.startswith("val_"):
        return f"{name.removeprefix('val_')}/valid"
    return f"{name}/train" if f"val_{name}" in figures else name


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and math.isfinite(value)
