"""Fitting a network's output layer on fixed features, by L-BFGS on the driver."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.nn import Loss
from sparkdl.optim.lbfgs import CurvatureHistory, LineSearchTrial, deterministic_dot, search_strong_wolfe

Objective = Callable[[Array], tuple[float, Array]]  # flat parameters -> value and gradient

PENALTIES = (5.0, 1.0, 0.2, 0.05)  # L2 strengths, relative to the summed loss on features of unit length
HOLDOUT_STRIDE = 5  # every fifth row is used to choose the penalty
ITERATIONS = 50
HISTORY = 8
LINE_EVALUATIONS = 12
TOLERANCE = 1e-4


def fit_linear_probe(loss: Loss, x: Array, y: Array, sample_weight: Array, num_outputs: int) -> tuple[Array, Array]:
    """Fit a linear layer to features `x` (N, D), targets `y` and `sample_weight` (N,).

    The L2 penalty is chosen on held-out rows. Return the weight matrix (D, num_outputs) and the bias.
    """
    mean, std = x.mean(axis=0), x.std(axis=0)
    scale = np.maximum(std, max(float(std.mean()), 1e-3)) * math.sqrt(x.shape[1])  # does not amplify rare features
    x = (x - mean) / scale
    sample_weight = sample_weight / (sample_weight.mean() or 1.0)
    held = np.arange(len(x)) % HOLDOUT_STRIDE == HOLDOUT_STRIDE - 1
    best = np.zeros((x.shape[1] + 1) * num_outputs, x.dtype)
    best_loss = math.inf
    best_penalty = PENALTIES[0]
    for penalty in PENALTIES if held.any() else ():
        candidate = _minimize_with_lbfgs(
            partial(_compute_loss_and_gradient, loss, x[~held], y[~held], sample_weight[~held], penalty), best
        )
        held_loss, _ = _compute_loss_and_gradient(loss, x[held], y[held], sample_weight[held], 0.0, candidate)
        if not held_loss < best_loss:
            break
        best, best_loss, best_penalty = candidate, held_loss, penalty
    objective = partial(_compute_loss_and_gradient, loss, x, y, sample_weight, best_penalty)
    solution = _minimize_with_lbfgs(objective, best).reshape(-1, num_outputs)
    W = solution[:-1] / scale[:, None]
    return W, solution[-1] - mean @ W


def _compute_loss_and_gradient(
    loss: Loss, x: Array, y: Array, sample_weight: Array, l2_penalty: float, params: Array
) -> tuple[float, Array]:
    """Return a linear layer's L2-penalized loss and its gradient. `params` is the flat weight matrix, then the bias."""
    rows = params.reshape(x.shape[1] + 1, -1)
    W, b = rows[:-1], rows[-1]
    with np.errstate(all="ignore"):  # the line search rejects steps that overflow
        value, _, dz = loss(x @ W + b, y, sample_weight)
        gradient = np.vstack([x.T @ dz + l2_penalty * W, dz.sum(axis=0)])
    return value + l2_penalty / 2 * deterministic_dot(W, W), gradient.reshape(-1).astype(params.dtype)


def _minimize_with_lbfgs(objective: Objective, params: Array) -> Array:
    """Run L-BFGS from the initial `params` until the objective stops decreasing, and return the final parameters."""
    s, y = np.zeros((2, HISTORY, params.size), params.dtype)
    history = CurvatureHistory(s, y, np.zeros(HISTORY))
    (value, gradient) = objective(params)
    gradients = dict[float, Array]()  # by step size

    def evaluate_step_size(step: float) -> LineSearchTrial:
        trial_value, gradients[step] = objective(params + step * direction)
        return LineSearchTrial(step, trial_value, deterministic_dot(gradients[step], direction))

    for _ in range(ITERATIONS):
        direction = history.compute_direction(gradient)
        origin = LineSearchTrial(0.0, value, deterministic_dot(gradient, direction))
        point = search_strong_wolfe(evaluate_step_size, origin, LINE_EVALUATIONS)
        if not value - point.value > TOLERANCE * abs(value):
            break
        history.append(point.step * direction, gradients[point.step] - gradient)
        params = params + point.step * direction
        value = point.value
        gradient = gradients[point.step]
        gradients.clear()
    return params
