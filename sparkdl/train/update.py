"""From reduced sums to the next parameters: the one place where sums are divided."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np

from sparkdl._typing import Array
from sparkdl.errors import TrainingError
from sparkdl.nn.layout import Segment
from sparkdl.optim.clip import norm
from sparkdl.train.config import Task
from sparkdl.train.state import Run
from sparkdl.train.step.vector import StepVector

__all__ = ["OwnSlice", "StepSums", "apply_update", "is_usable", "learning_rate", "rate_at"]

log = logging.getLogger(__name__)


class StepSums(NamedTuple):
    """What one update added up: loss and weight as sums over its rows, and how the update was made."""

    loss: float
    weight: float
    rows: int
    lr: float
    grad_norm: float


def learning_rate(task: Task, run: Run) -> float:
    """lr of the next update: the optimizer's base rate times the schedule's factor."""
    return rate_at(task, run.step, run.schedule_state)


def rate_at(task: Task, step: int, schedule_state: Mapping[str, Any]) -> float:
    """lr of update `step`, counted from 0."""
    factor: Callable[..., float] = task.schedule.factor
    return task.optimizer.lr * factor(step, task.steps_per_epoch, task.total_steps, schedule_state)


@dataclass(frozen=True)
class OwnSlice:
    """The slice of the trainable parameters that is updated here, with what lies in it, counted from its start.

    norm: of the whole gradient, given the entries of this slice.
    """

    where: slice
    segments: Sequence[Segment]
    norm: Callable[[Array], float]


def apply_update(
    task: Task, run: Run, sums: StepVector, mean: Array | None = None, own: OwnSlice | None = None
) -> StepSums:
    """Update run.params and run.opt_state in place from the sums over all workers, which are used up; counts the step.

    Trainable entries: the mean gradient is clipped, then the optimizer's rule. Buffers: sum / rows. mean: that
    gradient, or of it the slice `own`, where it has been formed already.

    An update whose rows all weigh nothing changes nothing. Errors: TrainingError for a non-finite loss or gradient
    where `on_nonfinite` is "error"; otherwise the update is skipped and counted in `run.skipped`.
    """
    lr, length = learning_rate(task, run), 0.0
    own = own or OwnSlice(slice(0, sums.trainable), task.model.layout.trainable_segments, norm)
    if sums.weight > 0:
        mean = sums.mean() if mean is None else mean
        length = task.training.clip.apply(mean, own.norm)
        if is_usable(task, run, sums.loss, length):
            task.optimizer.step(run.params[own.where], mean, run.opt_state, lr, own.segments)
            if sums.buffers.size:
                np.divide(sums.buffers, sums.rows, out=run.params[sums.trainable :])
    run.step += 1
    return StepSums(sums.loss, sums.weight, sums.rows, lr, length)


def is_usable(task: Task, run: Run, loss: float, norm: float) -> bool:
    """Whether loss and gradient are finite; if not, raises TrainingError or counts the skipped update."""
    if math.isfinite(loss) and math.isfinite(norm):
        return True
    what = f"step {run.step} (epoch {run.epoch + 1}): loss {loss:g}, gradient norm {norm:g}"
    if task.training.on_nonfinite == "error":
        raise TrainingError(
            f"A gradient must be finite; {what}. The weights are those before this step. Lower optimizer.lr, clip "
            'with training.clip_norm, scale the features, or set training.on_nonfinite = "skip".'
        )
    run.skipped += 1
    log.warning("skipped a non-finite update at %s (%d so far)", what, run.skipped)
    return False
