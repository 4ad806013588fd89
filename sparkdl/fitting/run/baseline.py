"""Scoring a task's trivial prediction with the loss and the metrics of a fit."""

from __future__ import annotations

import math
from typing import Any, cast

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.data import DataInfo
from sparkdl.fitting.shards.sample import MAX_VALUES, Rows
from sparkdl.nn import GraphLoss, Loss, Model, OperatorGraph, PerPixel, PerStep, SoftmaxCrossEntropy
from sparkdl.nn.losses.function import FunctionLoss
from sparkdl.nn.losses.standardized import unwrap_loss
from sparkdl.tasks.registry import get_task
from sparkdl.train import FitSpec

MIN_PROBABILITY = 1e-12  # keeps the loss finite on a class that the training rows lack
MAX_SCORED_OUTPUTS = 1 << 26
MAX_OUTPUT = 2.0**64
BISECTIONS = 130  # narrow the range of outputs to 1e-19
MAX_FITTED_OUTPUTS = 1 << 17  # on which the best constant of a custom loss is searched
SEARCH_STEPS = 100


def choose_scoring_stride(fit_spec: FitSpec, rows: Rows) -> int:
    """Return k such that the baseline is cheap to score on every k-th row. It exceeds 1 for thousands of classes."""
    outputs = math.prod(fit_spec.model.out_shape)
    distinct = len(np.unique(rows.y)) if rows.y.ndim == 1 else len(rows.y)
    return 1 if distinct * outputs <= MAX_SCORED_OUTPUTS else math.ceil(len(rows.y) * outputs / MAX_SCORED_OUTPUTS)


def score_baseline(fit_spec: FitSpec, train: Rows, scored: Rows) -> dict[str, Any]:
    """Fit the baseline on `train` and return its loss and metrics on `scored`, or {} if the loss allows none."""
    if not fit_spec.model.loss.comparable or not len(train.y):
        return {}
    z = _find_baseline_outputs(fit_spec, train)
    results = _score_constant(fit_spec, z, scored)
    loss = unwrap_loss(fit_spec.model.loss)
    if results and isinstance(loss, SoftmaxCrossEntropy) and loss.class_weights is not None:
        # Any model beats the plain frequencies under a weighted loss, whose best constant is the weighted frequencies.
        w = train.w * loss.build_class_weights(len(fit_spec.info.classes))[train.y]
        z = _find_baseline_outputs(fit_spec, train._replace(w=w))
        results["loss"] = _score_constant(fit_spec, z, scored).get("loss", results["loss"])
    is_custom = isinstance(loss, FunctionLoss | GraphLoss) or not type(loss).__module__.startswith("sparkdl.")
    if results and z is not None and is_custom:
        # The loss may read its outputs on any scale, such as a logarithm, where the mean label is absurd.
        best = _score_constant(fit_spec, _minimize_loss(fit_spec, z, train), scored)
        results["loss"] = float(np.fmin(results["loss"], best["loss"]))
    return results


def _minimize_loss(fit_spec: FitSpec, start: Array, train: Rows) -> Array:
    """Find the constant outputs with the lowest loss, using Rprop (Riedmiller 1993), which needs no learning rate."""
    stride = math.ceil(len(train.y) * start.size / MAX_FITTED_OUTPUTS)
    y = train.y[::stride]
    w = None if fit_spec.info.spec.weight is None else train.w[::stride]

    def measure(z: Array) -> tuple[float, Array]:
        with np.errstate(all="ignore"):
            total, _, dz = fit_spec.model.loss(np.repeat(z, len(y), axis=0), y, w)
            return total if math.isfinite(total) else math.inf, np.sign(dz.sum(axis=0, keepdims=True))

    best = start
    lowest, direction = measure(start)
    if not math.isfinite(lowest):
        best = np.zeros_like(start)
        lowest, direction = measure(best)
    z = best
    step = 0.1 * np.maximum(np.abs(z), 1)
    for _ in range(SEARCH_STEPS):
        before = lowest
        trial = z - step * direction
        total, signs = measure(trial)
        if not math.isfinite(total):  # outside the domain of the loss
            step /= 2
            continue
        step *= np.where(signs * direction > 0, 1.2, 0.5)
        z = trial
        direction = signs
        if total < lowest:
            best = z
            lowest = total
        if (step < 1e-4 * np.maximum(np.abs(z), 1)).all():
            return best
    # A loss that keeps falling, as NLLLoss does, relies on the network to normalize its outputs.
    return start if before - lowest > 1e-3 * abs(lowest) else best


