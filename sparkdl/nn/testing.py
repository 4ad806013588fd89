"""Numerical gradient checking for custom layers and losses."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import numpy as np

from sparkdl._base.typing import Array, Shape
from sparkdl.errors import InvalidValueError
from sparkdl.nn.layer import Ctx, Layer
from sparkdl.nn.layout import Layout
from sparkdl.nn.losses.basic import Loss
from sparkdl.nn.losses.function import FunctionLoss

ROWS = 4
STEP, TOLERANCE = 1e-6, 1e-5  # finite-difference step and relative tolerance


def check_layer(layer: Layer, in_shape: Shape, seed: int = 0) -> None:
    """Check a layer's output shape and gradients against finite differences, on random float64 inputs.

    For the input and each parameter, it tests `<dy, (f(x + e v) - f(x - e v)) / 2e> = <dx, v>` in a random direction v.
    It also checks that `backward` adds to the parameter gradients instead of overwriting them.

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
    estimate = _estimate_derivative(dy, lambda e: forward(vec, x + e * v)[0])
    _check_derivative("the input gradient dx", np.vdot(dx, v), estimate)
    for segment in layout.trainable_segments:
        v = np.zeros_like(vec)
        v[segment.start : segment.stop] = rng.standard_normal(segment.stop - segment.start)
        slope = _estimate_derivative(dy, functools.partial(lambda v, e: forward(vec + e * v, x)[0], v))
        _check_derivative(f'g["{segment.name}"]', np.vdot(g, v), slope)

    earlier: Any = rng.standard_normal(g.shape)
    total = earlier.copy()
    cache = forward(vec, x.copy())[1]
    layer.backward(layout.view_by_layer(vec), cache, dy.copy(), layout.view_by_layer(total), Ctx(train=True))
    for name, error in layout.view_by_name(total - earlier - g).items():
        if not np.abs(error).max(initial=0) <= TOLERANCE * np.abs(g).max(initial=1):
            raise InvalidValueError(
                f'Layer check failed: backward must add to g["{name}"], but it overwrites the earlier value. Shared '
                f'layers and gradient accumulation would lose gradients. Write g["{name}"] += value.'
            )

    if type(layer).backward is Layer.backward:
        untraced = Ctx(train=True, rng=np.random.default_rng(seed), keep=False)
        if not np.allclose(layer.forward(layout.view_by_layer(vec), x.copy(), untraced)[0], y, equal_nan=True):
            raise InvalidValueError(
                "Layer check failed: forward must give the same output with and without differentiation. Draw random "
                "numbers from ctx.rng, and do not modify an array in place while another name refers to its values."
            )


def check_loss(
    loss: Loss | Callable[[Any, Any], Any], out_shape: Shape, targets: Array | None = None, *, seed: int = 0
) -> None:
    """Check a loss's gradient against finite differences, and that its sums add up over parts of a batch.

    Both checks run with and without sample weights, on random float64 outputs.

    Args:
        loss: The loss, or a function of the outputs and the targets.
        out_shape: Shape of the network's output for one sample.
        targets: Targets (N, ...) of at least two rows. By default they are random class indices, or values in (0, 1) in
            the shape of the outputs.
        seed: Random seed.

    Raises:
        ValueError: If a shape, a sum or the gradient is wrong.

    Example:
        >>> from sparkdl import nn
        >>> nn.check_loss(nn.Focal(), (3,))
    """
    checked = loss if isinstance(loss, Loss) else FunctionLoss.from_function(loss)
    rng = np.random.default_rng(seed)
    if targets is not None:
        y = np.asarray(targets)
    elif checked.target == "classes":
        y = rng.integers(out_shape[-1], size=ROWS)
    else:
        y = rng.random(ROWS if tuple(out_shape) == (1,) else (ROWS, *out_shape))
    z = rng.standard_normal((len(y), *out_shape))
    checked.check_shapes(out_shape, target_shape=y.shape[1:])
    unweighted = _check_loss_call(checked, z, y, None, rng)
    if isinstance(checked, FunctionLoss):  # the base class applies the weights, and a mean takes none
        return
    _check_loss_call(checked, z, y, 0.5 + rng.random(len(y)), rng)
    doubled = checked(z, y, np.full(len(y), 2.0))[:2]
    if not np.allclose(doubled, 2 * np.array(unweighted), TOLERANCE):
        raise InvalidValueError(
            f"Loss check failed: sample weights of 2 must double the loss sum and the weight sum {unweighted}; got "
            f"{doubled}. Multiply each row's loss, gradient and weight by w."
        )


def _check_loss_call(loss: Loss, z: Any, y: Array, w: Array | None, rng: np.random.Generator) -> tuple[float, float]:
    """Check the results of a loss for one choice of sample weights. Return the loss sum and the weight sum."""
    total, weight, dz = loss(z.copy(), y, w)
    if np.shape(dz) != z.shape:
        raise InvalidValueError(f"Loss check failed: dz must have the shape {z.shape} of z; got {np.shape(dz)}.")
    v = rng.standard_normal(z.shape)
    slope = (loss(z + STEP * v, y, w)[0] - loss(z - STEP * v, y, w)[0]) / (2 * STEP)
    if not abs(np.vdot(dz, v) - slope) <= TOLERANCE * max(1.0, abs(slope)):
        raise InvalidValueError(
            f"Gradient check failed for dz: the loss gives a directional derivative of {np.vdot(dz, v):.6g}, but "
            f"finite differences give {slope:.6g}. Return the gradient of the weighted sum, not of the mean."
        )
    if loss.compared_rows is None:
        parts = [loss(z[at].copy(), y[at], None if w is None else w[at])[:2] for at in (slice(1), slice(1, None))]
        if not np.allclose(np.sum(parts, axis=0), (total, weight), TOLERANCE):
            raise InvalidValueError(
                f"Loss check failed: the loss sum and the weight sum {total, weight} of a batch must equal those of "
                f"its parts; got {parts}. Return sums over the rows, and compute each row's loss from that row alone."
            )
    return total, weight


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
