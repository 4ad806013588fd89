"""Giving an imported loss the task that it trains, so that a classifier has its probabilities and its metrics."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, cast

from sparkdl.api.training.columns import Column, scales_arrays
from sparkdl.data import DataSpec
from sparkdl.errors import ConfigError
from sparkdl.inputs import LABEL_PADDING
from sparkdl.nn import MAE, MSE, BinaryCrossEntropy, GraphLoss, Loss, OperatorGraph, SoftmaxCrossEntropy
from sparkdl.nn.losses.graph_probing import prefers_true_class, takes_binary_logits
from sparkdl.tasks.registry import REGRESSION, choose_task, rules_out_classes, takes_classes

log = logging.getLogger(__name__)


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

    ignored = getattr(function, "ignore_index", None)
    if labels[0].is_mask and spec.unlabelled is None and ignored != LABEL_PADDING:
        spec = replace(spec, unlabelled=ignored)
    is_plain = not labels[0].is_mask and (to_standard_loss(function) is not None or len(imported.graph.outputs) > 1)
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

    prediction = imported.graph.outputs[0]
    is_alike = math.prod(prediction.shape) == math.prod(loss.target_shape) and not loss.pads_targets
    if spec.label is None and (scales_arrays(spec) or spec.image != "none"):
        if is_alike and step.predictor == "forward" and spec.image == "none":
            raise ConfigError("Its reconstructions would be in scaled units. Scale the features inside the module.")
        is_alike = False
    described: Loss = replace(loss, comparable=is_alike and (step.reads_labels or spec.label is None))
    is_regression = is_alike and settings.loss is REGRESSION.default_loss
    if labels[0].is_mask or (step.reads_labels and not is_regression):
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
    if not isinstance(loss, GraphLoss) or imported.graph.has_varying_outputs:
        return loss
    activation = imported.final_activation
    shape = imported.graph.outputs[0].shape
    size = math.prod(shape)
    count = math.prod(loss.target_shape)
    if labels[0].is_mask:
        return choose_task(spec, None).adopt_mask_loss(loss, spec, gives_probabilities=activation is not None)
    if spec.target == "values":
        return loss
    if imported.own_loss is not None and count == 1 < size and len(shape) == 1 and prefers_true_class(loss, size):
        loss = replace(loss, target="classes", link="softmax", from_logits=True, comparable=True)
    if loss.target == "classes":
        return replace(loss, link="identity") if activation == "softmax" and is_declared is not False else loss
    if size != count:
        return loss
    has_bits = all(label.element != "float" for label in labels)
    has_entropy = any(step.operator == "binary_cross_entropy" for step in cast(OperatorGraph, loss.graph).steps)
    takes_probabilities = activation == "sigmoid" and (is_declared or has_bits or has_entropy or loss.from_logits)
    if not (takes_probabilities or takes_binary_logits(loss)):
        return loss
    if is_declared is False and not loss.from_logits:
        task = "classification" if size == 1 else "multilabel"
        log.warning('the loss suits labels of 0 and 1. For probabilities, labels and accuracy, set task="%s"', task)
        return loss
    has_classes = is_declared and size == 1 and not rules_out_classes(spec)
    link: Any = "identity" if activation == "sigmoid" else "sigmoid"
    return replace(loss, target="classes" if has_classes else "values", link=link, from_logits=True, comparable=True)
