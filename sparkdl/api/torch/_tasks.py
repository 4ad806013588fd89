"""Finding out whether an imported loss trains a classifier or a segmenter, by calling it on right and wrong scores."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from sparkdl._typing import Array
from sparkdl.api.training.columns import Column, scales_arrays
from sparkdl.compiled.dispatch import use_numpy_in_thread
from sparkdl.data import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.nn import MAE, MSE, BinaryCrossEntropy, GraphLoss, Loss, SoftmaxCrossEntropy
from sparkdl.nn.operators.packing import join_outputs
from sparkdl.tasks.registry import REGRESSION, rules_out_classes, takes_classes

log = logging.getLogger(__name__)

ROWS = 4
LOGITS = (8.0, 2.0, -2.0)  # of the true label: certain, right and wrong
PROBABILITIES = (0.9, 0.1)  # of the true class; they are also valid as logits


def declares_classes(spec: DataSpec, labels: Sequence[Column], classes: object, metrics: Sequence[Any]) -> bool:
    """Return whether the task, the classes, the type of the labels or a metric asks for a classifier."""
    has_names = classes is not None or any(label.element == "string" for label in labels)
    has_metric = any(metric.target == "classes" for metric in metrics)
    return spec.names_classification or rules_out_classes(spec) or has_names or has_metric


def keep_function_task(
    function: Any, loss: Loss, spec: DataSpec, labels: Sequence[Column], imported: Any, is_declared: bool
) -> Loss:
    """Apply `_keep_task` to the conversion of the user's loss. The standard losses of PyTorch imply their own task."""
    from sparkdl.nn.torch.losses import to_standard_loss

    is_plain = not spec.has_masks and (to_standard_loss(function) is not None or len(imported.graph.outputs) > 1)
    return loss if is_plain else _keep_task(loss, spec, labels, imported, is_declared)


def describe_step_loss(
    loss: GraphLoss,
    spec: DataSpec,
    labels: Sequence[Column],
    imported: Any,
    step: Any,
    settings: Any,
    is_declared: bool,
) -> Loss:
    """Give the loss of a `TrainingStep` its task, or replace it with an equal built-in one, which takes sample weights.

    Raises:
        ConfigError: If the step does not allow what the `FitSettings` or the spec ask for.
    """
    from sparkdl.nn.torch.losses import computes_same_loss, wrap_own_loss

    prediction = loss._graph.inputs[0]
    is_alike = math.prod(prediction.shape) == math.prod(loss.target_shape) and not loss.pads_targets
    if spec.label is None and scales_arrays(spec):
        if is_alike and step.predictor == "forward":
            raise ConfigError("Its reconstructions would be in scaled units. Scale the features inside the module.")
        is_alike = False
    described: Loss = replace(loss, comparable=is_alike and (step.reads_labels or spec.label is None))
    is_regression = is_alike and settings.loss is REGRESSION.default_loss
    if spec.has_masks or (step.reads_labels and not is_regression):
        described = _keep_task(described, spec, labels, imported, is_declared or None)
    if labels[0].element == "string" and not described.from_logits:
        raise ConfigError(f"String labels need a loss of classes; got another for the shape {prediction.shape}.")
    if settings.metrics and not described.comparable:
        raise ConfigError(f"The metrics need predictions of the labels; got the shape {prediction.shape} per row.")
    if spec.weight is None:
        return described
    if takes_classes(described) and wrap_own_loss(imported.own_loss, allows_classes=True) is None:
        return SoftmaxCrossEntropy()
    return next((each for each in (MSE(), MAE(), BinaryCrossEntropy()) if computes_same_loss(loss, each)), described)


