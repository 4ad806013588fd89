"""The L-BFGS search direction and a strong Wolfe line search.

Nocedal and Wright, Numerical Optimization, 2nd edition: algorithms 3.5, 3.6 and 7.4.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from sparkdl._base.typing import Array

SUFFICIENT_DECREASE, CURVATURE = 1e-4, 0.9  # c1 and c2 of the Wolfe conditions
EXPANSION = 4.0  # growth of the step size until a minimum is bracketed
MARGIN = 0.1  # fraction at each end of the bracket that interpolation avoids, so that the bracket shrinks


def deterministic_dot(a: Array, b: Array) -> float:
    """Compute an inner product without BLAS, whose rounding differs between the CPUs of a cluster."""
    return float(np.sum(a * b, dtype=np.float64))


class CurvatureHistory(NamedTuple):
    """The recent weight changes `s` and gradient changes `y` from which L-BFGS estimates the inverse Hessian.

    Both have one row per iteration, oldest first. `rho` holds `1 / dot(s, y)` for each row, or 0 for an unused row.
    """

    s: Array
    y: Array
    rho: Array

    def append(self, s: Array, y: Array) -> None:
        """Record a weight change and its gradient change for L-BFGS, replacing the oldest such pair in place.

        The new pair is skipped if it would make the Hessian estimate indefinite.
        """
        curvature = deterministic_dot(s, y)
        if curvature > 1e-10 * deterministic_dot(y, y) > 0:
            for rows, row in zip(self, (s, y, 1 / curvature), strict=True):
                rows[:-1] = rows[1:]
                rows[-1] = row

    def compute_direction(self, gradient: Array) -> Array:
        """Compute the L-BFGS search direction -H g, where H estimates the inverse Hessian (two-loop recursion).

        If the history is empty, return the negative gradient, scaled to a norm of at most 1.
        """
        direction = -gradient
        pairs = [(s, y, float(rho)) for s, y, rho in zip(*self, strict=True) if rho]
        if not pairs:
            return direction / max(1.0, math.sqrt(deterministic_dot(gradient, gradient)))
        alphas = []
        for s, y, rho in reversed(pairs):
            alphas.append(rho * deterministic_dot(s, direction))
            direction -= alphas[-1] * y
        _, y, rho = pairs[-1]
        direction /= rho * deterministic_dot(y, y)
        for s, y, rho in pairs:
            direction += (alphas.pop() - rho * deterministic_dot(y, direction)) * s
        return direction


class LineSearchTrial(NamedTuple):
    """One trial of a line search: a step size, and the objective's value and slope at that step size."""

    step: float
    value: float
    slope: float


def search_strong_wolfe(
    probe: Callable[[float], LineSearchTrial], start: LineSearchTrial, max_evaluations: int
) -> LineSearchTrial:
    """Find a step size that satisfies the strong Wolfe conditions, trying 1 first.

    Args:
        probe: Evaluates the objective at a step size. A non-finite result counts as a step that is too long.
        start: The point at step size 0, whose slope must be negative.
        max_evaluations: Maximum number of calls to `probe`.

    Returns:
        A strong Wolfe point. If the evaluations run out, the best point with sufficient decrease, or else `start`.
    """
    best, step = start, 1.0
    other: LineSearchTrial | None = None  # with `best`, brackets an acceptable step
    for _ in range(max_evaluations):
        point = probe(step)
        decreases = point.value <= start.value + SUFFICIENT_DECREASE * step * start.slope and point.value < best.value
        if not (decreases and math.isfinite(point.slope)):
            other = point
        elif abs(point.slope) <= -CURVATURE * start.slope:
            return point
        else:
            if point.slope * (1.0 if other is None else other.step - best.step) >= 0:
                other = best
            best = point
        step = EXPANSION * step if other is None else _interpolate_step_size(best, other)
    return best


def _interpolate_step_size(a: LineSearchTrial, b: LineSearchTrial) -> float:
    """Choose the next step size of a line search by cubic interpolation between two earlier trials.

    Return the cubic's minimizer, kept away from both ends of the interval, or the midpoint if there is no minimizer.
    """
    width = np.float64(b.step - a.step)
    with np.errstate(all="ignore"):
        d1 = a.slope + b.slope - 3 * (b.value - a.value) / width
        d2 = np.copysign(np.sqrt(d1 * d1 - a.slope * b.slope), width)
        fraction = 1 - (b.slope + d2 - d1) / (b.slope - a.slope + 2 * d2)
    return float(a.step + width * (np.clip(fraction, MARGIN, 1 - MARGIN) if np.isfinite(fraction) else 0.5))
