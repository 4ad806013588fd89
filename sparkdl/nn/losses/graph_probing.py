"""Probes that infer how an imported loss interprets the network's outputs, by evaluating it on synthetic scores."""

from __future__ import annotations

import math

import numpy as np

from sparkdl._base.typing import Array
from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.nn.losses.graph import GraphLoss
from sparkdl.nn.operators.packing import infer_joined_shape, join_outputs

ROWS = 4
LOGITS = (8.0, 2.0, -2.0)  # of the true label: certain, right and wrong
PROBABILITIES = (0.9, 0.1)  # of the true class; they are also valid as logits


def skips_pixels(loss: GraphLoss, channels: int, value: int) -> bool:
    """Return whether the loss ignores the pixels whose label is `value`."""
    y = np.resize([value, 1], (ROWS, math.prod(loss.target_shape)))
    first, second = (np.where(y == value, score, 0.5) for score in PROBABILITIES)
    others = np.full((ROWS, (channels - 1) * y.shape[1]), 0.5)
    return _evaluate(loss, np.hstack([first, others]), y) == _evaluate(loss, np.hstack([second, others]), y)


def prefers_true_class(loss: GraphLoss, classes: int) -> bool:
    """Return whether the loss is clearly lower if the label's class has the highest score, for the labels 0 and 1."""
    positions = math.prod(loss.target_shape)

    def evaluate(predicted: int, label: int) -> float:
        scores = np.where(np.arange(classes) == predicted, *PROBABILITIES).repeat(positions)
        return _evaluate(loss, np.tile(scores, (ROWS, 1)), np.full((ROWS, positions), label))

    return all(evaluate(k, k) < evaluate(1 - k, k) - 1e-6 for k in (0, 1))


def takes_binary_logits(loss: GraphLoss) -> bool:
    """Return whether the loss treats each output as an independent binary logit, as `BCEWithLogitsLoss` does."""
    y = np.indices((ROWS, math.prod(loss.target_shape))).sum(0) % 2
    certain, right, wrong = (_evaluate(loss, logit * (2 * y - 1), y) for logit in LOGITS)
    shifted = _evaluate(loss, LOGITS[1] * (2 * y - 1) + LOGITS[0], y)
    return certain <= right < min(wrong, shifted - 1e-6)


def depends_on_padding(loss: GraphLoss) -> bool:
    """Return whether a loss over variable-length lists changes its value, or fails, when the lists are padded."""
    length, *rest = infer_joined_shape(loss.operator_graph.inputs[:-1])
    z = np.random.default_rng(0).uniform(min(PROBABILITIES), max(PROBABILITIES), (ROWS, 2 * length, *rest))
    binary = np.indices((ROWS, length)).sum(0) % 2.0

    def evaluate(scores: Array, y: Array) -> float:
        try:
            with use_numpy_in_thread(), np.errstate(all="ignore"):
                total, weight, _ = loss(scores, y, None)
        except IndexError, ValueError:
            return math.nan
        return total / (weight or 1)

    for y in (binary, binary + 1):  # a loss may take the logarithm of its targets, or divide by them
        if math.isfinite(plain := evaluate(z[:, :length], y)):
            return not math.isclose(plain, evaluate(z, y), rel_tol=1e-6)
    return False


def _evaluate(loss: GraphLoss, scores: Array, y: Array) -> float:
    """Evaluate the loss with `scores` (N, size) in each network output of that size. Return NaN if the loss raises."""
    outputs = loss.operator_graph.inputs[:-1]
    parts = [np.resize(scores if math.prod(x.shape) == scores.shape[1] else 0.5, (ROWS, *x.shape)) for x in outputs]
    try:
        with use_numpy_in_thread(), np.errstate(all="ignore"):
            return loss(join_outputs(outputs, parts), y.reshape(ROWS, *loss.target_shape), None)[0]
    except IndexError, ValueError:
        return math.nan
