"""One L-BFGS iteration on the full-batch loss, independent of how the workers' sums are reduced."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from sparkdl._base.limits import check_memory
from sparkdl._base.typing import Array
from sparkdl.errors import TrainingError
from sparkdl.optim.lbfgs import CurvatureHistory, LineSearchTrial, deterministic_dot, search_strong_wolfe
from sparkdl.train import FitSpec, PartialResult, ShardWorker, StepResult, StepStats, StepVector, TrainState

STATE_KEYS = ("lbfgs/s", "lbfgs/y", "lbfgs/rho")
MAX_CHUNK_ROWS = 1024  # enough for fast matrix products, with activations that stay in cache


def compute_full_gradient(worker: ShardWorker, params: Array) -> PartialResult:
    """Sum the loss, the gradient and the metrics over all training rows of a shard, in float64."""
    model, metrics = worker.task.model, worker.task.metrics
    total = StepVector.wrap_array(model.layout, np.zeros(StepVector.compute_buffer_length(model.layout)))
    grad, metric_sums, totals = np.empty_like(params), metrics.create_accumulator(), np.zeros(3)
    chunk = min(MAX_CHUNK_ROWS * worker.threads.count, model.choose_inference_batch_size(params.dtype))
    ctx = worker.create_forward_context(0, 0, None)
    with np.errstate(all="ignore"):  # the line search backs off from non-finite values
        for start in range(0, worker.rows.stop, chunk):
            x, y, w, objective = worker.load_training_batch(np.arange(start, min(start + chunk, worker.rows.stop)), 0)
            sums, z = worker.threads.accumulate_gradients(model, params, grad, x, y, w, ctx, objective, first=True)
            metrics.update(metric_sums, z, y, w, known=(sums.loss, sums.weight))
            total.gradient_and_buffer_sums[...] += grad
            totals += sums.loss, sums.weight, sums.rows
    total.set_totals(totals[0], totals[1], int(totals[2]))
    return PartialResult(total.values, metric_sums)


def allocate_curvature_history(run: TrainState, history_size: int) -> None:
    """Allocate room in `run` for the last `history_size` weight and gradient differences that L-BFGS keeps.

    Arrays of the right shape that were restored from a checkpoint are left unchanged.
    """
    shape = (history_size, run.params.size)
    if np.shape(run.strategy_state.get(STATE_KEYS[0], ())) != shape:
        needed = 2 * history_size * run.params.nbytes
        check_memory(needed, f"L-BFGS with strategy.history = {history_size:,}", "Lower strategy.history.")
        arrays = np.zeros(shape, run.params.dtype), np.zeros(shape, run.params.dtype), np.zeros(history_size)
        run.strategy_state.update(zip(STATE_KEYS, arrays, strict=True))


class _ObjectiveEvaluation(NamedTuple):
    """The L2-regularized loss and its gradient at `params`, plus the plain loss and metric totals for logging."""

    params: Array
    value: float
    gradient: Array
    sums: tuple[float, float, int]
    metrics: Array


@dataclass
class Solver:
    """Applies L-BFGS iterations to a training state.

    Attributes:
        reduce: Computes the sum of `compute_full_gradient` over all shards for the given parameters.
        record: The last iteration's step size, objective, evaluation count and convergence flag.
    """

    task: FitSpec
    run: TrainState
    reduce: Callable[[Array], PartialResult]
    tol: float
    l2: float
    max_evaluations: int
    record: dict[str, float] = field(default_factory=dict)
    _current: _ObjectiveEvaluation | None = None
    _evaluations: int = 0

    def iterate(self) -> StepResult:
        """Run one line search along the L-BFGS direction and update the training state in place."""
        run, self._evaluations = self.run, 0
        history = CurvatureHistory(*(run.strategy_state[key] for key in STATE_KEYS))
        old = self._current or self._evaluate_objective(run.params.copy())
        if not math.isfinite(old.value + deterministic_dot(old.gradient, old.gradient)):
            raise TrainingError(
                f"L-BFGS needs a finite initial loss and gradient; got loss {old.value:g}. Standardize the features."
            )
        step, new = self._run_line_search(old, history)
        if not step and history.rho.any():  # the curvature estimate may be at fault: retry along the gradient
            history.rho.fill(0)
            step, new = self._run_line_search(old, history)
        history.append(new.params - old.params, new.gradient - old.gradient)
        run.params[...], self._current = new.params, new
        run.step += 1
        converged = old.value - new.value <= self.tol * max(abs(old.value), abs(new.value))
        self.record = {
            "lr": step,
            "objective": new.value,
            "evaluations": self._evaluations,
            "converged": int(converged),
        }
        stats = StepStats(*new.sums, step, math.sqrt(deterministic_dot(new.gradient, new.gradient)))
        return StepResult(stats, new.metrics)

    def _run_line_search(
        self, origin: _ObjectiveEvaluation, history: CurvatureHistory
    ) -> tuple[float, _ObjectiveEvaluation]:
        """Search along the L-BFGS direction from `origin`. Return the step size and the new loss and gradient.

        Return 0 and `origin` if no step lowers the objective.
        """
        direction = history.compute_direction(origin.gradient)
        latest = 0.0, origin

        def evaluate_step_size(step: float) -> LineSearchTrial:
            nonlocal latest
            latest = step, self._evaluate_objective(origin.params + step * direction)
            return LineSearchTrial(step, latest[1].value, deterministic_dot(latest[1].gradient, direction))

        start = LineSearchTrial(0.0, origin.value, deterministic_dot(origin.gradient, direction))
        with np.errstate(all="ignore"):
            accepted = (
                search_strong_wolfe(evaluate_step_size, start, self.max_evaluations).step if start.slope < 0 else 0.0
            )
        if accepted and accepted != latest[0]:  # rare, and cheaper than keeping every trial's gradient
            evaluate_step_size(accepted)
        return latest if accepted else (0.0, origin)

    def _evaluate_objective(self, params: Array) -> _ObjectiveEvaluation:
        layout, part = self.task.model.layout, self.reduce(params)
        sums = StepVector.wrap_array(layout, part.vec)
        value = sums.loss / (sums.sample_weight_sum or 1.0)
        gradient = sums.average_gradient_in_place().astype(params.dtype)
        for segment in layout.trainable_segments if self.l2 else ():
            if len(segment.shape) > 1:
                weights = params[segment.start : segment.stop]
                value += self.l2 / 2 * deterministic_dot(weights, weights)
                gradient[segment.start : segment.stop] += self.l2 * weights
        self._evaluations += 1
        totals = (sums.loss, sums.sample_weight_sum, sums.num_rows)
        return _ObjectiveEvaluation(params, value, gradient, totals, part.metrics)
