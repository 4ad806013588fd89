"""The sums and the gradient of a loss that defines only its forward pass."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.errors import InvalidValueError
from sparkdl.nn.autodiff.passes import TracedPass
from sparkdl.nn.autodiff.tape import Tape
from sparkdl.nn.autodiff.traced import Traced, stop_gradient

PROBE_ROWS = 3

Forward = Callable[[Any, Any], Any]


def differentiate_loss(forward: Forward, name: str, z: Array, y: Array, w: Array) -> tuple[float, float, Array]:
    """Return the weighted sum of the rows' losses, the sum of the weights `w` (N,), and the gradient for z."""
    if not len(z):
        return 0.0, 0.0, np.zeros_like(z)
    if z.shape[1:] == (1,) and y.shape[1:] in ((), (1,)):
        y = _choose_target_shape(forward, z, y)
    trace = TracedPass()
    try:
        losses = trace.finish(forward(trace.trace_input(z), y))
    except (ValueError, IndexError) as error:
        raise InvalidValueError(
            f"{name} must accept outputs of shape {z.shape} and {y.dtype} targets of shape {y.shape}; it raised: "
            f"{str(error).strip()}. Check the network's output and the label columns."
        ) from error
    if losses.ndim == 0:
        _check_mean(forward, name, z, y, w)
        weights = np.asarray(w.sum())
    elif len(losses) == len(z):
        weights = np.broadcast_to(w.reshape(-1, *[1] * (losses.ndim - 1)) * (len(z) / losses.size), losses.shape)
    else:
        raise InvalidValueError(
            f"{name} must return one loss per row, of shape ({len(z)}, ...); got {losses.shape}. Keep the batch axis."
        )
    return float(np.vdot(weights, losses)), float(w.sum()), trace.backpropagate(weights, {}, needs_dx=True)


def _choose_target_shape(forward: Forward, z: Array, y: Array) -> Array:
    """Return y as (N, 1) for a loss like `z - y`, or as (N,) for one like `z[:, 0] - y`.

    With the other shape, NumPy would broadcast to (N, N) without an error.
    """
    column = y.reshape(-1, 1)
    rows = np.arange(PROBE_ROWS) % len(z)
    tape = Tape()
    try:
        forward(Traced(z[rows], tape), column[rows])
    except ValueError, IndexError:  # a real error is raised again by the caller
        return y.reshape(-1)
    return y.reshape(-1) if any(node.shape == (PROBE_ROWS, PROBE_ROWS) for node in tape.nodes) else column


def _check_mean(forward: Forward, name: str, z: Array, y: Array, w: Array) -> None:
    """Raise ValueError unless a single number can stand for the rows' losses, however the batch is divided."""
    if (w != w[0]).any():
        raise InvalidValueError(
            f"With sample weights, {name} must return one loss per row; got one number. Remove the mean over the rows."
        )
    rows = min(len(z), PROBE_ROWS)
    together = float(stop_gradient(forward(z[:rows], y[:rows])))
    alone = sum(float(stop_gradient(forward(z[i : i + 1], y[i : i + 1]))) for i in range(rows)) / rows
    if math.isfinite(together) and not math.isclose(together, alone, rel_tol=1e-3, abs_tol=1e-5):
        raise InvalidValueError(
            f"If {name} returns one number, that number must be the mean of the rows' losses; got {together:.6g} for "
            f"{rows} rows whose mean is {alone:.6g}. Return one loss per row, of shape (N,)."
        )