def predict_constant(model: Model, info: DataInfo, y: Array, w: Array) -> Array:
    """Return the task's flat trivial prediction for the targets y (N, ...) with the weights w (N,)."""
    task = get_task(info, model.loss)
    prediction = np.array(task.predict_baseline(model.loss, info, y, w), np.float64)
    if task.is_classification:
        prediction[prediction == 0] = MIN_PROBABILITY
        prediction[np.abs(prediction - 1) < MIN_PROBABILITY] = 1 - MIN_PROBABILITY
    return prediction


def _find_baseline_outputs(fit_spec: FitSpec, train: Rows) -> Array | None:
    return find_constant_outputs(fit_spec.model, predict_constant(fit_spec.model, fit_spec.info, train.y, train.w))


def _score_constant(fit_spec: FitSpec, z: Array | None, scored: Rows) -> dict[str, Any]:
    model = fit_spec.model
    if z is None:
        return {}
    y = scored.y
    w = scored.w
    if y.ndim == 1:  # rows with the same label score alike
        y, index = np.unique(y, return_inverse=True)
        w = np.bincount(index, w)
    sums = fit_spec.metrics.create_accumulator()
    step = max(1, MAX_VALUES // z.size)
    # A user's function may return the mean of a batch, which allows only equal weights.
    may_be_mean = isinstance(model.loss, GraphLoss) or type(model.loss).forward is not Loss.forward
    is_grouped = may_be_mean and fit_spec.info.spec.weight is None
    for group in [np.flatnonzero(w == value) for value in np.unique(w)] if is_grouped else [np.arange(len(y))]:
        for start in range(0, len(group), step):
            rows = group[start : start + step]
            fit_spec.metrics.update(sums, np.repeat(z, len(rows), axis=0), y[rows], w[rows])
    return fit_spec.metrics.results(sums)


def find_constant_outputs(model: Model, prediction: Array) -> Array | None:
    """Find network outputs (1, *out_shape) that the loss converts to a flat prediction. Return None if there are none.

    A loss defines only that conversion, so it is inverted numerically, which serves custom losses too.
    """
    loss = model.loss
    shape = loss.infer_prediction_shape(model.out_shape)
    if isinstance(loss, PerStep):
        prediction = np.tile(prediction, shape[0])
    inner = loss.loss if isinstance(loss, PerPixel) else loss
    has_other_outputs = isinstance(inner, GraphLoss) and len(cast(OperatorGraph, inner.graph).inputs) > 2
    if prediction.size != math.prod(shape) or has_other_outputs:
        return None
    target = prediction.reshape(shape)

    def expand(z: Array) -> Array:
        if isinstance(loss, PerPixel) and loss.channels_first:
            z = np.moveaxis(z, 2, 0)[-math.prod(model.out_shape[:-2]) :]  # one channel is that of the second class
        return np.broadcast_to(z, (1, *model.out_shape)).copy()  # the members of an ensemble get the same outputs

    def convert(z: Array) -> Array:
        return np.asarray(loss.to_predictions(expand(z))[0])

    unit = np.abs(convert(np.ones(shape)) - convert(np.zeros(shape)))

    def matches(z: Array) -> bool:
        return bool((np.abs(convert(z) - target) <= 1e-7 * np.abs(target) + 1e-9 * unit).all())

    # Equal probabilities are also their own logits, but a loss such as NLLLoss needs their logarithms.
    for z in (np.log(target), target):  # for softmax and for the identity
        if np.isfinite(z).all() and matches(z):
            return expand(z)
    low = np.full(shape, -MAX_OUTPUT)
    high = np.full(shape, MAX_OUTPUT)
    for _ in range(BISECTIONS):  # for any function that increases element by element
        middle = (low + high) / 2
        is_below = convert(middle) < target
        low = np.where(is_below, middle, low)
        high = np.where(is_below, high, middle)
    # A softmax among other outputs is not elementwise, and ignores a common shift.
    return next((expand(z) for z in (high, np.where(unit == 0, np.log(target), high)) if matches(z)), None)
