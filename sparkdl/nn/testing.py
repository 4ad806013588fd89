"""Checks a layer of one's own against the contract of `Layer`, before anything is trained with it."""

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
STEP, CLOSE = 1e-6, 1e-5  # of the difference quotients, and how near a gradient must come to them


def check_layer(layer: Layer, in_shape: Shape, seed: int = 0) -> None:
    """Compare what a layer says and computes with what its forward pass does, on random samples in float64.

        nn.check_layer(Scale(), (8, 8, 3))

    Looked at: the shape of the outputs against `out_shape`; the gradient of the inputs, and that of each parameter,
    against difference quotients along a random direction v: <dy, (f(x + e v) - f(x - e v)) / 2e> = <dx, v>.
    in_shape: of a sample, without the batch axis. Layers that draw random numbers draw the same ones each time.

    Errors: ValueError that says what differs, and by how much.
    """
    rng = np.random.default_rng(seed)
    layout = Layout(layer.specs(in_shape))
    vec = layout.init(rng, np.float64)
    vec += 0.1 * rng.standard_normal(vec.shape) * (np.arange(vec.size) < layout.num_trainable)
    x: Any = rng.standard_normal((ROWS, *in_shape))

    def forward(vec: Any, x: Any) -> tuple[Array, Any]:
        return layer.forward(layout.tree(vec), x, Ctx(train=True, rng=np.random.default_rng(seed)))

    y, cache = forward(vec, x.copy())
    _same_shape("forward returns outputs", (ROWS, *layer.out_shape(in_shape)), y)
    g = np.zeros_like(vec)
    dy: Any = rng.standard_normal(y.shape)
    dx = layer.backward(layout.tree(vec), cache, dy.copy(), layout.tree(g), Ctx(train=True))
    _same_shape("backward returns a dx", x.shape, dx)

    v = rng.standard_normal(x.shape)
    _same_slope("backward returns dx", np.vdot(dx, v), _slope(dy, lambda e: forward(vec, x + e * v)[0]))
    for place in layout.trainable_segments:
        v = np.zeros_like(vec)
        v[place.start : place.stop] = rng.standard_normal(place.stop - place.start)
        slope = _slope(dy, functools.partial(lambda v, e: forward(vec + e * v, x)[0], v))
        _same_slope(f'backward adds to g["{place.name}"] a gradient', np.vdot(g, v), slope)


def _slope(dy: Array, f: Callable[[float], Array]) -> float:
    return float(np.vdot(dy, (f(STEP) - f(-STEP)) / (2 * STEP)))


def _same_slope(what: str, given: Any, measured: float) -> None:
    if not abs(given - measured) <= CLOSE * max(1.0, abs(measured)):
        raise InvalidValueError(
            f"{what} by which the outputs change by {given:.6g} along a random direction; they change by "
            f"{measured:.6g}. The sum of the samples' gradients is wanted."
        )


def _same_shape(what: str, wanted: Shape, given: Any) -> None:
    if np.shape(given) != wanted:
        raise InvalidValueError(f"{what} of shape {np.shape(given)}; with {ROWS} samples it must be {wanted}.")
