"""Numerical gradient checking for custom layers."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl._typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.layout import Layout

__all__ = ["check_layer"]

ROWS = 4
STEP, TOLERANCE = 1e-6, 1e-5  # finite-difference step and relative tolerance


def check_layer(layer: Layer, in_shape: Shape, seed: int = 0) -> None:
    """Check a layer's output shape and gradients against finite differences, on random float64 inputs.

    For the input and each parameter, it tests `<dy, (f(x + e v) - f(x - e v)) / 2e> = <dx, v>` in a random direction v.

    Args:
        layer: The layer to check.
        in_shape: Shape of one sample, without the batch axis.
        seed: Random seed. Stochastic layers get the same random numbers in every evaluation.

    Raises:
        ValueError: If a shape or a gradient is wrong.

    Example:
        >>> from sparkdl import nn
        >>> nn.check_layer(nn.Conv2D(4, 3), (8, 8, 3))
    """
    rng = np.random.default_rng(seed)
    layout = Layout(layer.declare_params(in_shape))
    vec = layout.init(rng, np.float64)
    vec += 0.1 * rng.standard_normal(vec.shape) * (np.arange(vec.size) < layout.num_trainable)
    x: Any = rng.standard_normal((ROWS, *in_shape))

    def forward(vec: Any, x: Any) -> tuple[Array, Any]:
        return layer.forward(layout.view_by_layer(vec), x, Ctx(train=True, rng=np.random.default_rng(seed)))

    y, cache = forward(vec, x.copy())
    _check_shape("forward returns outputs", (ROWS, *layer.out_shape(in_shape)), y)
    g = np.zeros_like(vec)
    dy: Any = rng.standard_normal(y.shape)
    dx = layer.backward(layout.view_by_layer(vec), cache, dy.copy(), layout.view_by_layer(g), Ctx(train=True))
    _check_shape("backward returns a dx", x.shape, dx)

    v = rng.standard_normal(x.shape)
    _check_derivative(
        "the input gradient dx", np.vdot(dx, v), _estimate_derivative(dy, lambda e: forward(vec, x + e * v)[0])
    )
    for segment in layout.trainable_segments:
        v = np.zeros_like(vec)
        v[segment.start : segment.stop] = rng.standard_normal(segment.stop - segment.start)
        slope = _estimate_derivative(dy, functools.partial(lambda v, e: forward(vec + e * v, x)[0], v))
        _check_derivative(f'g["{segment.name}"]', np.vdot(g, v), slope)


def _estimate_derivative(dy: Array, perturbed_forward: Callable[[float], Array]) -> float:
    return float(np.vdot(dy, (perturbed_forward(STEP) - perturbed_forward(-STEP)) / (2 * STEP)))


def _check_derivative(subject: str, analytical: Any, numerical: float) -> None:
    if not abs(analytical - numerical) <= TOLERANCE * max(1.0, abs(numerical)):
        raise InvalidValueError(
            f"Gradient check failed for {subject}: backward gives a directional derivative of {analytical:.6g}, but "
            "finite "
            f"differences give {numerical:.6g}. Note that parameter gradients must be summed over the batch."
        )


def _check_shape(subject: str, expected: Shape, actual: Any) -> None:
    if np.shape(actual) != expected:
        raise InvalidValueError(
            f"Layer check failed: {subject} of shape {np.shape(actual)}; with {ROWS} samples it must be {expected}."
        )