def _keep_task(loss: Loss, spec: DataSpec, labels: Sequence[Column], imported: Any, is_declared: bool | None) -> Loss:
    """Return a loss that predicts probabilities, if it is one for classes, for labels of 0 and 1, or for masks.

    Args:
        loss: The conversion of the user's function, or the loss that a module computes itself.
        spec: The columns.
        labels: The label columns.
        imported: The `ImportedModule`.
        is_declared: Whether the user has asked for a classifier. If False, only warn. If None, the loss decides.

    Raises:
        ConfigError: If the labels are masks, and the loss is none for them.
    """
    if not isinstance(loss, GraphLoss) or any(x.varying_axis is not None for x in loss._graph.inputs):
        return loss
    activation = imported.final_activation
    shape = loss._graph.inputs[0].shape
    size = math.prod(shape)
    count = math.prod(loss.target_shape)
    if spec.has_masks:
        return _keep_masks(loss, spec.unlabelled, activation)
    if spec.target == "values":
        return loss
    if imported.own_loss is not None and count == 1 < size and len(shape) == 1 and _prefers_true_class(loss, size):
        loss = replace(loss, target="classes", link="softmax", from_logits=True, comparable=True)
    if loss.target == "classes":
        return replace(loss, link="identity") if activation == "softmax" and is_declared is not False else loss
    if size != count:
        return loss
    has_bits = all(label.element != "float" for label in labels)
    has_entropy = any(step.operator == "binary_cross_entropy" for step in loss._graph.steps)
    takes_probabilities = activation == "sigmoid" and (is_declared or has_bits or has_entropy or loss.from_logits)
    if not (takes_probabilities or _takes_binary_logits(loss)):
        return loss
    if is_declared is False and not loss.from_logits:
        task = "classification" if size == 1 else "multilabel"
        log.warning('the loss suits labels of 0 and 1. For probabilities, labels and accuracy, set task="%s"', task)
        return loss
    has_classes = is_declared and size == 1 and not rules_out_classes(spec)
    link: Any = "identity" if activation == "sigmoid" else "sigmoid"
    return replace(loss, target="classes" if has_classes else "values", link=link, from_logits=True, comparable=True)


def _keep_masks(loss: GraphLoss, unlabeled: int | None, activation: str | None) -> GraphLoss:
    shape = loss._graph.inputs[0].shape
    channels = math.prod(shape[:-2])
    if (
        shape[-2:] != loss.target_shape[-2:]
        or len(shape) > 3
        or (channels > 1 and not _prefers_true_class(loss, channels))
    ):
        raise ConfigError(
            f"The loss of a segmentation must take scores (N, classes, H, W) and masks of class indices; got scores "
            f"{shape} and masks {loss.target_shape} per row. Keep the resolution, and call one_hot inside the loss."
        )
    if unlabeled is not None and _skips_pixels(loss, channels, unlabeled):
        loss = replace(loss, ignore_index=unlabeled)
    elif unlabeled is not None:
        log.warning(
            "the loss does not skip the value %d, so such pixels count as class 0, without a gradient", unlabeled
        )
    link: Any = "identity" if activation else "softmax" if channels > 1 else "sigmoid"
    return replace(loss, target="classes", link=link, from_logits=True, comparable=True, predicted=None)


def _skips_pixels(loss: GraphLoss, channels: int, value: int) -> bool:
    """Return whether the loss does not depend on the scores of the pixels that have a value."""
    y = np.resize([value, 1], (ROWS, math.prod(loss.target_shape)))
    first, second = (np.where(y == value, score, 0.5) for score in PROBABILITIES)
    others = np.full((ROWS, (channels - 1) * y.shape[1]), 0.5)
    return _evaluate(loss, np.hstack([first, others]), y) == _evaluate(loss, np.hstack([second, others]), y)


def _prefers_true_class(loss: GraphLoss, classes: int) -> bool:
    """Return whether the loss is clearly lower if the label's class has the highest score, for the labels 0 and 1."""
    positions = math.prod(loss.target_shape)

    def evaluate(predicted: int, label: int) -> float:
        scores = np.where(np.arange(classes) == predicted, *PROBABILITIES).repeat(positions)
        return _evaluate(loss, np.tile(scores, (ROWS, 1)), np.full((ROWS, positions), label))

    return all(evaluate(k, k) < evaluate(1 - k, k) - 1e-6 for k in (0, 1))


def _takes_binary_logits(loss: GraphLoss) -> bool:
    """Return whether the loss keeps falling as each output moves toward its label, and is none of a softmax."""
    y = np.indices((ROWS, math.prod(loss.target_shape))).sum(0) % 2
    certain, right, wrong = (_evaluate(loss, logit * (2 * y - 1), y) for logit in LOGITS)
    shifted = _evaluate(loss, LOGITS[1] * (2 * y - 1) + LOGITS[0], y)
    return certain <= right < min(wrong, shifted - 1e-6)


def _evaluate(loss: GraphLoss, scores: Array, y: Array) -> float:
    """Return the loss with `scores` (N, size) in each output of that size, or NaN if it rejects them."""
    outputs = loss._graph.inputs[:-1]
    parts = [np.resize(scores if math.prod(x.shape) == scores.shape[1] else 0.5, (ROWS, *x.shape)) for x in outputs]
    try:
        with use_numpy_in_thread(), np.errstate(all="ignore"):
            return loss(join_outputs(outputs, parts), y.reshape(ROWS, *loss.target_shape), None)[0]
    except (IndexError, ValueError):
        return math.nan
