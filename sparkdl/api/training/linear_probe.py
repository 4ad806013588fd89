"""Fitting a network's output layer on fixed features, by L-BFGS on the driver."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import numpy as np

from sparkdl._typing import Array
from sparkdl.nn import Loss
from sparkdl.optim.lbfgs import CurvatureHistory, LinePoint, deterministic_dot, search_strong_wolfe

__all__ = ["fit_linear_probe"]

Objective = Callable[[Array], tuple[float, Array]]  # flat parameters -> value and gradient

PENALTIES = (5.0, 1.0, 0.2, 0.05)  # L2 strengths, relative to the summed loss on features of unit length
HOLDOUT_STRIDE = 5  # every fifth row is used to choose the penalty
ITERATIONS, HISTORY, LINE_EVALUATIONS, TOLERANCE = 50, 8, 12, 1e-4


def fit_linear_probe(loss: Loss, x: Array, y: Array, w: Array, outputs: int) -> tuple[Array, Array]:
    """Minimize `loss(x W + b, y, w)` plus an L2 penalty chosen on held-out rows. Return W (D, outputs) and b."""
    mean, std = x.mean(axis=0), x.std(axis=0)
    scale = np.maximum(std, max(float(std.mean()), 1e-3)) * math.sqrt(x.shape[1])  # does not amplify rare features
    x, w = (x - mean) / scale, w / (w.mean() or 1.0)
    held = np.arange(len(x)) % HOLDOUT_STRIDE == HOLDOUT_STRIDE - 1
    best, best_loss, best_penalty = np.zeros((x.shape[1] + 1) * outputs, x.dtype), math.inf, PENALTIES[0]
    for penalty in PENALTIES if held.any() else ():
        candidate = _minimize_with_lbfgs(
            partial(_compute_loss_and_gradient, loss, x[~held], y[~held], w[~held], penalty), best
        )
        held_loss, _ = _compute_loss_and_gradient(loss, x[held], y[held], w[held], 0.0, candidate)
        if not held_loss < best_loss:
            break
        best, best_loss, best_penalty = candidate, held_loss, penalty
    solution = _minimize_with_lbfgs(partial(_compute_loss_and_gradient, loss, x, y, w, best_penalty), best).reshape(
        -1, outputs
    )
    W = solution[:-1] / scale[:, None]
    return W, solution[-1] - mean @ W


def _compute_loss_and_gradient(
    loss: Loss, x: Array, y: Array, w: Array, penalty: float, vec: Array
) -> tuple[float, Array]:
    """Return the penalized loss and its gradient. `vec` holds the rows of W, followed by b."""
    rows = vec.reshape(x.shape[1] + 1, -1)
    W, b = rows[:-1], rows[-1]
    with np.errstate(all="ignore"):  # the line search rejects steps that overflow
        value, _, dz = loss(x @ W + b, y, w)
        gradient = np.vstack([x.T @ dz + penalty * W, dz.sum(axis=0)])
    return value + penalty / 2 * deterministic_dot(W, W), gradient.reshape(-1).astype(vec.dtype)


def _minimize_with_lbfgs(objective: Objective, vec: Array) -> Array:
    """Run L-BFGS from `vec` until the objective stops decreasing."""
    s, y = np.zeros((2, HISTORY, vec.size), vec.dtype)
    history, (value, gradient) = CurvatureHistory(s, y, np.zeros(HISTORY)), objective(vec)
    gradients = dict[float, Array]()  # by step size

    def probe(step: float) -> LinePoint:
        trial_value, gradients[step] = objective(vec + step * direction)
        return LinePoint(step, trial_value, deterministic_dot(gradients[step], direction))

    for _ in range(ITERATIONS):
        direction = history.compute_direction(gradient)
        point = search_strong_wolfe(
            probe, LinePoint(0.0, value, deterministic_dot(gradient, direction)), LINE_EVALUATIONS
        )
        if not value - point.value > TOLERANCE * abs(value):
            break
        history.append(point.step * direction, gradients[point.step] - gradient)
        vec, value, gradient = vec + point.step * direction, point.value, gradients[point.step]
        gradients.clear()
    return vec
