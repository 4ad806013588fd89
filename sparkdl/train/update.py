"""Applying an optimizer update from gradient sums that have been reduced over all workers."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np

from sparkdl._base.logs import question
from sparkdl._base.typing import Array
from sparkdl.errors import TrainingError
from sparkdl.nn.layout import ParameterSegment
from sparkdl.optim import Muon, Optimizer
from sparkdl.optim.base import State
from sparkdl.optim.blocks import divide_and_compute_norm, norm
from sparkdl.optim.groups import GroupSchedule
from sparkdl.train.config import FitSpec
from sparkdl.train.state import TrainState
from sparkdl.train.step.vector import StepVector
from sparkdl.train.weight_average import update_average

log = logging.getLogger(__name__)


class StepStats(NamedTuple):
    """The loss totals, learning rate and gradient norm of one optimizer step.

    Attributes:
        loss: Sum of the weighted losses.
        weight: Sum of the sample weights.
        rows: Number of rows.
        lr: Learning rate.
        grad_norm: Gradient norm.
    """

    loss: float
    weight: float
    rows: int
    lr: float
    grad_norm: float


def learning_rate(fit_spec: FitSpec, run: TrainState) -> float:
    """Return the learning rate of the next update: the base rate times the schedule's factor."""
    return learning_rate_at(fit_spec, run.step, run.schedule_state)


def learning_rate_at(fit_spec: FitSpec, step: int, schedule_state: Mapping[str, Any]) -> float:
    """Return the scheduled learning rate of optimizer step number `step`, counted from 0."""
    factor: Callable[..., float] = fit_spec.schedule.compute_lr_factor
    multiplier = factor(
        max(0, step - fit_spec.step_offset), fit_spec.steps_per_epoch, fit_spec.total_steps, schedule_state
    )
    return fit_spec.optimizer.lr * multiplier


def get_optimizer_at(fit_spec: FitSpec, step: int, schedule_state: Mapping[str, Any]) -> Optimizer:
    """Return the optimizer of step number `step`, with what the schedule sets besides the base learning rate."""
    if isinstance(fit_spec.schedule, GroupSchedule):
        return fit_spec.schedule.apply_to(
            fit_spec.optimizer, step - fit_spec.step_offset, fit_spec.steps_per_epoch, schedule_state
        )
    return fit_spec.optimizer


@dataclass(frozen=True)
class ParameterShard:
    """The range of trainable parameters that this worker updates.

    Attributes:
        where: Position of the range in the flat parameter vector.
        segments: Parameters within the range, with offsets relative to its start.
        norm: Computes the global gradient norm from this worker's range of the gradient.
        step: Called with the mean gradient and the learning rate, in place of the optimizer's step on `where`.
    """

    where: slice
    segments: Sequence[ParameterSegment]
    norm: Callable[[Array], float]
    step: Callable[[Array, float], None] | None = field(default=None, kw_only=True)


def apply_update(
    task: FitSpec, run: TrainState, sums: StepVector, mean: Array | None = None, own: ParameterShard | None = None
) -> StepStats:
    """Update the parameters, optimizer state and step counter of `run`, in place.

    The mean gradient is clipped and passed to the optimizer. Buffers are set to their sums divided by the row count. If
    the step's divisor is zero, only the step counter and the moving average of the weights advance.

    Args:
        task: Model, optimizer and hyperparameters.
        run: Training state.
        sums: Gradient, buffer and loss sums over all workers. They are overwritten.
        mean: Mean gradient of the parameters to update, if it is already computed.
        own: Range of parameters to update. Defaults to all.

    Returns:
        The statistics of the update.

    Raises:
        TrainingError: If the loss or gradient is not finite and `on_nonfinite` is "error".
    """
    lr = learning_rate(task, run)
    grad_norm = 0.0
    own = own or ParameterShard(slice(0, sums.trainable), task.model.layout.trainable_segments, norm)
    accepted = False
    if (divisor := task.divisor(sums.sample_weight_sum, sums.num_rows)) > 0:
        known_norm = None
        if mean is None and own.norm is norm:  # saves a pass over the gradient
            mean = sums.gradient
            known_norm = divide_and_compute_norm(sums.gradient, divisor)
        mean = sums.average_gradient_in_place(divisor=task.divisor) if mean is None else mean
        grad_norm = task.training.clip.apply(mean, own.norm, current_norm=known_norm)
        accepted = check_finite_or_record_skip(task, run, sums.loss, grad_norm)
    step = _prepare_step(task, run, mean, own) if accepted and mean is not None else None
    # `own.step` averages only the values that it updates.
    with nullcontext() if own.step else update_average(run.opt_state, run.params, run.step, task.training.ema_decay):
        if step is not None:
            step(run.params[own.where], lr)
            if sums.batch_norm_sums.size:
                np.divide(sums.batch_norm_sums, sums.num_rows, out=run.params[sums.trainable :])
    run.step += 1
    return StepStats(sums.loss, sums.sample_weight_sum, sums.num_rows, lr, grad_norm)


def _prepare_step(
    fit_spec: FitSpec, run: TrainState, mean: Array, own: ParameterShard
) -> Callable[[Array, float], None]:
    """Return a function of (params, lr) that applies the mean gradient to this worker's parameter shard."""
    if (own_step := own.step) is not None:
        return lambda params, lr: own_step(mean, lr)
    optimizer = get_optimizer_at(fit_spec, run.step, run.schedule_state)
    return prepare_optimizer_step(fit_spec, optimizer, mean, run.opt_state, own.segments)


def prepare_optimizer_step(
    fit_spec: FitSpec, optimizer: Optimizer, grad: Array, state: State, segments: Sequence[ParameterSegment]
) -> Callable[[Array, float], None]:
    """Return the function of (params, lr) that runs one step of `optimizer`.

    Any communication happens here, before the state changes, so that a rank's state is whole if another rank fails.
    """
    unused = []
    if (optional := fit_spec.model.net.optional_params) and fit_spec.info.spec.reading.skips_unused_parameters:
        places = (slice(s.start, s.stop) for s in segments if s.name in optional)
        unused = [place for place in places if not grad[place].any()]
    muon_step = optimizer._prepare_step(grad, state, segments) if type(optimizer) is Muon else None

    def step(params: Array, lr: float) -> None:
        # As in PyTorch, a parameter without a gradient keeps its value and its optimizer state.
        views = [vec[place] for place in unused for vec in (params, *(state[name] for name in state.keys() - {"t"}))]
        kept = [view.copy() for view in views]
        if muon_step is None:  # also for a subclass of Muon, which may override `step`
            optimizer.step(params, grad, state, lr, segments)
        else:
            muon_step(params, lr)
        for view, values in zip(views, kept, strict=True):
            view[:] = values

    return step


def check_finite_or_record_skip(fit_spec: FitSpec, run: TrainState, loss: float, norm: float) -> bool:
    """Return whether the loss and the gradient norm are finite.

    A non-finite value raises an error or counts as a skipped update, depending on `training.on_nonfinite`.
    """
    if math.isfinite(loss) and math.isfinite(norm):
        return True
    details = f"step {run.step} (epoch {run.epoch + 1}): loss {loss:g}, gradient norm {norm:g}"
    if fit_spec.training.on_nonfinite == "error":
        raise TrainingError(
            f"A gradient must be finite; {details}. The update was not applied. Lower optimizer.lr, clip "
            'with training.clip_norm, scale the features, or set training.on_nonfinite = "skip".'
        )
    run.skipped += 1
    question(log, "skipped a non-finite update at %s (%d so far)", details, run.skipped)
    return False
